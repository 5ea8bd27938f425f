"""Replicas that use one volume name on different nodes keep their own data, without any label."""

import json
import subprocess
import time
from contextlib import suppress

import pytest

from integration.faults.rig import state_of
from testkit import node_disk, postgres
from testkit.assertions import mentions
from testkit.cluster_rig import Cluster
from testkit.commands import CommandFailed
from testkit.waits import engine_start_lock, wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine, pytest.mark.soak, pytest.mark.timeout(900)]
WORKERS = {"placement": {"constraints": ["node.role==worker"]}}


def build_service(mount, **deploy):
    """Each replica's first task names the directory after itself."""
    name = f"{mount.partition(':')[2]}/name"
    return {
        "image": "shoal-lab",
        "command": ["sh", "-c", f"test -e {name} || hostname >{name}; exec sleep 100000"],
        "stop_grace_period": "0s",
        "volumes": [mount],
        "deploy": {**WORKERS, **deploy},
    }


STACK = {
    "version": "3.8",
    "services": {
        "db": build_service("rows:/var/lib/mysql", replicas=2),
        "first": build_service("files:/files"),
        "second": build_service("files:/files", placement={"constraints": ["node.hostname==w2"]}),
    },
    "volumes": {"rows": {}, "files": {}},
}
FILES = {"db.1": "/var/lib/mysql", "db.2": "/var/lib/mysql", "first.1": "/files", "second.1": "/files"}


@pytest.fixture
def cluster(archive, tmp_path_factory):
    with Cluster("copies", tmp_path_factory.mktemp("copies"), network="10.97.171") as cluster:
        cluster.bring_up(managers=1, workers=2, archive=archive)
        yield cluster


def read_names(manager):
    def read():
        with suppress(CommandFailed):
            names = {
                key: manager.shoal("exec", f"s_{key}", "cat", f"{path}/name") for key, path in FILES.items()
            }
            return all(names.values()) and names

    return wait_until(read, what="every replica answers", seconds=180)


def test_each_replica_returns_to_its_data(cluster, archive, tmp_path):
    manager = cluster.daemons["m1"]
    (tmp_path / "stack.json").write_text(json.dumps(STACK))
    deploy = ("stack", "deploy", "--resolve-image=never", "-c", str(tmp_path / "stack.json"), "s")
    manager.docker(*deploy)
    names = read_names(manager)
    assert names["db.1"] != names["db.2"]

    for worker in ("w1", "w2"):
        cluster.lab.unplug(worker)
        wait_until(lambda worker=worker: state_of(manager, worker) == "down", what=f"{worker} is down")
        time.sleep(5)  # a replacement would start within seconds
        assert any(word in manager.shoal("service", "why", "s_db") for word in ("volume forget", "node rm"))
        cluster.lab.plug(worker)
        wait_until(lambda worker=worker: state_of(manager, worker) == "ready", what=f"{worker} is back")
        assert read_names(manager) == names

    manager.docker("stack", "rm", "s")
    wait_until(lambda: not manager.get("/tasks"), what="the tasks are gone")
    with engine_start_lock():
        spare = cluster.add("w3").start()
    spare.import_image("shoal-lab", archive, "ENV PATH=/bin")
    cluster.join(spare, manager, "worker")
    manager.docker(*deploy)
    assert read_names(manager) == names

    task = next(task for task in manager.tasks("s_db") if task["Slot"] == 2)
    node = manager.get(f"/nodes/{task['NodeID']}")["Description"]["Hostname"]
    manager.docker("node", "update", "--availability", "drain", node)
    advice = "service update --label-add io.shoal.sticky=false s_db"
    wait_until(lambda: advice in manager.shoal("service", "why", "s_db"), what="the replica waits")
    manager.shoal(*advice.split())
    manager.wait_running("s_db", 2)
    # The replica starts empty, and not on the directory of the other one.
    first, second = (manager.shoal("exec", f"s_db.{slot}", "cat", "/var/lib/mysql/name") for slot in (1, 2))
    assert first == names["db.1"]
    assert second not in ("", *names.values())


@pytest.mark.skipif(not postgres.is_installed(), reason=f"needs PostgreSQL: {postgres.INSTALL}")
def test_no_client_and_no_removal_puts_two_servers_on_one_directory(tmp_path_factory):
    """The host path has a template, which also has to keep the second replica with its data."""
    directory, image = tmp_path_factory.mktemp("two"), "localhost/postgres:15"
    srv, disks, archive = directory / "srv", directory / "disks", postgres.postgres_archive(directory)

    def add(name):
        with engine_start_lock():
            node = cluster.add(name).start()
        node.import_image(image, archive, "ENV PATH=/bin", 'CMD ["sh", "/start"]', "STOPSIGNAL SIGINT")
        (disks / name / "db").mkdir()
        return node

    def query(slot, sql):
        with suppress(CommandFailed):
            psql = (f"{postgres.HOME}/bin/psql", "-h", "/tmp", "-U", "postgres", "-Atc")
            return manager.shoal("exec", f"db.{slot}", *psql, sql)

    def assert_second_waits(*words):
        wait_until(lambda: mentions(manager.shoal("service", "why", "db"), *words), what="the second waits")
        assert len(manager.engine("ps", "-q").split()) == 1
        assert query(1, "table name") == "1"

    with Cluster("two", directory, network="10.97.171", program=node_disk.program(srv, disks)) as cluster:
        manager = add("m1")
        manager.enter_by_api("init", AdvertiseAddr=manager.address)
        mount = f"--mount=type=bind,source={srv}/{{{{.Service.Name}}}},target=/data"
        manager.docker("service", "create", "--detach", "--no-resolve-image", "--name=db", mount, image)
        wait_until(lambda: query(1, "create table name as select 1"), what="the first server answers")
        manager.docker("service", "scale", "--detach", "db=2")
        assert_second_waits("replica 1", "corrupt")

        cluster.join(add("w1"), manager, "worker")
        wait_until(lambda: query(2, "create table name as select 2"), what="the second server answers")
        manager.docker("node", "update", "--availability=drain", "w1")
        assert_second_waits("has its data on w1")
        manager.docker("node", "update", "--availability=active", "w1")
        assert wait_until(lambda: query(2, "table name"), what="the second server is back") == "2"

        cluster.daemons.pop("w1").destroy()
        manager.docker("node", "rm", "--force", "w1")
        assert_second_waits("replica 1", "corrupt")


