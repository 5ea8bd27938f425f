"""Without any option, a database keeps its rows and unrepeatable work runs once, whichever client created them."""

import json
import subprocess
import time
from contextlib import ExitStack, suppress
from itertools import count, product

import pytest

from integration.faults.rig import state_of
from testkit import node_disk, postgres
from testkit.cluster_rig import Cluster
from testkit.engine_choice import skip_without_dockerd
from testkit.engines.managed_plugin import build_plugin, created_plugin
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine, pytest.mark.timeout(1500)]
IMAGE, PLUGIN = "localhost/postgres:15", "disk"
ENTRY_POINTS = ("service", "stack", "up")
LOCAL_KINDS = ("named", "bound", "path", "image")


@pytest.fixture
def alone(archive, tmp_path_factory):
    """A cluster of its own, because a pin outlives its service."""
    with Cluster("pins", tmp_path_factory.mktemp("pins"), network="10.97.154") as cluster:
        yield cluster.bring_up(managers=1, workers=0, archive=archive)


def test_a_database_is_pinned_to_its_host_path_unless_the_service_declines(alone, tmp_path):
    manager = alone

    def create(name, *flags):
        (path := tmp_path / name).mkdir()
        manager.docker(
            *("service", "create", "--detach", "--no-resolve-image", "--stop-grace-period", "0s", *flags),
            *("--name", name, "--mount", f"type=bind,source={path},target=/var/lib/mysql"),
            *("shoal-lab", "httpd", "-f"),
        )
        return str(path), manager.wait_running(name, 1)[0]["NodeID"]

    def list_pins():
        return {volume["Name"]: volume.get("Home") for volume in manager.get("/shoal/volumes")}

    declined, _ = create("scratch", "--label", "io.shoal.sticky=false")
    path, node = create("ledger")
    assert node in json.dumps(wait_until(lambda: list_pins().get(path), what="the path is pinned"))
    assert declined not in list_pins()


class Site:
    """A manager and a worker. Services start on the worker, and each node has its own `self.local`."""

    def __init__(self, cluster, directory):
        self.cluster, self.directory, self.local = cluster, directory, directory / "srv"
        self.manager, self.worker = cluster.daemons.values()
        self.ports = {}
        self._next_port = count(5500)

    def set_availability(self, node, availability):
        self.manager.shoal("node", "update", "--availability", availability, "--move-volumes=false", node)

    def cut_off(self):
        self.set_availability("m1", "active")
        self.cluster.lab.unplug("w1")
        wait_until(lambda: state_of(self.manager, "w1") == "down", what="the worker is down")

    def reconnect(self):
        self.cluster.lab.plug("w1")
        wait_until(lambda: state_of(self.manager, "w1") == "ready", what="the worker is back")

    def deploy_file(self, entry_point, name, service, **sections):
        file = self.directory / f"{name}.json"
        file.write_text(json.dumps({"version": "3.8", "services": {"db": service}, **sections}))
        if entry_point == "up":
            self.manager.shoal("up", "--detach", "--yes", "-p", name, "-f", str(file))
        else:
            self.manager.docker("stack", "deploy", "--resolve-image=never", "-c", str(file), name)

    def deploy_database(self, entry_point, kind, *flags):
        name, port = f"{entry_point}-{kind}", next(self._next_port)
        self.ports[f"{name}_db"] = port
        path = self.directory / name if kind == "shared" else self.local / name
        for directory in (self.directory, *(self.directory / "disks" / node for node in ("m1", "w1"))):
            (directory / name).mkdir()
        options = {"type": "none", "o": "bind", "device": str(path)} if kind in ("bound", "shared") else {}
        driver = PLUGIN if kind == "plugin" else "local"
        if entry_point == "service":
            mount = f"source={name},target=/data,volume-driver={driver}"
            mount += "".join(f",volume-opt={key}={value}" for key, value in options.items())
            mount = f"type=bind,source={path},target=/data" if kind == "path" else mount
            self.manager.docker(
                *("service", "create", "--detach", "--no-resolve-image", "--name", f"{name}_db", *flags),
                *("--publish", f"{port}:5432", *(() if kind == "image" else ("--mount", mount)), IMAGE),
            )
        else:
            mounts = [] if kind == "image" else [f"{path if kind == 'path' else 'data'}:/data"]
            service = {"image": IMAGE, "ports": [f"{port}:5432"], "volumes": mounts}
            self.deploy_file(
                entry_point, name, service, volumes={"data": {"driver": driver, "driver_opts": options}}
            )
        statement = "create table if not exists done as select generate_series(1, 100) n"
        wait_until(lambda: self.query(f"{name}_db", statement), what=f"{name} answers", seconds=180)

    def query(self, service, statement, through=None):
        node = through or self.worker
        target = f"host={node.address} port={self.ports[service]} user=postgres connect_timeout=2"
        with suppress(subprocess.TimeoutExpired):
            command = node.host.command(str(postgres.HOME / "bin" / "psql"), "-Atc", statement, target)
            return subprocess.run(
                command, capture_output=True, text=True, timeout=20, check=False
            ).stdout.strip()
        return ""

    def count_rows(self, service):
        statement = "select count(*) from done"
        return int(
            wait_until(lambda: self.query(service, statement, self.manager), what=service, seconds=180)
        )

    def assert_manager_runs_nothing(self):
        time.sleep(10)  # a replacement would start within seconds
        assert self.manager.running().strip() == ""


