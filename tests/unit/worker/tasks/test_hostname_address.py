"""The hostname of a task with several networks resolves first to the address that gets its traffic."""

from pathlib import Path

import pytest
from msgspec.structs import replace

from shoal_common.api.specs import ContainerSpec, Mount
from tests.unit.worker.worker_fixtures import assigned
from tests.unit.worker.worker_harness import Stage
from worker.interfaces import ContainerPlan, EngineNetwork, SandboxPlan

NETWORKS = (EngineNetwork(name="a", address="10.0.1.2"), EngineNetwork(name="b", address="10.0.2.2"))


async def start(
    directory: Path, spec: ContainerSpec, networks: tuple[EngineNetwork, ...] = NETWORKS
) -> tuple[ContainerPlan, str, str]:
    """Return the container's plan, its ID, and the hosts file that it mounts, if any."""
    plans = []
    stage = Stage(directory)
    behave = stage.engine.behave
    stage.engine.behave = lambda plan: (plans.append(plan), behave(plan))[1]
    async with stage.daemon() as daemon:
        daemon.sandbox.plan = SandboxPlan(networks=networks)
        await daemon.complete(replace(assigned(spec=spec), has_ingress_ports=True))
    is_mounted = any(target == "/etc/hosts" for _, target, _ in plans[0].files)
    return (
        plans[0],
        stage.engine.container_of("t1").id,
        daemon.sandbox.hosts_files["t1"] if is_mounted else "",
    )


async def test_known_hostname_becomes_the_last_extra_host(tmp_path: Path) -> None:
    plan, _, file = await start(tmp_path, ContainerSpec(image="app", hostname="web", hosts=("192.0.2.1 db",)))
    assert (plan.spec.hosts, file) == (("192.0.2.1 db", "10.0.1.2 web"), "")


async def test_generated_hostname_is_written_in_the_order_of_the_networks(tmp_path: Path) -> None:
    _, container_id, file = await start(tmp_path, ContainerSpec(image="app", hosts=("192.0.2.1 db sql",)))
    entries = [line.split() for line in file.splitlines()]
    assert entries[0] == ["127.0.0.1", "localhost"]
    name = container_id[:12]
    assert entries[-3:] == [["192.0.2.1", "db", "sql"], ["10.0.1.2", name], ["10.0.2.2", name]]


@pytest.mark.parametrize(
    ("spec", "networks"),
    [
        (ContainerSpec(image="app"), NETWORKS[:1]),
        (ContainerSpec(image="app"), (EngineNetwork(name="gateway"), *NETWORKS)),
        (ContainerSpec(image="app", hosts=("host-gateway host",)), NETWORKS),
        (
            ContainerSpec(image="app", mounts=(Mount(type="bind", source="/a", target="/etc/hosts"),)),
            NETWORKS,
        ),
    ],
    ids=["one_network", "unknown_address", "host_gateway", "own_file"],
)
async def test_hosts_entries_are_unchanged_where_the_hostname_override_does_not_apply(
    tmp_path: Path, spec: ContainerSpec, networks: tuple[EngineNetwork, ...]
) -> None:
    plan, _, file = await start(tmp_path, spec, networks)
    assert (plan.spec.hosts, file) == (spec.hosts, "")
