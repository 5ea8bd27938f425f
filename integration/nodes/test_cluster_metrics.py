"""Figures for Prometheus: on every daemon's socket, and on an address of their own where nothing else is
served.
"""

import http.client
from functools import partial
from typing import Any

import pytest
from prometheus_client.parser import text_string_to_metric_families

from testkit.cluster_rig import Cluster, Daemon
from testkit.commands import run
from testkit.waits import WAIT_TIMEOUT, wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine]


def figures(text: str) -> dict[str, float]:
    """Each sample under its name with its labels."""
    return {
        sample.name + "".join(f" {name}={value}" for name, value in sample.labels.items()): sample.value
        for family in text_string_to_metric_families(text)
        for sample in family.samples
    }


def scraped(daemon: Daemon) -> dict[str, float]:
    return figures(
        run(("curl", "-sS", "--fail", "--unix-socket", str(daemon.socket), "http://localhost/metrics")) + "\n"
    )


def test_a_manager_shows_the_clusters_figures(cluster: Cluster) -> None:
    manager = cluster.daemons["m1"]
    manager.docker(
        "service",
        "create",
        "--detach",
        "--no-resolve-image",
        "--stop-grace-period",
        "0s",
        "--name",
        "web",
        "shoal-lab",
        "sleep",
        "1000",
    )
    manager.wait_running("web", 1)
    shown = scraped(manager)
    assert shown["shoal_manager"] == shown["shoal_services"] == shown["shoal_tasks state=running"] == 1
    assert shown["shoal_nodes state=ready"] == 5
    assert shown["shoal_node_state state=active"] == 1
    assert shown["shoal_raft_applied_index"] > 0
    assert sum(scraped(cluster.daemons[name])["shoal_raft_is_leader"] for name in ("m1", "m2", "m3")) == 1
    assert sum(scraped(daemon)["shoal_node_live_tasks"] for daemon in cluster.daemons.values()) == 1
    manager.docker("service", "rm", "web")
    wait_until(lambda: manager.get("/tasks") == [], what="the task is gone")


@pytest.mark.usefixtures("tidy")
def test_a_replica_keeps_its_series_across_a_kill_and_a_restart(cluster: Cluster) -> None:
    manager, worker = cluster.daemons["m1"], cluster.daemons["w1"]
    manager.docker(
        *("service", "create", "--detach", "--no-resolve-image", "--name", "hog", "--limit-memory", "16M"),
        *("--stop-grace-period", "0s", "--restart-delay", "0s", "--constraint", "node.hostname==w1"),
        *("shoal-lab", "sleep", "1000"),
    )
    (task,) = manager.wait_running("hog", 1)
    container = task["Status"]["ContainerStatus"]["ContainerID"]

    def read(daemon: Daemon, name: str) -> float | None:
        return scraped(daemon).get(f"shoal_replica_{name} service=hog slot=1")

    assert read(manager, "restarts_total") == read(manager, "oom_kills_total") == 0
    assert read(worker, "memory_limit_bytes") == 16 << 20
    assert 0 < (read(worker, "memory_bytes") or 0) < 16 << 20
    idle = read(worker, "cpu_seconds_total") or 0
    worker.engine("exec", container, "sh", "-c", "dd if=/dev/zero of=/dev/null bs=200M count=1; true")
    busy = read(worker, "cpu_seconds_total") or 0
    assert busy > idle
    wait_until(lambda: read(manager, "oom_kills_total") == 1, what="the child's kill is counted")

    worker.kill_container(container)
    for name in ("m1", "m2", "m3"):
        wait_until(partial(read, cluster.daemons[name], "restarts_total"), what="the restart is counted")
    manager.wait_running("hog", 1)
    assert read(manager, "restarts_total") == 1
    assert (read(worker, "cpu_seconds_total") or 0) > busy


def test_a_worker_shows_its_own_figures(cluster: Cluster) -> None:
    shown = scraped(cluster.daemons["w1"])
    assert shown["shoal_manager"] == 0
    assert shown["shoal_node_state state=active"] == 1
    assert shown["process_resident_memory_bytes"] > 1 << 20
    assert "shoal_services" not in shown
    assert shown[f"shoal_node_session manager={cluster.leader().address}:2377"] == 1


def test_nodes_report_the_transport_of_their_session(cluster: Cluster) -> None:
    def session_transports(daemon):
        prefix = "shoal_rpc_client_active_calls method=Dispatcher.session transport="
        return {
            name.removeprefix(prefix): count
            for name, count in scraped(daemon).items()
            if name.startswith(prefix) and count
        }

    wait_until(
        lambda: session_transports(cluster.daemons["w1"]) == {"framed": 1},
        what="the worker has one framed session",
    )
    (leader,) = (daemon for daemon in cluster.daemons.values() if scraped(daemon).get("shoal_raft_is_leader"))
    wait_until(lambda: session_transports(leader) == {"framed": 1}, what="the leader has one local session")


def test_every_manager_tells_what_is_in_use_on_all_nodes(cluster: Cluster) -> None:
    for name in ("m1", "m2", "m3"):
        nodes = wait_until(
            partial(_all_in_use, cluster.daemons[name]), what=f"what each node uses, on {name}"
        )
        assert all(0 < node["InUse"]["MemoryBytes"] < node["Total"]["MemoryBytes"] for node in nodes)
    shown = cluster.daemons["m1"].shoal("node", "ls", "--usage")
    assert shown.split("\n")[0].split()[-4:] == ["CPUS", "RESERVED", "MEMORY", "RESERVED"]
    assert "?" not in shown


def _all_in_use(manager: Daemon) -> list[dict[str, Any]]:
    """Nodes say it every few seconds."""
    nodes: list[dict[str, Any]] = manager.get("/shoal/usage")["Nodes"]
    return nodes if len(nodes) == 5 and all("InUse" in node for node in nodes) else []


def test_the_address_for_scrapes_serves_figures_and_nothing_else(outsider: Daemon) -> None:
    def asked(method: str, path: str) -> tuple[int, str]:
        connection = http.client.HTTPConnection("127.0.0.1", 9323, timeout=WAIT_TIMEOUT)
        with outsider.host.inside():
            connection.connect()
        connection.request(method, path)
        answer = connection.getresponse()
        text = answer.read().decode()
        connection.close()
        return answer.status, text

    status, text = asked("GET", "/metrics")
    assert status == 200
    assert figures(text)["shoal_node_state state=inactive"] == 1
    for method, path in (
        ("GET", "/version"),
        ("GET", "/containers/json"),
        ("POST", "/swarm/init"),
        ("POST", "/containers/create"),
    ):
        assert asked(method, path)[0] == 404, path