@pytest.fixture
def site(tmp_path_factory):
    skip_without_dockerd()
    if not postgres.is_installed():
        pytest.skip(f"needs PostgreSQL: {postgres.INSTALL}")
    directory = tmp_path_factory.mktemp("one")
    program = node_disk.program(directory / "srv", directory / "disks")
    with Cluster("writer", directory, network="10.97.153", program=program) as cluster:
        cluster.bring_up(managers=1, workers=1)
        archive = postgres.postgres_archive(directory)
        for daemon in cluster.daemons.values():
            changes = ("ENV PATH=/bin", 'CMD ["sh", "/start"]', "VOLUME /data")
            daemon.import_image(IMAGE, archive, *changes)
        site = Site(cluster, directory)
        site.set_availability("m1", "pause")
        yield site


@pytest.mark.soak
def test_a_database_keeps_its_rows_through_a_partition_a_drain_and_an_update(site):
    for entry_point, kind in product(ENTRY_POINTS, (*LOCAL_KINDS, "shared")):
        site.deploy_database(entry_point, kind)
    site.cut_off()
    site.assert_manager_runs_nothing()
    for service in site.ports:
        assert site.query(service, "insert into done values (101)") == "INSERT 0 1"
        assert "shoal volume " in site.manager.shoal("service", "why", service)
    site.reconnect()
    assert {service: site.count_rows(service) for service in site.ports} == dict.fromkeys(site.ports, 101)

    site.set_availability("w1", "drain")
    wait_until(lambda: not site.worker.running().strip(), what="the databases stop", seconds=180)
    for service in site.ports:
        site.manager.docker("service", "update", "--detach", "--force", service)
    site.assert_manager_runs_nothing()
    site.set_availability("w1", "active")
    assert {service: site.count_rows(service) for service in site.ports} == dict.fromkeys(site.ports, 101)


@pytest.fixture
def plugin(site):
    """A volume plugin whose storage both nodes reach."""
    (storage := site.directory / "storage").mkdir()
    source = build_plugin(site.directory, storage)
    with ExitStack() as stack:
        for daemon in site.cluster.daemons.values():
            stack.enter_context(created_plugin(daemon.engine_socket, PLUGIN, source))
            daemon.engine("plugin", "enable", PLUGIN)
        yield


@pytest.mark.soak
@pytest.mark.usefixtures("plugin")
@pytest.mark.parametrize("entry_point", ENTRY_POINTS)
def test_a_database_on_shared_storage_waits_until_its_node_is_removed(site, entry_point):
    site.deploy_database(entry_point, "plugin")
    (service,) = site.ports
    site.cut_off()
    site.manager.docker("service", "update", "--detach", "--force", service)
    site.assert_manager_runs_nothing()
    assert site.query(service, "insert into done values (101)") == "INSERT 0 1"
    assert "shoal node rm --force w1" in site.manager.shoal("service", "why", service)
    assert len(site.manager.problems("task_node_down")) == 1

    site.worker.kill()
    site.worker.kill_container(site.worker.running().split()[0])
    site.manager.shoal("node", "rm", "--force", "w1")
    assert site.count_rows(service) == 101


