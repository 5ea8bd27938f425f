"""Beside Docker 29 with `--firewall-backend=nftables`: its table drops what enters a bridge by no port that
Docker published.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from shoal_common.aio.supervise import background, wait_first
from shoal_common.api.specs import PortConfig
from testkit.data_plane.docker_tables import TABLE, docker_table
from testkit.plane_nodes import Node
from testkit.plane_rig import Machines, Rig, network, rig
from testkit.plane_traffic import PORT, fetch_greeting
from testkit.waits import eventually, scale_for_load
from worker.data_plane.kernel.change_monitor import ChangeMonitor
from worker.data_plane.plan.host_firewall import ENGINE_RULES_FLUSHED
from worker.data_plane.plan.object_names import NETWORK_LABEL
from worker.engines.docker.address import parse_engine_address
from worker.engines.docker.client import EngineClient
from worker.engines.docker.networks import DockerNetworks

pytestmark = [pytest.mark.root, pytest.mark.engine]


@pytest.fixture
async def cluster(there: Machines, tmp_path: Path) -> AsyncIterator[Rig]:
    """The first node's engine leaves iptables alone."""
    engine = there.engines[0]
    await asyncio.to_thread(engine.restart, "--iptables=false")
    there.hosts[0].run("nft", "flush", "ruleset")
    async with rig(there, tmp_path, hosts=2, containers=False, repair_seconds=3600.0) as running:
        yield running
    there.hosts[0].run("nft", "flush", "ruleset")
    await asyncio.to_thread(engine.restart)


async def start_of_docker(node: Node, folder: Path) -> None:
    """It makes its table again, for the networks that it has."""
    link = EngineClient(parse_engine_address(f"unix://{node.engine.socket}"))
    rules = folder / "docker.nft"
    rules.write_text(docker_table(await DockerNetworks(link).list_networks(NETWORK_LABEL)))
    link.close()
    node.host.run("nft", "-f", str(rules))


def published(port: int) -> PortConfig:
    return PortConfig(protocol="tcp", published_port=port, target_port=PORT, publish_mode="ingress")


async def test_published_ports_are_served_and_dockers_table_has_one_rule_more_until_the_node_leaves(
    cluster: Rig, tmp_path: Path
) -> None:
    one, two = cluster.nodes
    cluster.service("web", network(1), ports=[published(8080)])
    cluster.service("inner", network(2, internal=True), ports=[published(8081)])
    cluster.service("alone", ports=[published(8082)])
    tasks = {
        8080 + place: await cluster.run(name, one) for place, name in enumerate(("web", "inner", "alone"))
    }
    client = cluster.lab.host("world", "10.99.0.9/24")

    async def all_serve() -> bool:
        with contextlib.suppress(OSError, TimeoutError):
            async with asyncio.timeout(scale_for_load(1)):
                heard = {
                    (port, node): (await fetch_greeting(client.inside, node.host.address, port))[0]
                    for port in tasks
                    for node in (one, two)
                }
                return all(
                    heard[port, node] == task.id for port, task in tasks.items() for node in (one, two)
                )
        return False

    def rules() -> list[str]:
        return [
            line.strip()
            for line in one.host.run("nft", "--stateless", "list", "table", "ip", TABLE).splitlines()
        ]

    async def is_missed() -> bool:
        return ENGINE_RULES_FLUSHED in one.trouble

    async def is_well() -> bool:
        return one.trouble == ()

    async with background(one.plane.run):
        await start_of_docker(one, tmp_path)
        await eventually(all_serve, what="all are served")
        one.host.run("nft", "flush", "ruleset")
        await eventually(is_missed, what="it is said that the table went")
        await start_of_docker(one, tmp_path)
        await eventually(all_serve, what="all are served")
        await eventually(is_well, what="nothing is said any more")
    (ours,) = [line for line in rules() if "shoal " in line]
    assert ours == 'ct mark & 0x00080000 == 0x00080000 accept comment "shoal 0x80000"'
    left = [line for line in rules() if line != ours]
    for task in tasks.values():
        await cluster.end(task)
    await one.plane.clear()
    assert rules() == left


async def test_many_changes_in_a_row_are_one_notice(there: Machines) -> None:
    """An engine that starts makes dozens: a look for each would take as many seconds.

    What it makes for a container is none.
    """
    host = there.hosts[0]

    async def turns() -> None:
        for _ in range(50):
            await asyncio.sleep(0)

    monitor = ChangeMonitor(host.namespace)
    for verb in ("-A", "-D"):  # as Docker 28 does for each container
        host.run(
            "iptables",
            "-w",
            "-t",
            "raw",
            verb,
            "PREROUTING",
            "-d",
            "10.99.7.7",
            "!",
            "-i",
            "docker0",
            "-j",
            "DROP",
        )
        assert await wait_first(monitor.wait_changed, turns) == 1, "it is nothing to us"
    for _ in range(3):
        for verb in ("add", "delete"):
            host.run("nft", f"{verb} table ip passing")
        assert await wait_first(monitor.wait_changed, turns) == 0, "it was noticed"
        assert await wait_first(monitor.wait_changed, turns) == 1, "once"
    monitor.close()
