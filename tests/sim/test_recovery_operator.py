"""An operator who only does what `shoald recover` prints gets the swarm back after any disaster."""

import asyncio
from collections import Counter
from collections.abc import Iterable

import pytest

from shoal_common.api.assignment import ManagerAddr
from shoal_common.api.commands import CreateConfig
from shoal_common.api.specs import ConfigSpec
from tests.sim.recovery_operator import Operator
from tests.sim.recovery_scenario import DISASTERS, RecoveryWorld, simulate_recovery
from tests.sim.run import format_replay_hint


def disasters(seeds: Iterable[int]) -> Counter[str]:
    """Return the event counts."""
    happened: Counter[str] = Counter()
    for seed in seeds:
        try:
            happened.update(simulate_recovery(seed).counts)
        except Exception as broken:  # noqa: BLE001 - the seed is reported with any error
            pytest.fail(f"{broken!r}: {format_replay_hint('recovery', seed)}")
    return happened


@pytest.mark.slow
def test_the_operator_recovers_the_cluster() -> None:
    """Changes in timing alter what a seed does, so further seeds run until every event has occurred."""
    missing = {f"disaster: {name}" for name in DISASTERS} | {
        "forced beside a majority",
        "removed nodes that came back",
    }
    for seed in dict.fromkeys((3, 6, 8, 12, 2, *range(30))):
        if missing:
            missing -= {*+disasters([seed])}
    assert not missing


class Exchanged(RecoveryWorld):
    """The hosts of two managers exchanged their addresses, and one of the two has lost its log."""

    async def run_scenario(self):
        lost, moved, told = self.hosts[:3]
        for host in (lost, moved, told):
            host.power_off()
        lost.address, moved.address = moved.address, lost.address
        self.gone.add(lost)
        told.managers = tuple(ManagerAddr(node_id="", addr=host.advertised) for host in (lost, moved))
        moved.start()
        told.start()
        await self.until(lambda: bool(self.leaders()), within=30, what="the two do not agree on a leader")
        leader = self.leaders()
        await asyncio.sleep(30)
        assert self.leaders() == leader, "it goes on to lead"


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_a_manager_is_written_to_where_it_was_found_although_it_names_its_former_address(seed: int) -> None:
    """Only the other one knows where the managers are. What the first says of itself is out of date."""
    simulate_recovery(seed, world_class=Exchanged)


class FullDisk(RecoveryWorld):
    """A minority of the managers is destroyed, and the disk of another follower is full."""

    async def run_scenario(self):
        full, *others = (host for host in self.hosts if host.manager and host not in self.leaders())
        full.is_disk_full = True
        for host in others[: (len(others) + 1) // 2]:
            host.power_off()
            self.gone.add(host)
        await Operator(self, self.rng).recover()
        command = CreateConfig(id=self.generate_id(), spec=ConfigSpec(name="after", data=b"x"))
        await self.call(lambda manager: manager.execute(command))


@pytest.mark.slow
def test_the_operator_continues_while_a_leader_cannot_write() -> None:
    simulate_recovery(0, world_class=FullDisk)


class Renumbered(RecoveryWorld):
    """All hosts got other addresses, and the managers were told.

    Once all nodes have heard from the new leader, all crash again.
    """

    async def run_scenario(self):
        for host in self.hosts:
            host.power_off()
            host.address = host.advertised = f"renumbered-{host.address}"
        for host in self.hosts:
            host.managers = tuple(
                ManagerAddr(node_id="", addr=other.advertised) for other in self.hosts if other is not host
            )
            host.start()
        await self.until(
            lambda: all(host.managers[0].node_id for host in self.hosts),
            within=30,
            what="some hear from no leader",
        )
        present = {host.id: host.advertised for host in self.hosts}
        for host in self.hosts:
            assert all(manager.addr == present[manager.node_id] for manager in host.managers), (
                "it was told a former address"
            )
            host.power_off()
        for host in self.hosts:
            host.start()
        await self.until(lambda: bool(self.leaders()), within=30, what="they do not find each other any more")


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_nodes_keep_where_the_managers_are_and_not_what_the_log_still_says(seed: int) -> None:
    simulate_recovery(seed, world_class=Renumbered)


@pytest.mark.soak
@pytest.mark.parametrize("first", range(0, 200, 20))
def test_the_operator_recovers_the_cluster_from_more_disasters(first: int) -> None:
    disasters(range(first, first + 20))
