"""A release that does not accept connections never replaces one that does, as seen by a client."""

from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from integration.conftest import IMAGE
from testkit.cluster_rig import Cluster, Daemon
from testkit.netlab import Host
from testkit.traffic import HOST_NAME, Traffic
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine, pytest.mark.usefixtures("tidy")]


def serve(version: str, address: str = "80") -> str:
    return f"mkdir /www; echo -n {version} >/www/index.html; exec httpd -f -p {address} -h /www"


@pytest.fixture(scope="module")
def client(cluster: Cluster) -> Host:
    return cluster.client("releases")


def wait_for_version(traffic: Traffic, version: str) -> None:
    """Wait for ten more responses in a row from the version."""
    start = len(traffic.samples)
    wait_until(
        lambda: [sample.body for sample in traffic.samples[start:][-10:]] == [version] * 10,
        what=f"version {version} responds",
    )


@contextmanager
def visit(client: Host, manager: Daemon, port: int) -> Iterator[Traffic]:
    """Send requests, and record them from the time that version `one` responds."""
    with Traffic(
        client, [manager.address], port=port, target="/", keep_alive_clients=0, pause=0.1
    ) as traffic:
        wait_for_version(traffic, "one")
        traffic.samples.clear()
        yield traffic


def wait_past_listen_timeout(manager: Daemon) -> None:
    """Nodes report a wrong port only after the wait for unused ports has expired."""
    wait_until(lambda: manager.problems("port_not_listening"), what="the closed port is reported")


@pytest.mark.soak
@pytest.mark.parametrize(
    ("port", "flags"),
    [(80, ("--web", f"{HOST_NAME}=80", "--web-plain")), (8071, ("--publish=8071:80", "--publish=8072:443"))],
    ids=["route", "published"],
)
def test_update_waits_until_the_new_task_listens(
    manager: Daemon, client: Host, port: int, flags: tuple[str, ...]
) -> None:
    common = ("--no-resolve-image", "--init", "--replicas=2", "--update-order=start-first", "--name=site")
    manager.shoal("service", "create", *common, *flags, IMAGE, "sh", "-c", serve("one"))
    update = ("service", "update", "--detach", "--no-resolve-image", "site", "--args")
    with visit(client, manager, port) as traffic:
        manager.shoal(*update, f"sh -c '{serve('wrong', '3000')}'")
        wait_past_listen_timeout(manager)
        manager.shoal(*update, f"sh -c 'sleep 15; {serve('two')}'")
        wait_until(lambda: traffic.samples[-1].body == "two", what="the first new task responds")
        wait_for_version(traffic, "two")
    assert traffic.failures == []