def test_a_waiting_replica_blocks_no_update_and_no_scale_down_ends_the_service(archive, tmp_path_factory):
    with Cluster("waits", tmp_path_factory.mktemp("waits"), network="10.97.173") as cluster:
        manager = cluster.bring_up(managers=1, workers=1, archive=archive)

        def read_pages():
            """Return the pages of several requests, each with the replica's number and version."""
            fetch = ("curl", "--silent", "--max-time", "2", f"http://{manager.address}:8080/")
            command = manager.host.command(*fetch)
            return {
                subprocess.run(command, capture_output=True, text=True, check=False).stdout for _ in range(8)
            }

        def wait_for_pages(*pages):
            wait_until(lambda: read_pages() == {*pages}, what=f"the port serves {pages}", seconds=120)

        manager.docker("node", "update", "--availability", "pause", "m1")
        manager.docker(
            *("service", "create", "--detach", "--no-resolve-image", "--stop-grace-period", "0s"),
            *("--name", "web", "--publish", "8080:80", "--mount", "source=cache,target=/data"),
            *("--env", "SLOT={{.Task.Slot}}", "--env", "VERSION=1", "shoal-lab", "sh", "-c"),
            "mkdir -p /www; printf $SLOT:$VERSION >/www/index.html; exec httpd -f -h /www",
        )
        wait_for_pages("1:1")
        manager.docker("node", "update", "--availability", "active", "m1")
        manager.docker("node", "update", "--availability", "pause", "w1")
        manager.docker("service", "scale", "--detach", "web=3")
        wait_for_pages("1:1", "2:1", "3:1")
        manager.docker("node", "update", "--availability", "active", "w1")

        cluster.lab.unplug("w1")
        wait_until(lambda: state_of(manager, "w1") == "down", what="the worker is down")
        manager.docker("service", "update", "--detach", "--no-resolve-image", "--env-add", "VERSION=2", "web")
        wait_for_pages("2:2", "3:2")

        manager.docker("service", "scale", "--detach", "web=1")
        wait_for_pages("2:2")
        time.sleep(5)  # it would stop within seconds
        assert read_pages() == {"2:2"}

        cluster.lab.plug("w1")
        wait_for_pages("1:2")
        wait_until(lambda: not manager.running().strip(), what="the surplus replica has stopped")


def test_an_only_replica_does_not_leave_the_files_of_its_host_directory(archive, tmp_path_factory):
    directory = tmp_path_factory.mktemp("notes")
    srv, disks = directory / "srv", directory / "disks"
    with Cluster("notes", directory, network="10.97.174", program=node_disk.program(srv, disks)) as cluster:
        manager = cluster.bring_up(managers=1, workers=1, archive=archive)
        for name in ("m1", "w1"):
            for path in ("notes", "logs"):
                (disks / name / path).mkdir()

        def read(service):
            with suppress(CommandFailed):
                return manager.shoal("exec", service, "ls", "/data").split() or ["nothing"]

        manager.docker("node", "update", "--availability=pause", "m1")
        for name in ("notes", "logs"):
            create = ("service", "create", "--detach", "--no-resolve-image", "--stop-grace-period=0s")
            mount = f"--mount=type=bind,source={srv}/{name},target=/data"
            manager.docker(*create, f"--name={name}", mount, "shoal-lab", "sleep", "100000")
            wait_until(lambda name=name: read(name), what=f"{name} runs")
            manager.shoal("exec", name, "touch", "/data/monday")
        manager.docker("node", "update", "--availability=active", "m1")
        manager.docker("node", "update", "--availability=drain", "w1")

        advice = "service update --force notes"
        wait_until(lambda: advice in manager.shoal("service", "why", "notes"), what="the replica waits")
        assert read("notes") is None
        assert wait_until(lambda: read("logs") == ["nothing"], what="the log writer has moved")
        assert mentions(manager.shoal("service", "why", "logs"), "has files on w1")
        manager.docker("node", "update", "--availability=active", "w1")
        assert wait_until(lambda: read("notes"), what="the replica is back") == ["monday"]

        manager.docker("node", "update", "--availability=drain", "w1")
        wait_until(lambda: advice in manager.shoal("service", "why", "notes"), what="it waits again")
        (disks / "m1/notes/copied").touch()
        manager.shoal(*advice.split())
        assert read("notes") == ["copied"]
