"""Two nodes that both reach the managers, and not each other."""

import json
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from testkit.assertions import mentions
from testkit.cluster_rig import Cluster, Daemon
from testkit.forked_cli import shoal
from testkit.netlab import IMAGE, in_namespace_of
from testkit.waits import scale_for_load, wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine, pytest.mark.usefixtures("tidy")]
PORT = 8097
PLACES = ("--mode", "global", "--constraint", "node.hostname!=m2", "--constraint", "node.hostname!=m3")


@pytest.fixture
def healed(cluster: Cluster) -> Iterator[None]:
    """The test leaves no cut."""
    yield
    cluster.lab.heal()


@pytest.mark.usefixtures("healed")
def test_tasks_elsewhere_get_the_connections_and_status_names_the_pair(
    cluster: Cluster, manager: Daemon
) -> None:
    here = cluster.daemons["w1"]
    manager.docker("network", "create", "-d", "overlay", "apart")
    service = ("--name", "web", "--network", "apart", "-p", f"{PORT}:80", IMAGE, "httpd", "-f", "-p", "80")
    manager.docker("service", "create", "-d", "--no-resolve-image", *PLACES, *service)
    manager.wait_running("web", 3)
    [name] = [name for name in here.engine("ps", "--format", "{{.Names}}").split() if name.startswith("web.")]
    pid = int(here.engine("inspect", "-f", "{{.State.Pid}}", name))
    [vip] = [
        each["Addr"].partition("/")[0] for each in manager.get("/services/web")["Endpoint"]["VirtualIPs"]
    ]

    def all_are_served() -> bool:
        for _ in range(12):
            with in_namespace_of(pid):
                by_vip = socket.socket()
            with here.host.inside():
                by_port = socket.socket()
            for client, address in ((by_vip, (vip, 80)), (by_port, (here.address, PORT))):
                with client:
                    client.settimeout(scale_for_load(0.5))
                    client.connect(address)
        return True

    def apart() -> list[set[str]]:
        return [set(one["Details"]["Nodes"]) for one in manager.problems("nodes_unreachable")]

    wait_until(all_are_served, what="all three tasks answer")
    assert apart() == []
    cluster.lab.cut("w1", "w2")
    wait_until(lambda: apart() == [{"w1", "w2"}], what="the pair is named", every=1)
    wait_until(all_are_served, what="connections go to the tasks that this node reaches")
    assert all_are_served(), "and stay there"
    cluster.lab.heal()
    wait_until(lambda: apart() == [], what="the pair is forgotten", every=1)


@pytest.mark.soak
@pytest.mark.usefixtures("healed")
def test_deployment_is_no_success_while_a_node_reaches_none_of_its_tasks(
    cluster: Cluster, manager: Daemon, tmp_path: Path
) -> None:
    def run(*arguments: str) -> int:
        done = shoal("-H", manager.url, *arguments)
        print(done.stdout.decode(), done.stderr.decode())
        return done.returncode

    web = {
        "image": IMAGE,
        "command": "httpd -f -p 80",
        "ports": [f"{PORT}:80"],
        "deploy": {"placement": {"constraints": ["node.hostname==w1"]}},
    }
    (file := tmp_path / "stack.yml").write_text(json.dumps({"services": {"web": web}}))
    cluster.lab.cut("w1", "w2")
    flags = ("--detach=false", "--rollback-on-failure", "--resolve-image=never")
    assert run("stack", "deploy", *flags, "-c", str(file), "apart") == 2
    assert run("stack", "status", "apart") == run("service", "scale", "apart_web=1") == 2
    assert mentions(manager.shoal("service", "why", "apart_web"), "w1", "w2")
    cluster.lab.heal()
    wait_until(lambda: run("stack", "status", "apart") == 0, what="the stack is healthy", every=1)
    assert len(manager.tasks("apart_web")) == 1
    manager.shoal("stack", "rm", "apart")
