"""What a node tells of itself."""

from collections.abc import Sequence
from pathlib import Path

import pytest

from node_agent.config import Config
from node_agent.host.disks import Disk
from node_agent.inventory import (
    DAEMON_ERRORS,
    Inventory,
    build_node_description,
    parse_generic_resources,
)
from shoal_common.aio.clock import ManualClock
from shoal_common.aio.supervise import background
from shoal_common.api.errors import InvalidArgument
from shoal_common.api.specs import DriverConfig
from testkit.assertions import mentions, raises_code
from testkit.fakes.memory_engine import MemoryEngine
from worker.interfaces import EngineInfo, LocalVolume


def test_the_daemons_labels_win_over_the_engines() -> None:
    info = EngineInfo(
        version="20.10",
        architecture="x86_64",
        cpus=2,
        memory_bytes=1 << 30,
        labels={"disk": "hdd", "rack": "7"},
    )
    shown = build_node_description(
        info, Config(labels=("disk=ssd",)), hostname="h1", subnets=("10.0.0.0/24",)
    )
    assert dict(shown.engine.labels) == {"disk": "ssd", "rack": "7"}
    assert (shown.resources.nano_cpus, shown.resources.memory_bytes, shown.subnets) == (
        2_000_000_000,
        1 << 30,
        ("10.0.0.0/24",),
    )


class Volumes:
    """A list of volumes. The other methods of the port are not needed."""

    def __init__(self) -> None:
        self.found: list[LocalVolume] = []

    async def list_local(self) -> Sequence[LocalVolume]:
        return self.found


async def test_a_node_tells_which_volumes_lead_to_its_host_as_soon_as_a_task_has_one(tmp_path: Path) -> None:
    clock, volumes = ManualClock(), Volumes()
    inventory = Inventory(MemoryEngine(clock), volumes, Config(data_root=str(tmp_path)), clock)
    folder = {"type": "none", "o": "bind", "device": "/srv/host"}
    volumes.found = [
        LocalVolume(name="data", path="/x"),
        LocalVolume(name="files", path="/y", options=folder),
        LocalVolume(name="remote", path="/z", options={"type": "nfs", "o": "addr=a", "device": ":/srv"}),
    ]
    async with background(inventory.run):
        inventory.request_refresh()
        await inventory.description.wait_change(inventory.description.revision)
    assert dict(inventory.description.value.host_volumes) == {
        "files": DriverConfig(name="local", options=folder)
    }


async def test_a_node_whose_disk_is_full_says_so_to_the_swarm(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    inventory = Inventory(
        MemoryEngine(ManualClock()), Volumes(), Config(data_root=str(tmp_path)), ManualClock()
    )
    assert not [text for text in inventory.description.value.problems if mentions(text, "full")]
    full = Disk(path="/var/lib/docker", total=100 << 30, free=0, inodes=10, inodes_free=9)
    monkeypatch.setattr("node_agent.inventory.stat_disks", lambda _: [full])
    await inventory.refresh()
    [problem] = inventory.description.value.problems
    assert mentions(problem, "/var/lib/docker", "full")


def test_generic_resources_are_named_or_counted() -> None:
    named, counted = parse_generic_resources(("gpu=UUID1", "ssd=3"))
    assert named.named_resource_spec is not None
    assert (named.named_resource_spec.kind, named.named_resource_spec.value) == ("gpu", "UUID1")
    assert counted.discrete_resource_spec is not None
    assert counted.discrete_resource_spec.value == 3
    with raises_code(InvalidArgument, "invalid_value", field="node-generic-resources", value="gpu"):
        parse_generic_resources(("gpu",))


def test_reports_of_a_previous_membership_are_cleared(tmp_path: Path) -> None:
    clock = ManualClock()
    inventory = Inventory(MemoryEngine(clock), Volumes(), Config(data_root=str(tmp_path)), clock)
    inventory.report_cluster_problem(DAEMON_ERRORS, "the daemon keeps failing")
    before = inventory.description.value
    inventory.report_host_problems(("a port is in use",), firewalled=True)
    inventory.report_unreachable(["n1"])
    inventory.report_path_mtus({"n2": 1280})
    inventory.report_cluster_problem("snapshots", "the disk is full")
    inventory.clear_reports()
    assert inventory.description.value == before
    assert "the daemon keeps failing" in before.problems
