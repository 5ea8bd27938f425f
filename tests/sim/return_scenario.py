"""Former managers return after a forced recovery or a restore, and nobody repairs anything.

The expected outcome follows from what the scenario did, and never from a clock:
- The recovered manager keeps its log and every write that it acknowledged.
- The others follow it, and each replica runs once, unless they have a leader and accepted a request of their own,
  and the user neither restored nor overruled them.
- In that case, both sides keep their writes and recommend the same command, which ends the split.
- A quarantined log counts as changed exactly if it has a request that the cluster lacks.
"""

import asyncio
from dataclasses import dataclass
from functools import partial
from random import Random

from msgspec.structs import replace

from manager.recovery.recovery import force_new_cluster, replay_log
from manager.recovery.split_brain import find_last_change, has_own_changes
from manager.store import frames
from node_agent.host_tools.recovery.restore import RestoreTarget, bootstrap_from_snapshot
from node_agent.membership.split_brain_detector import format_rejoin_command
from shoal_common.api.assignment import ManagerAddr
from shoal_common.api.commands import AttributedCommand, CreateConfig, CreateService, RemoveConfig, UpdateNode
from shoal_common.api.errors import ShoalError
from shoal_common.api.specs import (
    ConfigSpec,
    ContainerSpec,
    ReplicatedMode,
    ServiceMode,
    ServiceSpec,
    TaskSpec,
)
from shoal_common.api.states import Role
from tests.sim.invariants.violation import Violation
from tests.sim.raft_disk import RaftDisk
from tests.sim.recovery_scenario import RecoveryWorld, list_configs, simulate_recovery

REPLICAS = 5


@dataclass(frozen=True)
class Return:
    outage: str = "power_off"
    """What happens to the former managers: `power_off`, `kill_daemon`, `pause` or `partition`."""
    seconds: float = 12.0
    """How long the outage lasts after the recovery."""
    recovery: str = "force"
    """`force`, `overrule` or `restore`."""
    clock_error: float = 0.0
    """How wrong the clock of the recovering host is, only while the command runs."""
    change: str = ""
    """A request that only the former managers accept: `create`, `remove` or `label`."""
    lost_requests: int = 0
    """Requests that the recovering manager appends as a leader that is cut off, and never commits."""
    is_alone: bool = False
    """True if only one former manager returns."""
    link_delay: float = 0.0
    """How long the former managers run before they can reach the recovered one."""
    were_workers: bool = False
    """True if the former managers were still workers when the snapshot was saved."""

    @property
    def was_promoted(self):
        return self.were_workers and self.recovery == "restore"

    @property
    def stays_split(self):
        return bool(self.change) and not self.is_alone and self.recovery == "force"


def draw_return(rng):
    return Return(
        outage=rng.choice(("power_off", "kill_daemon", "pause", "partition")),
        seconds=rng.choice((0.0, 2.0, 12.0, 30.0, 90.0)),
        recovery=rng.choice(("force", "force", "overrule", "restore")),
        clock_error=rng.choice((0, -60, -120, 120, -86400, 86400)),
        change=rng.choice(("", "", "", "create", "remove", "label")),
        lost_requests=rng.choice((0, 0, 1, 20)),
        is_alone=rng.random() < 0.25,
        link_delay=rng.choice((0.0, 0.0, 8.0, 40.0)),
        were_workers=rng.random() < 0.3,
    )


