"""A deployment is atomic, and the leader finishes it after the client or the previous leader is killed.

Tests hold a rollout open with a gate: the new `db` container is not healthy until the file /go exists.
"""

import base64
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from integration.faults.rig import reachable
from testkit.api_client import filtered
from testkit.assertions import mentions
from testkit.cluster_rig import Cluster
from testkit.git_server import Repository, serve_repository
from testkit.images import FOREVER
from testkit.waits import wait_until

pytestmark = [pytest.mark.soak, pytest.mark.root, pytest.mark.engine]
IMAGE = "localhost/guarantees"
SERVICE = {"image": IMAGE, "command": FOREVER, "stop_grace_period": "0s"}
GATE = "until [ -e /go ]; do sleep 0.1; done"
READY = "touch /healthy; exec sleep 1000000"


@pytest.fixture(scope="module")
def cluster(archive):
    directory = Path(tempfile.mkdtemp(prefix="shoal-guarantees-"))
    with Cluster("guarantees", directory, network="10.91.2") as cluster:
        cluster.bring_up(managers=3, workers=0, archive=archive, image=IMAGE)
        yield cluster
    shutil.rmtree(directory, ignore_errors=True)


@pytest.fixture
def follower(cluster):
    """A manager that is not the leader. Afterwards, killed daemons are restarted and stacks are removed."""
    wait_until(lambda: len(reachable(cluster.daemons["m1"])) == 3, what="three managers are reachable")
    leader = cluster.leader()
    follower = next(daemon for daemon in cluster.daemons.values() if daemon is not leader)
    yield follower
    for daemon in cluster.daemons.values():
        if not daemon.is_up:
            daemon.start()
    for stack in follower.get("/shoal/stacks"):
        follower.shoal("stack", "rm", stack["Name"])
    follower.remove_services()


@contextmanager
def start_cli(daemon, *arguments):
    command = (Path(sys.executable).with_name("shoal"), "-H", daemon.url, *arguments)
    with subprocess.Popen(
        command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    ) as process:
        try:
            yield process
        finally:
            process.kill()


def write_file(directory, **sections):
    path = directory / "compose.yaml"
    path.write_text(json.dumps(sections))
    return str(path)


def write_project(directory, db_script, node):
    """Write a project whose `web` restarts after `db`."""
    service = {**SERVICE, "deploy": {"placement": {"constraints": [f"node.hostname == {node.name}"]}}}
    healthcheck = {"test": ["CMD", "test", "-e", "/healthy"], "interval": "500ms", "retries": 10000}
    db = {**service, "command": ["sh", "-c", db_script], "healthcheck": healthcheck}
    web = {**service, "depends_on": {"db": {"condition": "service_healthy", "restart": True}}}
    return write_file(directory, services={"db": db, "web": web})


def wait_for_gate(node, stack):
    """Return the ID of the `db` container that waits at the gate, after checking that `web` is untouched."""

    def find_container():
        rows = node.engine(
            "ps", "--no-trunc", "--filter", f"name={stack}_db", "--format", "{{.ID}} {{.Command}}"
        )
        return next((row.split()[0] for row in rows.splitlines() if "/go" in row), None)

    container = wait_until(find_container, what="the new db container runs")
    assert fetch_history(node, stack)[-1] == "running"
    assert count_restarts(node, stack) == 0
    return container


def open_gate(node, container):
    node.engine("exec", "-d", container, "touch", "/go")


def fetch_history(daemon, stack, field="State"):
    return [row[field] for row in reversed(daemon.get(f"/shoal/stacks/{stack}/deployments"))]


def count_restarts(daemon, stack):
    restarts = daemon.get(f"/services/{stack}_web")["Spec"]["TaskTemplate"].get("ForceUpdate", 0)
    assert len(daemon.get(filtered("/tasks", service=[f"{stack}_web"]))) == restarts + 1
    return restarts


def read_in_container(daemon, service, *paths):
    (task,) = daemon.wait_running(service, 1)
    return daemon.shoal("exec", task["Status"]["ContainerStatus"]["ContainerID"], "cat", *paths)


def test_killed_stack_deploy_leaves_the_old_revision_or_the_complete_new_one(follower, tmp_path):
    def deploy(version):
        service = {**SERVICE, "environment": {"VERSION": str(version)}, "deploy": {"replicas": 0}}
        file = write_file(tmp_path, services={f"s{number}": service for number in range(60)})
        return start_cli(follower, "stack", "deploy", "--resolve-image", "never", "-c", file, "many")

    def fetch_version():
        specs = [service["Spec"]["TaskTemplate"]["ContainerSpec"] for service in follower.get("/services")]
        assert len(specs) == 60
        (variable,) = {spec["Env"][0] for spec in specs}
        return int(variable.removeprefix("VERSION="))

    for version in (0, 1):
        started_at = time.monotonic()
        with deploy(version) as process:
            assert process.wait() == 0, process.stdout.read()
    duration, outcomes = time.monotonic() - started_at, []
    for version in range(2, 14):
        with deploy(version) as process, suppress(subprocess.TimeoutExpired):
            process.wait(duration * version / 12)
        outcomes.append((process.returncode, fetch_version() == version))
    print("exit code, and whether the revision was committed:", outcomes)

    with deploy(14) as process:
        assert any(line.startswith("Updating service") for line in process.stdout)
    assert fetch_version() == 14


