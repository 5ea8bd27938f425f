"""Without any option, a database's files outlive its containers, and no second server opens them."""

import json
import time
from contextlib import ExitStack, suppress

import pytest

from testkit import postgres
from testkit.assertions import mentions
from testkit.cluster_rig import Cluster
from testkit.commands import CommandFailed
from testkit.engine_choice import skip_without_dockerd
from testkit.kernel_mounts import empty_share
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine, pytest.mark.timeout(900)]
PGDATA = "/var/lib/postgresql/data"
CREATE = ("service", "create", "--detach", "--no-resolve-image", "--stop-grace-period", "0s")
UPDATE = ("service", "update", "--detach", "--no-resolve-image")
IDLE = 'ENTRYPOINT ["sh", "-c", "exec sleep 100000"]'


@pytest.fixture(scope="module")
def manager(archive, tmp_path_factory):
    with Cluster("dbdata", tmp_path_factory.mktemp("dbdata"), network="10.97.233") as cluster:
        manager = cluster.bring_up(managers=1, workers=0, archive=archive)
        for image, *changes in (
            ("redis:8", "WORKDIR /data"),
            ("mariadb:11", "VOLUME /var/lib/mysql"),
            ("postgres:17", f"VOLUME {PGDATA}"),
            ("postgres:18", "VOLUME /var/lib/postgresql"),
        ):
            manager.import_image(f"localhost/{image}", archive, "ENV PATH=/bin", IDLE, *changes)
        yield manager


def wait_task(manager, service, other_than=None):
    def find():
        tasks = manager.tasks(service, "running")
        return next(
            (
                task["ID"]
                for task in tasks
                if task["Status"]["State"] == "running" and task["ID"] != other_than
            ),
            None,
        )

    return wait_until(find, what=f"{service} runs", seconds=60)


def write_file(directory, service, **sections):
    file = directory / "compose.json"
    services = {"db": {"stop_grace_period": "0s", **service}}
    file.write_text(json.dumps({"version": "3.8", "services": services, **sections}))
    return str(file)


@pytest.mark.parametrize(
    ("name", "arguments", "path"),
    [
        ("queue", ("localhost/redis:8", "--appendonly", "yes"), "/data"),
        ("typo", ("--mount", "src=typo,dst=/var/lib/mariadb", "localhost/mariadb:11"), "/var/lib/mysql"),
    ],
    ids=["no VOLUME", "mistyped target"],
)
def test_a_database_keeps_its_files_through_an_update(manager, name, arguments, path):
    manager.docker(*CREATE, "--name", name, *arguments)
    first = wait_task(manager, name)
    manager.shoal("exec", name, "sh", "-c", f"echo rows > {path}/table")
    manager.docker(*UPDATE, "--env-add", "VERSION=2", name)
    wait_task(manager, name, first)
    assert manager.shoal("exec", name, "cat", f"{path}/table").strip() == "rows"


@pytest.mark.parametrize("entry_point", ["stack", pytest.param("project", marks=pytest.mark.soak)])
def test_a_database_keeps_running_while_its_new_image_would_start_empty(manager, tmp_path, entry_point):
    def deploy(tag):
        file = write_file(tmp_path, {"image": f"localhost/postgres:{tag}"})
        if entry_point == "stack":
            manager.docker("stack", "deploy", "--resolve-image=never", "-c", file, entry_point)
            return
        up = ("up", "--wait", "--yes", "-p", entry_point, "-f", file)
        if tag == 17:
            manager.shoal(*up)
            return
        with pytest.raises(CommandFailed, match="would start empty"):
            manager.shoal(*up, "--wait-timeout", "10")

    def wait_held():
        wait_until(lambda: advice in manager.shoal("service", "why", name), what="the new task waits")

    def read():
        return manager.shoal("exec", name, "cat", f"{PGDATA}/table").strip()

    skip_without_dockerd()
    name = f"{entry_point}_db"
    advice = f"service update --label-add io.shoal.sticky=false {name}"
    deploy(17)
    first = wait_task(manager, name)
    manager.shoal("exec", name, "sh", "-c", f"echo rows > {PGDATA}/table")
    container = manager.running().split()
    deploy(18)
    wait_held()
    assert manager.running().split() == container
    old = manager.get(f"/tasks/{first}")["Status"]["ContainerStatus"]["ContainerID"]
    assert manager.engine("exec", old, "cat", f"{PGDATA}/table").strip() == "rows"

    deploy(17)
    wait_until(lambda: advice not in manager.shoal("service", "why", name), what="the wait ends")
    first = wait_task(manager, name)
    assert read() == "rows"

    deploy(18)
    wait_held()
    manager.shoal(*advice.split(), "--detach")
    wait_task(manager, name, first)
    assert manager.shoal("exec", name, "ls", "/var/lib/postgresql").strip() == ""
    assert f"{name}.1_var-lib-postgresql-data" in manager.engine("volume", "ls", "-q").split()