@pytest.mark.soak
@pytest.mark.usefixtures("plugin")
def test_a_database_with_a_lease_fails_over_after_it_has_stopped(site):
    site.deploy_database("service", "plugin", "--label", "io.shoal.on-disconnect=stop")
    (service,) = site.ports
    lost_at = time.monotonic()
    site.cut_off()
    wait_until(lambda: site.manager.running().strip(), what="the replacement starts", seconds=120)
    assert time.monotonic() - lost_at > 30
    assert site.worker.running().strip() == ""
    assert site.count_rows(service) == 100


@pytest.mark.soak
@pytest.mark.usefixtures("plugin")
def test_the_timeline_tells_of_an_outage_of_the_only_manager_and_of_a_failover(site):
    def read(*flags):
        return site.manager.shoal("status", "--since", "1h", *flags)

    (key := site.directory / "key").write_text("x")
    idle = {"image": IMAGE, "secrets": ["key"], "deploy": {"replicas": 0}}
    for _ in range(2):
        site.deploy_file("stack", "idle", idle, secrets={"key": {"file": str(key)}})
    site.deploy_database("service", "plugin", "--label", "io.shoal.on-disconnect=stop")
    (service,) = site.ports
    site.manager.kill()
    killed_at = time.monotonic()
    wait_until(lambda: not site.worker.running().strip(), what="the worker stops the task", seconds=120)
    site.manager.start()
    downtime = time.monotonic() - killed_at
    assert site.count_rows(service) == 100
    site.cut_off()
    wait_until(lambda: "moved to" in read(), what="the failover is listed", seconds=120, every=1)

    text = read()
    story = ("m1 was down", f"{service} was stopped on w1", "w1 was lost", f"{service} moved to m1")
    positions = [text.find(line) for line in story]
    assert -1 not in positions, text
    assert positions == sorted(positions), text
    assert "update idle_" not in text, text
    (outage,) = (item for item in json.loads(read("--format", "json"))["Entries"] if story[0] in item["Text"])
    assert outage["Seconds"] == pytest.approx(downtime, abs=10)


@pytest.mark.soak
def test_work_that_may_not_be_retried_runs_once(site):
    (ledger := site.directory / "ledger").mkdir()

    def script(name):
        return ["sh", "-c", f"echo started >> /ledger/{name}; until [ -e /ledger/end ]; do sleep 1; done"]

    def count_starts():
        return {file.name: len(file.read_text().split()) for file in ledger.iterdir()}

    # In a volume with options, the ledger pins nothing.
    options = {"type": "none", "o": "bind", "device": str(ledger)}
    mounts = [{"type": "tmpfs", "target": "/data"}, "ledger:/ledger"]
    for name, restart in (("explicit", {"restart": "no"}), ("default", {})):
        service = {
            "image": IMAGE,
            "command": script(name),
            "volumes": mounts,
            "stop_grace_period": "0s",
            **restart,
        }
        site.deploy_file("up", name, service, volumes={"ledger": {"driver_opts": options}})
    for name, flags in (
        ("service", ("--restart-condition", "none")),
        ("scheduled", ("--mode", "replicated-job", "--label", "io.shoal.schedule=@yearly")),
    ):
        site.manager.docker(
            *("service", "create", "--detach", "--no-resolve-image", "--name", name, *flags),
            *("--mount", f"type=bind,source={ledger},target=/ledger", IMAGE, *script(name)),
        )
    site.manager.shoal("service", "run", "--detach", "scheduled")
    wait_until(lambda: len(count_starts()) == 4, what="all have started")

    site.cut_off()
    wait_until(lambda: count_starts()["default"] == 2, what="the server without a policy fails over")
    waits = site.manager.problems("task_node_down")
    assert len(waits) == 3
    (ledger / "end").touch()
    site.reconnect()
    wait_until(
        lambda: site.manager.tasks("service", "complete") or not site.manager.tasks("service"), what="it ends"
    )
    time.sleep(10)
    assert count_starts() == {"explicit": 1, "service": 1, "scheduled": 1, "default": 2, "end": 0}