@pytest.mark.parametrize("interrupt", [signal.SIGINT, signal.SIGKILL], ids=["sigint", "sigkill"])
def test_interrupted_up_restarts_the_dependent_once(follower, tmp_path, interrupt):
    stack = interrupt.name.lower()
    up = ("up", "-d", "-p", stack, "-f", write_project(tmp_path, READY, follower))
    follower.shoal(*up)
    write_project(tmp_path, f"{GATE}; {READY}", follower)
    with start_cli(follower, *up) as process:
        container = wait_for_gate(follower, stack)
        assert process.poll() is None
        process.send_signal(interrupt)
        print(process.communicate(timeout=60)[0])
        assert process.returncode == (130 if interrupt is signal.SIGINT else -interrupt)
    open_gate(follower, container)
    follower.shoal("stack", "status", "--wait", stack)
    follower.shoal(*up)
    assert count_restarts(follower, stack) == 1
    assert fetch_history(follower, stack) == ["successful"] * 2


def test_git_deploy_restarts_the_dependent_once(cluster, follower, tmp_path):
    repository = Repository(tmp_path)
    write_project(repository.tree, READY, follower)
    repository.push("First")
    with serve_repository(repository, host=cluster.client("git")):
        follower.shoal("up", "--git", f"{repository.url}#main:compose.yaml", "-p", "git", "--every", "0s")
        follower.shoal("stack", "status", "--wait", "git")
        write_project(repository.tree, f"{GATE}; {READY}", follower)
        repository.push("Second")
        follower.shoal("stack", "sync", "--detach", "git")
        open_gate(follower, wait_for_gate(follower, "git"))
        follower.shoal("stack", "status", "--wait", "git")
        follower.shoal("stack", "sync", "git")
    assert count_restarts(follower, "git") == 1
    assert fetch_history(follower, "git") == ["successful"] * 2


def kill_leader_during_rollout(cluster, follower, directory, stack, db_script):
    """Return the exit code of a `stack status --wait` that started before the leader was killed."""
    up = ("up", "-d", "--rollback-on-failure", "-p", stack, "-f", write_project(directory, READY, follower))
    follower.shoal(*up)
    write_project(directory, f"{GATE}; {db_script}", follower)
    with start_cli(follower, *up):
        container = wait_for_gate(follower, stack)
    with start_cli(follower, "stack", "status", "--wait", stack) as watcher:
        assert watcher.stdout.readline()
        leader = cluster.leader()
        assert leader is not follower
        leader.kill()
        open_gate(follower, container)
        print(watcher.communicate(timeout=180)[0])
    leader.start()
    wait_until(lambda: len(reachable(leader)) == 3, what="the old leader has rejoined")
    return watcher.returncode


def test_new_leader_completes_the_revision_and_restarts_the_dependent_once(cluster, follower, tmp_path):
    assert kill_leader_during_rollout(cluster, follower, tmp_path, "good", READY) == 0
    assert count_restarts(follower, "good") == 1
    assert fetch_history(follower, "good") == ["successful"] * 2


def test_new_leader_rolls_a_bad_revision_back_once(cluster, follower, tmp_path):
    assert kill_leader_during_rollout(cluster, follower, tmp_path, "bad", "exit 1") == 2
    assert fetch_history(follower, "bad") == ["successful", "failed", "successful"]
    assert fetch_history(follower, "bad", "RolledBackTo") == [0, 0, 1]
    (task,) = follower.wait_running("bad_db", 1)
    assert task["Spec"]["ContainerSpec"]["Args"][-1] == READY
    assert count_restarts(follower, "bad") == 1


def test_rollback_restores_config_and_secret_data_in_the_containers(follower, tmp_path):
    file = write_file(
        tmp_path,
        services={"web": {**SERVICE, "configs": ["motd"], "secrets": ["key"]}},
        configs={"motd": {"file": "motd"}},
        secrets={"key": {"file": "key"}},
    )

    def read_files():
        return read_in_container(follower, "files_web", "/motd", "/run/secrets/key").split()

    for version in (1, 2):
        for name in ("motd", "key"):
            (tmp_path / name).write_text(f"{name}-{version}\n")
        follower.shoal("up", "-d", "-p", "files", "-f", file)
        assert read_files() == [f"motd-{version}", f"key-{version}"]
    follower.shoal("stack", "rollback", "files")
    assert read_files() == ["motd-1", "key-1"]
    follower.shoal("up", "-d", "-y", "-p", "files", "-f", file)
    assert read_files() == ["motd-2", "key-2"]