@pytest.mark.soak
@pytest.mark.skipif(not postgres.is_installed(), reason=f"needs PostgreSQL: {postgres.INSTALL}")
def test_postgresql_in_an_own_image_gets_no_second_server(manager, tmp_path):
    def query(sql):
        with suppress(CommandFailed):
            psql = (f"{postgres.HOME}/bin/psql", "-h", "/tmp", "-U", "postgres", "-Atc")
            return manager.shoal("exec", "prod_db.1", *psql, sql).strip()
        return ""

    image, archive = "localhost/shop-db:1", postgres.postgres_archive(tmp_path)
    start = f'ENTRYPOINT ["sh", "-c", "rm -rf /data; ln -s {PGDATA} /data; exec sh /start"]'
    manager.import_image(image, archive, "ENV PATH=/bin", start, "STOPSIGNAL SIGINT")
    service = {"image": image, "command": ["-c", "cron.log_run=off"], "volumes": [f"data:{PGDATA}"]}
    file = write_file(tmp_path, service, volumes={"data": {"name": "prod_pgdata"}})
    manager.docker("stack", "deploy", "--resolve-image=never", "-c", file, "prod")
    wait_until(lambda: query("create table done as select generate_series(1, 100)"), what="rows", seconds=180)
    containers = manager.running()

    for deploy in (
        lambda: manager.docker("stack", "deploy", "--resolve-image=never", "-c", file, "staging"),
        lambda: manager.shoal("stack", "deploy", "--yes", "--resolve-image=never", "-c", file, "staging"),
        lambda: manager.shoal("up", "--detach", "--yes", "-p", "preview", "-f", file),
    ):
        with pytest.raises(CommandFailed) as error:
            deploy()
        assert mentions(str(error.value), "prod_pgdata", "second server"), error.value
    manager.docker("service", "scale", "--detach", "prod_db=2")
    wait_until(lambda: "{{.Task.Slot}}" in manager.shoal("service", "why", "prod_db"), what="replica 2 waits")
    assert manager.running() == containers
    assert query("select count(*) from done") == "100"


@pytest.mark.soak
def test_replicas_get_separate_nodes_only_on_a_filesystem_that_is_known_to_be_local(
    archive, tmp_path_factory
):
    directory = tmp_path_factory.mktemp("dbfs")
    (directory / "local").mkdir()
    with ExitStack() as stack:
        for name in ("ceph-fuse", "juicefs"):
            stack.enter_context(empty_share(directory / name, f"fuse.{name}"))
        cluster = stack.enter_context(Cluster("dbfs", directory, network="10.97.234"))
        manager = cluster.bring_up(managers=1, workers=1, archive=archive)
        for name in ("ceph-fuse", "juicefs", "local"):
            mount = f"type=bind,source={directory / name},target={PGDATA}"
            manager.docker(
                *CREATE, "--name", name, "--replicas", "2", "--mount", mount, "shoal-lab", "httpd", "-f"
            )
        assert len({task["NodeID"] for task in manager.wait_running("local", 2)}) == 2
        for name in ("ceph-fuse", "juicefs"):
            manager.wait_running(name, 1)
        time.sleep(5)  # a second replica would start within seconds
        assert sum(len(daemon.running().splitlines()) for daemon in cluster.daemons.values()) == 4
