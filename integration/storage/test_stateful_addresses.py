"""The replicas of a stateful service keep their addresses and names on a real cluster, on both engines."""

import shutil
import subprocess
import tempfile
from pathlib import Path

import pytest

from testkit.cluster_rig import Cluster
from testkit.commands import CommandFailed
from testkit.engine_choice import VARIABLE
from testkit.netlab import IMAGE
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine, pytest.mark.soak]

SERVER = (
    "trap exit TERM; mkdir /www; echo $TASK $(ip -4 -o addr show eth0 | awk '{print $4}') > /www/index.html; "
    "httpd -p 80 -h /www; sleep 100000 & wait"
)
"""Serves the task's ID and the address of its interface."""


@pytest.fixture(params=["dockerd", "containerd"])
def swarm(request, archive, monkeypatch):
    monkeypatch.setenv(VARIABLE, request.param)
    folder = Path(tempfile.mkdtemp(prefix="sa-"))
    with Cluster("slots", folder, network="10.71.0") as cluster:
        cluster.bring_up(managers=1, workers=2, archive=archive, image=IMAGE)
        yield cluster
    shutil.rmtree(folder, ignore_errors=True)


def find_containers(node):
    """Return the node's containers by task ID. A wait retries if one is removed while they are inspected."""
    try:
        return {task: container for task, container, _ in node.task_containers()}
    except subprocess.CalledProcessError as error:
        raise CommandFailed(error.cmd, error.returncode, error.stderr) from error


def test_replicas_keep_their_addresses_through_updates_moves_restarts_and_a_rebuild(swarm):
    m1, w1, w2 = swarm.daemons.values()
    create = ("service", "create", "-d", "--no-resolve-image", "--network", "back")
    update = ("service", "update", "-d", "--no-resolve-image")
    m1.shoal("network", "create", "-d", "overlay", "--ipv6", "back")
    m1.shoal(
        *create, "--name", "client", "--mode", "global", "--stop-signal", "KILL", IMAGE, "sleep", "100000"
    )
    m1.shoal(
        *(*create, "--name", "db", "--stateful", "--replicas", "2", "--env", "TASK={{.Task.ID}}"),
        *("--constraint", "node.hostname==none", "--restart-delay", "0s", "--update-monitor", "1s"),
        *(IMAGE, "sh", "-c", SERVER),
    )
    m1.wait_running("client", 3)

    def find_client(node):
        running = {task["ID"] for task in m1.tasks("client")}
        return next((container for task, container in find_containers(node).items() if task in running), "")

    clients = {node: find_client(node) for node in (m1, w1, w2)}

    def run_in_client(node, script):
        return node.engine("exec", clients[node], "sh", "-c", script)

    # No replica can be scheduled yet.
    addresses = {
        slot: run_in_client(w1, f"nslookup -type=a db-{slot}. | awk '/^Address/ {{a=$2}} END {{print a}}'")
        for slot in (1, 2)
    }
    assert "db-2.back" in run_in_client(w2, f"nslookup {addresses[2]}")
    seen = set()

    def wait_replaced(nodes=(m1, w1, w2)):
        """Wait for a new task in each slot, and check that it answers at the slot's address on all nodes."""
        wait_until(lambda: len({task["ID"] for task in m1.tasks("db")} - seen) == 2, what="both are replaced")
        seen.update(task["ID"] for task in m1.tasks("db"))
        assert_reachable(nodes)

    def assert_reachable(nodes=(m1, w1, w2)):
        for task in m1.tasks("db"):
            address = addresses[task["Slot"]]
            for node in nodes:
                for host in (f"db-{task['Slot']}", address):
                    page = run_in_client(node, f"timeout 5 wget -qO- http://{host}/")
                    assert page.split() == [task["ID"], f"{address}/24"]

    def move(source, target):
        m1.shoal(
            *update,
            "--constraint-rm",
            f"node.hostname{source}",
            "--constraint-add",
            f"node.hostname{target}",
            "db",
        )

    move("==none", "==w1")
    wait_replaced()
    m1.shoal(*update, "--force", "db")
    wait_replaced()

    # A replacement that cannot be prepared causes no outage.
    m1.shoal(*update, "--image", "localhost/missing", "db")
    wait_until(lambda: m1.get("/services/db")["UpdateStatus"]["State"] == "paused", what="the update pauses")
    assert len(seen & {task for task, _, _ in w1.task_containers()}) == 2
    assert_reachable()

    # The replacement is prepared with the address of the running task, and then fails to start.
    m1.shoal(*update, "--image", IMAGE, "--entrypoint", "/missing", "db")
    wait_until(lambda: {task["ID"] for task in m1.tasks("db")} - seen, what="the replica reverts")
    assert m1.get("/services/db")["UpdateStatus"]["State"] == "paused"
    seen.update(task["ID"] for task in m1.wait_running("db", 2))
    assert_reachable()
    m1.shoal(*update, "--entrypoint", "", "--force", "db")
    wait_replaced()

    move("==w1", "==w2")
    wait_replaced()
    w2.kill()
    w2.start()
    assert_reachable()
    m1.shoal("service", "scale", "-d", "db=0")
    wait_until(lambda: len(find_containers(w2)) == 1, what="the replicas have stopped")
    m1.shoal("service", "scale", "-d", "db=2")
    wait_replaced()

    # The old tasks keep running, and can still send to the other worker.
    m1.set_down_after("5s")
    swarm.lab.cut("w2", "m1")
    swarm.lab.cut("m1", "w2")
    wait_until(lambda: m1.get("/nodes/w2")["Status"]["State"] == "down", what="w2 is down")
    move("==w2", "==w1")
    for slot in addresses:
        m1.shoal("service", "rebuild", "--force", "db", str(slot))
    wait_replaced((m1, w1))
    assert len(list(w2.task_containers())) == 3
    swarm.lab.heal()
    wait_until(lambda: not seen & find_containers(w2).keys(), what="the old tasks stop")
    clients[w2] = wait_until(lambda: find_client(w2), what="w2 has a client")
    assert_reachable()