def test_change_with_dockers_client_is_drift(follower, tmp_path):
    file = write_file(tmp_path, services={"web": {**SERVICE, "deploy": {"replicas": 0}}})
    follower.shoal("stack", "deploy", "-c", file, "drift")
    follower.docker("service", "update", "-d", "--env-add", "MANUAL=1", "drift_web")
    assert mentions(json.dumps(follower.get("/shoal/stacks/drift/file")["Edits"]), "MANUAL")
    assert fetch_history(follower, "drift", "Source") == ["cli"]

    follower.shoal("stack", "deploy", "-c", file, "drift")
    assert fetch_history(follower, "drift", "Source") == ["cli", "drift", "cli"]
    follower.shoal("stack", "rollback", "--to", "2", "drift")
    assert follower.get("/services/drift_web")["Spec"]["TaskTemplate"]["ContainerSpec"]["Env"] == ["MANUAL=1"]


@pytest.mark.parametrize("command", [("stack", "deploy", "large", "-c"), ("up", "-d", "-p", "large", "-f")])
def test_deploy_larger_than_an_rpc_message_works_through_a_follower(cluster, follower, tmp_path, command):
    contents = {f"c{number}": base64.b64encode(os.urandom(675_000)).decode() for number in range(7)}
    for name, text in contents.items():
        (tmp_path / name).write_text(text)
    configs = {name: {"file": name} for name in contents}
    follower.shoal(
        *command, write_file(tmp_path, services={"web": {**SERVICE, "configs": [*configs]}}, configs=configs)
    )
    for daemon in cluster.daemons.values():
        assert len(daemon.get("/configs")) == len(contents)
    mounted = read_in_container(follower, "large_web", *(f"/{name}" for name in contents))
    assert hash(mounted) == hash("".join(contents.values()))


def test_previews_change_neither_the_engines_nor_the_cluster(cluster, follower, tmp_path):
    def fetch_state():
        paths = ("/services", "/configs", "/secrets", "/shoal/stacks", "/shoal/volumes")
        listings = (("images", "-aq"), ("volume", "ls", "-q"), ("network", "ls", "-q", "-f", "name=preview"))
        return (
            [follower.get(path) for path in paths],
            follower.get(filtered("/networks", name=["preview"])),
            [sorted(node.engine(*words).split()) for node in cluster.daemons.values() for words in listings],
        )

    repository = Repository(tmp_path)
    for name in ("conf", "seed"):
        (repository.tree / name).mkdir()
        (repository.tree / name / "file").write_text(name)
    host_directory = tmp_path / "data"
    mounts = ["./conf:/conf:ro", "./seed:/seed", "state:/state", f"{host_directory}:/data"]
    services = {"web": {**SERVICE, "volumes": mounts, "secrets": ["key"]}, "built": {"build": "."}}
    file = write_file(
        repository.tree, services=services, volumes={"state": {}}, secrets={"key": {"file": "key"}}
    )
    repository.push("First", Dockerfile=f"FROM {IMAGE}\nCOPY conf /conf\n", key="secret")
    before = fetch_state()
    with serve_repository(repository, host=cluster.client("preview")):
        for source in (("-f", file), ("--git", f"{repository.url}#main:compose.yaml")):
            assert mentions(follower.shoal("up", "--dry-run", "-p", "preview", *source), "service", "web")
            assert fetch_state() == before
            assert not host_directory.exists()


def test_new_host_directory_goes_to_the_node_with_room(cluster, follower, tmp_path):
    """The node with room has the most tasks, and is neither the client's node nor the leader."""
    roomy = next(node for node in cluster.daemons.values() if node not in (follower, cluster.leader()))
    node = follower.get(f"/nodes/{roomy.name}")
    resources = {"reservations": {"memory": str(node["Description"]["Resources"]["MemoryBytes"] * 2 // 3)}}
    here, elsewhere = ({"constraints": [f"node.hostname {sign} {roomy.name}"]} for sign in ("==", "!="))
    load = {
        "large": {**SERVICE, "deploy": {"mode": "global", "resources": resources, "placement": elsewhere}},
        "small": {**SERVICE, "deploy": {"replicas": 2, "placement": here}},
    }
    follower.shoal("up", "-d", "-p", "load", "-f", write_file(tmp_path, services=load))

    project, data = tmp_path / "project", tmp_path / "data"
    project.mkdir()
    db = {**SERVICE, "volumes": [f"{data}:/data"], "deploy": {"resources": resources}}
    follower.shoal("up", "-d", "-p", "placed", "-f", write_file(project, services={"db": db}))
    assert [task["NodeID"] for task in follower.wait_running("placed_db", 1)] == [node["ID"]]
    assert data.is_dir()
