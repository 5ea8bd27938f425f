"""A worker process runs without the manager's code, responds as if it had it, and loads it when promoted."""

import os
import re
import shutil
import signal
from unittest.mock import MagicMock

import pytest

from shoal_common.aio.clock import ManualClock
from testkit.api_client import RequestFailed, send_request
from testkit.cluster_rig import REPOSITORY, Cluster
from testkit.inventory.daemon_routes import daemon_routes
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine]

PROGRAM = """
import os, pathlib, signal, sys
from node_agent.main import main
def list_modules(*_):
    pathlib.Path({path!r} + ".new").write_text(" ".join(list(sys.modules)))
    os.rename({path!r} + ".new", {path!r})
signal.signal(signal.SIGUSR1, list_modules)
if os.path.exists({path!r} + ".systemd"):
    os.environ["SYSTEMD_EXEC_PID"] = str(os.getpid())
main()
"""
MANAGER_CODE = re.compile(
    r"(manager|lmdb|cluster\.api\.objects|deploy|client|docker_api\.resources\.services)\b"
)
SKIPPED = {"/events", "/swarm/leave"}
"""These never end, or end the membership."""
VARYING_BODIES = {"/info", "/metrics", "/networks"}
QUERY = f"version=1&services=x&replica=1&port=80&node=x&dryRun=1&sha256={'0' * 64}&buildID={'0' * 64}"
ACCESS = {"Repository": "/missing", "Credentials": {}}
VALID_BODIES = {
    "/nodes/{id}/update": {"Role": "worker", "Availability": "active"},
    "/shoal/cluster/backup": {"Access": ACCESS, "Recipient": "x"},
    "/shoal/cluster/restore": {"Recovery": {"ClusterID": "x", "Access": ACCESS, "Key": "x"}},
    "/shoal/stacks/check": [],
    "/shoal/data/placement": [],
    "/shoal/teams/create": {"Name": "x"},
    "/shoal/stacks/{name}/deploy": {"Text": "", "Requests": []},
    "/shoal/stacks/{name}/repository/preview": {"Repository": {"URL": "/missing"}},
    "/shoal/users/{person}/password": {"Password": "a rather long passphrase"},
    "/networks/create": {"Name": "x", "Driver": "overlay"},
    "/volumes/create": {"Name": "/"},  # invalid, so that no volume changes the next responses
}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """A manager and a worker. The worker runs from a copy of the source, which a test can modify."""
    directory = tmp_path_factory.mktemp("fp")
    for package in ("manager", "node_agent", "shoal", "shoal_common", "stack_specs", "worker"):
        shutil.copytree(REPOSITORY / package, directory / "source" / package)
    program = ("-P", "-c", PROGRAM.format(path=str(directory / "modules")))
    with Cluster("fp", directory) as cluster:
        manager = cluster.bring_up(managers=1, workers=0)
        worker = cluster.add("w1", program=program)
        worker.source = directory / "source"
        cluster.join(worker.start(), manager, "worker")
        yield cluster


def list_manager_modules(cluster):
    path = cluster.folder / "modules"
    path.unlink(missing_ok=True)
    cluster.daemons["w1"].process.send_signal(signal.SIGUSR1)
    wait_until(path.exists, what="the worker lists its modules")
    return [name for name in path.read_text().split() if MANAGER_CODE.match(name)]


def call_routes(worker):
    """Return the response of each route, except the one that loads the manager's code on any node."""
    responses = {}
    for method, pattern, *_ in daemon_routes(MagicMock(), ManualClock()):
        if pattern in SKIPPED or (method, pattern) == ("POST", "/shoal/cluster/backups"):
            continue
        target = re.sub(r"\{.*?\}", "1", pattern) + f"?{QUERY}"
        body = VALID_BODIES.get(pattern, {}) if method in ("POST", "PUT") else None
        response = send_request(worker, method, target, body)
        responses[method, pattern] = response.status, None if pattern in VARYING_BODIES else response.body
    forced = send_request(worker, "POST", "/swarm/init", {"ForceNewCluster": True})
    with_token = send_request(worker, "GET", "/info", headers={"Authorization": "Bearer token1"})
    return {**responses, "force": forced, "token": with_token}


