"""`shoal node reboot` on three managers, under traffic.

Each daemon's reboot command only creates a file. The test then shuts down that node's daemon as an init
system would, discards its processes, namespaces and runtime directory, and boots it with a new boot ID.
"""

import shutil
import signal
import tempfile
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from integration.chaos.machines import MachineCluster
from integration.faults.rig import IMAGE, create, nodes, reachable
from testkit.assertions import fails_with, mentions
from testkit.commands import run
from testkit.traffic import Traffic
from testkit.waits import wait_until

pytestmark = [pytest.mark.soak, pytest.mark.root, pytest.mark.engine]
SERVER = ("sh", "-c", "hostname >/index.html; httpd -f -p 8000 -h / & trap exit TERM; wait")
DATABASE = ("sh", "-c", "echo start >>/data/log; trap 'echo stop >>/data/log; exit' TERM; sleep 9999 & wait")


def boot(daemon):
    folder = daemon.folder
    (folder / "boot-id").write_text(str(uuid.uuid4()))
    daemon.start(
        *("--reboot-command", f"touch {folder}/orders/reboot", "--boot-id-file", f"{folder}/boot-id"),
        *("--reboot-required-file", f"{folder}/run/reboot-required"),
    )


def power_off(cluster, name):
    machine = cluster.machines[name]
    (machine.daemon.folder / "orders" / "reboot").unlink()
    machine.daemon.process.send_signal(signal.SIGPWR)
    machine.daemon.process.wait(60)
    machine.power_off()


def power_on(cluster, name):
    cluster.machines[name].power_on()
    boot(cluster.daemons[name])


def find_order(cluster):
    return next(
        (name for name, one in cluster.daemons.items() if (one.folder / "orders/reboot").exists()), None
    )


def list_availabilities(manager):
    return [node["Spec"]["Availability"] for node in nodes(manager).values()]


@pytest.fixture(scope="module")
def cluster(archive):
    directory = Path(tempfile.mkdtemp(prefix="shoal-reboot-"))
    with MachineCluster(directory) as cluster:
        first, *others = (cluster.add(name) for name in ("m1", "m2", "m3"))
        for daemon in (first, *others):
            (daemon.folder / "orders").mkdir()
            boot(daemon)
            daemon.import_image(IMAGE, archive, "ENV PATH=/bin")
        first.enter_by_api("init", AdvertiseAddr=first.address)
        for daemon in others:
            cluster.join(daemon, first, "manager")
        wait_until(lambda: len(reachable(first)) == 3, what="three managers are reachable")
        yield cluster
    shutil.rmtree(directory, ignore_errors=True)


def test_all_nodes_reboot_without_a_failed_request_through_a_node_that_is_up(cluster):
    leader, outside = cluster.leader(), cluster.client()
    create(leader, "web", "--replicas", "2", "--publish", "8000:8000", command=SERVER)
    create(leader, "six", "--replicas", "6", command=SERVER)
    create(leader, "agent", "--mode", "global", command=SERVER)
    stateful = ("--stateful", "--replicas", "3", "--mount", "type=volume,source=data,target=/data")
    leader.shoal("service", "create", "--name", "db", "--no-resolve-image", *stateful, IMAGE, *DATABASE)
    for service, count in (("web", 2), ("six", 6), ("agent", 3)):
        leader.wait_running(service, count)
    homes = {task["Slot"]: task["NodeID"] for task in leader.tasks("db")}
    addresses = [daemon.address for daemon in cluster.daemons.values()]
    for address in addresses:
        request = outside.command("busybox", "wget", "-qO-", f"{address}:8000")
        wait_until(lambda request=request: run(request), what=f"{address} responds")

    plan = leader.shoal("node", "reboot", "--all", "--dry-run")
    assert all(mentions(plan, f"db.{slot}", "volume") for slot in homes), plan
    order, downtimes = [], {}
    load = {"target": "/", "keep_alive_clients": 1, "one_shot_clients": 1, "pause": 0.05}
    with Traffic(outside, addresses, port=8000, **load) as traffic:
        pool = ThreadPoolExecutor()
        command = pool.submit(leader.shoal, "node", "reboot", "--all", timeout=400)
        pool.shutdown(wait=False)  # a failed assertion must not wait for the command
        while name := wait_until(lambda: find_order(cluster) or command.done(), what="an order", seconds=150):
            if name is True:
                break
            observer = cluster.leader()
            assert observer.name != name
            assert sorted(list_availabilities(observer)) == ["active", "active", "drain"]
            assert len(observer.tasks("db")) == 2
            order.append(name)
            since = time.monotonic()
            power_off(cluster, name)
            power_on(cluster, name)
            wait_until(
                lambda at=observer, name=name: nodes(at)[name]["Spec"]["Availability"] == "active",
                what="the node is back",
            )
            address = cluster.daemons[name].address
            request = outside.command("busybox", "wget", "-qO-", f"{address}:8000")
            wait_until(lambda request=request: run(request), what=f"{name} responds")
            downtimes[address] = (since, time.monotonic())
        output = command.result()
    print(output)

    assert (sorted(order), order[-1]) == (["m1", "m2", "m3"], leader.name)
    assert all(f"{name}: rebooted" in output for name in order)
    failures = [
        sample
        for sample in traffic.failures
        if not downtimes[sample.via][0] <= sample.at + sample.seconds or sample.at > downtimes[sample.via][1]
    ]
    assert (failures, len(traffic.answered) > 500) == ([], True)
    assert list_availabilities(leader) == ["active"] * 3
    assert {task["Slot"]: task["NodeID"] for task in leader.tasks("db")} == homes
    for slot in homes:
        assert leader.shoal("exec", f"db.{slot}", "cat", "/data/log").split() == ["start", "stop", "start"]
    wait_until(
        lambda: sorted(task["NodeID"] for task in leader.tasks("six")) == sorted([*homes.values()] * 2),
        what="the replicas are spread evenly",
    )
    assert mentions(leader.shoal("audit"), "node reboot", *order)
    leader.docker("service", "rm", "web", "six", "agent", "db")


def test_required_reboot_halts_on_a_failed_command_and_on_a_node_that_stays_down(cluster):
    leader = cluster.leader()
    target = next(daemon for daemon in cluster.daemons.values() if daemon is not leader)
    (target.folder / "run" / "reboot-required").touch()
    target.process.send_signal(signal.SIGHUP)  # refreshes the description
    wait_until(lambda: "--required" in str(leader.get("/shoal/status")), what="the note")

    (target.folder / "orders").rmdir()
    with fails_with(target.name, "halted", "touch"):
        leader.shoal("node", "reboot", "--required", "--timeout", "12s")
    assert list_availabilities(leader) == ["active"] * 3

    (target.folder / "orders").mkdir()
    leader.shoal("node", "reboot", "--resume", "--detach")
    assert wait_until(lambda: find_order(cluster), what="the order") == target.name
    power_off(cluster, target.name)
    wait_until(lambda: leader.problems("reboot_halted"), what="the operation halts")
    leader.shoal("node", "reboot", "--cancel")
    assert list_availabilities(leader) == ["active"] * 3
    wait_until(lambda: leader.problems("node_down"), what="the node is down")
    power_on(cluster, target.name)
    wait_until(lambda: len(reachable(leader)) == 3, what="three managers are reachable")
