"""Stateful services keep their data through adoption, rebuilds, renames and scaling."""

import json

import pytest

from testkit.assertions import fails_with, mentions
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine, pytest.mark.usefixtures("tidy")]
FLAGS = ("--detach", "--no-resolve-image", "--stop-grace-period", "0s")


@pytest.fixture
def ledger(manager):
    mounts = ("--mount", "source=books,target=/data", "--mount", "type=volume,target=/anonymous")
    manager.shoal("service", "create", "--name", "books", *FLAGS, *mounts, "shoal-lab", "sleep", "inf")
    yield
    manager.remove_services()
    for volume in manager.get("/shoal/volumes"):
        if (volume.get("Claim") or {}).get("ServiceName") == "books":
            for copy in filter(None, (volume["Home"], *volume["OldCopies"])):
                manager.remove_volumes(volume["Name"], node=copy["Node"])


def run_in(manager, task, script):
    return manager.shoal("exec", task["Status"]["ContainerStatus"]["ContainerID"], "sh", "-c", script).split()


def wait_for_replicas(manager, count, *, replacing=""):
    def list_replicas():
        tasks = sorted(manager.tasks("books"), key=lambda task: task["Slot"])
        return tasks if len(tasks) == count and replacing not in {task["ID"] for task in tasks} else None

    return wait_until(list_replicas, what=f"{count} replicas run")


@pytest.mark.usefixtures("ledger")
def test_data_is_adopted_by_replica_1_and_a_rebuilt_replica_starts_empty(manager):
    (old,) = wait_for_replicas(manager, 1)
    run_in(manager, old, "touch /data/first /anonymous/first")
    manager.shoal("service", "update", "--detach", "--stateful", "--replicas", "2", "books")
    first, second = wait_for_replicas(manager, 2, replacing=old["ID"])
    files = "find /data /anonymous -type f"
    assert run_in(manager, first, files) == ["/data/first", "/anonymous/first"]
    assert run_in(manager, second, f"touch /data/second; {files}") == ["/data/second"]
    with fails_with("books.2", "volume forget"):
        manager.shoal("service", "update", "--detach", "--stateful=false", "books")

    with fails_with("books.2", "--yes"):
        manager.shoal("service", "rebuild", "books", "2")
    assert mentions(manager.shoal("service", "rebuild", "--yes", "books.2"), "books.2", "stale copy")
    _, rebuilt = wait_for_replicas(manager, 2, replacing=second["ID"])
    assert rebuilt["NodeID"] not in (first["NodeID"], second["NodeID"])
    assert run_in(manager, rebuilt, files) == []


@pytest.fixture
def deploy(manager, tmp_path):
    """Deploy a service that logs its starts and stops in its volume. Replica 3 is the primary."""

    def run(*flags, service="db", volume="data", replicas=1):
        script = (
            "echo start >> /data/log; trap 'sleep 1; echo stop >> /data/log; exit' TERM; sleep inf & wait"
        )
        definition = {
            "image": "shoal-lab",
            "command": ["sh", "-c", script],
            "volumes": [f"{volume}:/data"],
            "deploy": {"replicas": replicas},
            "x-shoal": {
                "stateful": True,
                "drain_timeout": "0s",
                "primary": {"cmd": "test $$SHOAL_REPLICA = 3"},
            },
        }
        file = tmp_path / "stack.yml"
        file.write_text(json.dumps({"services": {service: definition}, "volumes": {volume: {}}}))
        manager.shoal("stack", "deploy", "--resolve-image", "never", "-c", str(file), *flags, "vault")
        manager.wait_running(f"vault_{service}", replicas)

    yield run
    manager.shoal("stack", "rm", "vault")
    manager.remove_services()
    for name, node in locate_volumes(manager).items():
        manager.remove_volumes(name, node=node)


def locate_volumes(manager):
    volumes = (volume for volume in manager.get("/shoal/volumes") if volume["Name"].startswith("vault_"))
    return {volume["Name"]: volume["Home"]["Node"] for volume in volumes if volume.get("Home")}


def test_renames_neither_hide_data_nor_add_a_writer(manager, deploy):
    def read_log():
        return [word for task in manager.tasks("vault_pg") for word in run_in(manager, task, "cat /data/log")]

    deploy()
    with fails_with("vault_data", "--yes"):
        deploy(volume="pgdata")
    with fails_with("vault_data", "--yes"):
        deploy("--prune", service="pg", volume="pgdata")
    with fails_with("vault_db", "--prune"):
        deploy(service="pg")
    deploy("--prune", service="pg")
    wait_until(lambda: len(read_log()) == 3, what="the renamed service has started")
    assert read_log() == ["start", "stop", "start"]

    deploy("--yes", service="pg", volume="pgdata")
    wait_until(lambda: read_log() == ["start"], what="the service uses the new volume")
    node = locate_volumes(manager)["vault_data"]
    with fails_with("nowhere"):
        manager.shoal("volume", "rm", "--force", "--node", "nowhere", "vault_data")
    with fails_with(f"--node {node}"):
        manager.shoal("volume", "rm", "--node", "w1" if node == "w2" else "w2", "vault_data")
    manager.shoal("volume", "rm", "--node", node, "vault_data")
    assert "vault_data" not in locate_volumes(manager)


def test_removing_the_primary_or_the_majority_requires_confirmation(manager, deploy):
    deploy()
    deploy(replicas=3)
    wait_until(lambda: "primary" in manager.shoal("service", "ps", "vault_db"), what="there is a primary")
    for command in (
        ("service", "scale", "vault_db=2"),
        ("service", "update", "--replicas", "1", "vault_db"),
        ("service", "rollback", "vault_db"),
        ("stack", "rollback", "--to", "1", "vault"),
    ):
        with fails_with("replica 3", "--yes"):
            manager.shoal(*command)
    with fails_with("majority", "--yes"):
        deploy()
    assert len(manager.tasks("vault_db")) == 3
    manager.shoal("service", "update", "--rollback", "--yes", "vault_db")
    assert len(manager.tasks("vault_db")) == 1