class ReturnWorld(RecoveryWorld):
    def __init__(self, *args, case=None):
        super().__init__(*args)
        self.case = case or draw_return(Random(self.settings.seed))

    async def run_scenario(self):
        case = self.case
        self.log(str(case))
        await self._deploy()
        managers = [host for host in self.hosts if host.manager]
        survivor = self.leaders()[0] if case.lost_requests else self.rng.choice(managers)
        former = [host for host in managers if host is not survivor]
        saved = survivor.manager.local_snapshot()
        if case.was_promoted:
            await self._set_role(survivor, former, Role.WORKER)
            saved = survivor.manager.local_snapshot()
            await self._set_role(survivor, former, Role.MANAGER)

        links = [(survivor.id, host.id) for host in self.hosts if host is not survivor]
        self.network.cut([*links, *(link[::-1] for link in links)])
        for number in range(case.lost_requests):
            self.loop.spawn(self._try(survivor, self._create_config(f"unanswered-{number}")))
        await asyncio.sleep(0.3)
        if case.change:
            await self.until(lambda: set(self.leaders()) & set(former), within=30, what="no new leader")
            leader = next(host for host in self.leaders() if host in former)
            await self._request(leader, self._build_change(leader.manager.local_snapshot()))
            await asyncio.sleep(1.0)
        self._begin_outage(former)

        self._recover(survivor, saved)
        await self._request(survivor, self._create_config("ours"))
        await asyncio.sleep(case.seconds)
        for host in self.hosts:
            host.clock.offset += self.rng.choice((0, 0, -7200, 7200))
        for host in self.present():
            if host.daemon is not None:
                host.daemon.resume()
            host.start()
        await asyncio.sleep(case.link_delay)
        self.network.heal()

        if case.stays_split:
            await self._check_split(survivor, former)
        else:
            await self._check_reunion(survivor, former)

    async def _deploy(self):
        task = TaskSpec(container_spec=ContainerSpec(image="localhost/app:1"))
        mode = ServiceMode(replicated=ReplicatedMode(replicas=REPLICAS))
        spec = ServiceSpec(name="web", task_template=task, mode=mode)
        await self._request(self.hosts[0], CreateService(id=self.generate_id(), spec=spec))
        await self._request(self.hosts[0], self._create_config("shared"))
        await self.until(lambda: len(self.running) == REPLICAS, within=60, what="the service does not run")
        await asyncio.sleep(3.0)

    async def _set_role(self, manager, hosts, role):
        for host in hosts:
            node = manager.manager.local_snapshot().nodes[host.id]
            spec = replace(node.spec, role=role)
            await self._request(
                manager,
                UpdateNode(request_id=self.generate_id(), id=node.id, version=node.version, spec=spec),
            )
            await self.until(lambda host=host: host.role is role, within=30, what="a role does not change")
            await asyncio.sleep(5.0)

    def _create_config(self, name):
        return CreateConfig(id=self.generate_id(), spec=ConfigSpec(name=name, data=b"x"))

    def _build_change(self, snapshot):
        if self.case.change == "create":
            return self._create_config("theirs")
        if self.case.change == "remove":
            return RemoveConfig(
                id=next(one.id for one in snapshot.configs.values() if one.spec.name == "shared")
            )
        node = snapshot.nodes[self.rng.choice(self.hosts).id]
        spec = replace(node.spec, labels={"side": "theirs"})
        return UpdateNode(request_id=self.generate_id(), id=node.id, version=node.version, spec=spec)

    async def _try(self, host, command):
        try:
            await self.call(
                lambda manager: manager.execute(AttributedCommand(by="root", command=command)), host=host
            )
        except ShoalError:
            return False
        return True

    async def _request(self, host, command):
        for _ in range(20):
            if await self._try(host, command):
                return
            await asyncio.sleep(0.5)
        raise Violation("recovery", f"{host.name} does not accept {command}")

    def _begin_outage(self, former):
        for host in former[1:] if self.case.is_alone else ():
            host.power_off()
            self.gone.add(host)
        for host in former:
            if self.case.outage == "pause" and host.daemon is not None:
                host.daemon.pause()
            elif self.case.outage in {"power_off", "kill_daemon"}:
                getattr(host, self.case.outage)()

    def _recover(self, host, saved):
        host.kill_daemon()
        at = host.clock.wall() + int(self.case.clock_error * 1e9)
        if self.case.recovery == "restore":
            host.disk = RaftDisk(host)
            target = RestoreTarget(listen="", advertise=host.advertised, data_path=host.name)
            bootstrap_from_snapshot(
                host.disk, saved, list(frames.encode(saved)), node_id=host.id, target=target, at=at
            )
        else:
            force_new_cluster(
                host.disk,
                replay_log(host.disk),
                local_id=host.id,
                addr=host.advertised,
                data_path_addr=host.name,
                at=at,
                overrules=self.case.recovery == "overrule",
            )
        host.managers = ()
        host.start()

    async def _check_reunion(self, survivor, former):
        self.counts["reunions"] += 1
        await self.until(self.works, within=60, what="the former managers do not follow")
        await self.until(
            lambda: len(self.running) == REPLICAS, within=700, what="a replica does not run once"
        )
        await asyncio.sleep(30)
        self._check_kept(survivor, "ours")
        if self.leaders() != [survivor]:
            raise Violation("recovery", f"the leaders are {[host.name for host in self.leaders()]}")
        for host in former:
            if host not in self.gone:
                self._check_quarantine(
                    host, survivor, has_changes=bool(self.case.change) or self.case.was_promoted
                )

    async def _check_split(self, survivor, former):
        self.counts["splits"] += 1
        await asyncio.sleep(90)
        self._check_kept(survivor, "ours")
        if any(host.quarantined for host in former) or len(self.leaders()) != 2:
            raise Violation("recovery", "a side with a leader and its own changes stepped down")
        leader = next(host for host in self.leaders() if host is not survivor)
        rivals = {host: host.manager.split_brain_peer for host in (survivor, leader)}
        commands = {rival and format_rejoin_command(rival, host.advertised) for host, rival in rivals.items()}
        if commands != {f"rejoin {leader.advertised.removesuffix(':2377')}"}:
            raise Violation("recovery", f"the two sides recommend {commands}")

        survivor.kill_daemon()
        survivor.managers = (ManagerAddr(node_id="", addr=leader.advertised),)
        survivor.start()
        await self.until(
            lambda: survivor.quarantined and self.works(), within=120, what="the split continues"
        )
        await self.until(
            lambda: len(self.running) == REPLICAS, within=120, what="a replica does not run once"
        )
        self._check_quarantine(survivor, self.leaders()[0], has_changes=True)

    def _check_kept(self, host, config):
        if host.quarantined or config not in list_configs(host.manager.local_snapshot()):
            raise Violation("recovery", f"the recovery on {host.name} was undone")

    def _check_quarantine(self, host, leader, *, has_changes):
        [(_, disk)] = host.quarantined.values()
        state = replay_log(disk)
        if (
            has_own_changes(state.recoveries, find_last_change(state), leader.manager.local_snapshot())
            != has_changes
        ):
            raise Violation("recovery", f"the log of {host.name} should have has_changes={has_changes}")


def simulate_return(seed, output=None, case=None):
    return simulate_recovery(seed, output, partial(ReturnWorld, case=case))