def test_worker_responds_the_same_without_the_managers_code(cluster):
    worker = cluster.daemons["w1"]
    without_code = call_routes(worker)
    assert without_code["GET", "/services"][1]["code"] == "not_a_manager"
    assert without_code["POST", "/networks/{id:*}/connect"][0] == 400
    assert without_code["token"].code == "invalid_token"
    assert list_manager_modules(cluster) == []

    assert send_request(worker, "POST", "/shoal/cluster/backups", {}).code == "invalid_json"
    assert "manager.manager" in list_manager_modules(cluster)
    assert call_routes(worker) == without_code


def test_promotion_loads_the_managers_code_into_the_running_daemon(cluster):
    manager, worker = cluster.daemons["m1"], cluster.daemons["w1"]
    worker.stop()
    worker.start()
    assert list_manager_modules(cluster) == []
    manager.docker("node", "promote", "w1")
    wait_until(lambda: send_request(worker, "GET", "/nodes").status == 200, what="it is a manager")
    assert {node["Description"]["Hostname"] for node in worker.get("/nodes")} == {"m1", "w1"}
    assert "shoal_raft_term " in worker.get("/metrics")

    worker.shoal("team", "create", "shop", "--stack", "shop")
    token = worker.shoal("user", "token", "ann", "--team", "shop", "--role", "deploy").strip()
    headers = {"Authorization": f"Bearer {token}"}
    assert send_request(worker, "GET", "/services", headers=headers).status == 200
    assert send_request(worker, "GET", "/swarm/unlockkey", headers=headers).status == 403

    with worker.docker_in_background("events", "--since", "1", "--filter", "type=config") as read_events:
        worker.docker("config", "create", "motd", "-", stdin=b"hello")
        wait_until(lambda: "create" in read_events(), what="it reports the event")

    manager.docker("node", "demote", "w1")
    wait_until(lambda: send_request(worker, "GET", "/nodes").code == "not_a_manager", what="it is a worker")


def test_join_after_an_upgrade_is_refused_before_anything_is_saved(cluster):
    manager = cluster.daemons["m1"]
    node = cluster.add("w2", program=("-P", "-c", PROGRAM.format(path=str(cluster.folder / "w2-modules"))))
    node.source = cluster.daemons["w1"].source
    node.start()
    os.utime(node.source / "shoal_common/version.py", (3, 3))
    with pytest.raises(RequestFailed, match="must restart before this node can join"):
        cluster.join(node, manager, "manager")
    assert node.get("/info")["Swarm"]["LocalNodeState"] == "inactive"
    assert len(manager.get("/nodes")) == 2
    node.stop()


@pytest.mark.soak
def test_promotion_after_an_upgrade_waits_for_a_restart(cluster):
    manager, worker = cluster.daemons["m1"], cluster.daemons["w1"]
    module = worker.source / "shoal_common/version.py"
    worker.stop()
    worker.start()
    os.utime(module, (1, 1))
    manager.docker("node", "promote", "w1")
    wait_until(lambda: "must restart" in worker.get("/info")["Swarm"]["Error"], what="it asks for a restart")
    assert list_manager_modules(cluster) == []
    wait_until(lambda: "must restart" in str(manager.get("/shoal/status")), what="its session reports that")

    manager.docker("node", "demote", "w1")
    wait_until(lambda: send_request(worker, "GET", "/nodes").code == "not_a_manager", what="it is a worker")
    worker.stop()
    (cluster.folder / "modules.systemd").touch()
    worker.start()
    os.utime(module, (2, 2))
    manager.docker("node", "promote", "w1")
    assert worker.process.wait(60) == 1

    worker.start()
    wait_until(lambda: send_request(worker, "GET", "/nodes").status == 200, what="it is a manager")
