"""The databases in stack_specs/examples/ lose no acknowledged write in updates, drains and node failures.

Each runs on three managers, so a killed node may also be the swarm's leader. The only worker runs the client and
is the spare node. The run prints the table for docs/guides/highly-available-database.md. Select columns and rows
with `-k`, for example `-k "postgres and killed"`.
"""

import json
import re
import shutil
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path

import pytest

from integration.apps.examples import (
    ETCD,
    EXAMPLES,
    POSTGRES,
    REDIS,
    REDIS_CLI,
    REPLICAS,
    Database,
    before_release,
)
from integration.apps.image_builder import read_tagged_name
from integration.apps.rig import Rig, boot_node, kill_node, start_rig
from integration.apps.writer import WRITER_IMAGE
from testkit.assertions import fails_with
from testkit.cluster_rig import Daemon
from testkit.engine_choice import skip_without_dockerd
from testkit.netlab import Engine
from testkit.registry import REGISTRY, log_in
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine, pytest.mark.timeout(1200)]
SPARE = "w1"

Record = Callable[[str, str, str], None]


@pytest.fixture(scope="module")
def rig() -> Iterator[Rig]:
    directory = Path(tempfile.mkdtemp(prefix="apps-"))
    images = sorted({WRITER_IMAGE, *(image for example in EXAMPLES for image in example.images.values())})
    with start_rig("ha", directory, images, managers=3, workers=1) as running:
        yield running
    shutil.rmtree(directory, ignore_errors=True)


@pytest.fixture(scope="module")
def deployed(
    request: pytest.FixtureRequest, rig: Rig, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Database]:
    skip_without_dockerd()  # `up` builds the images
    database = Database(request.param, rig.cluster, tmp_path_factory.mktemp("example"))
    database.create_secrets()
    set_availability(database, SPARE, "pause")
    try:
        database.up()
        set_availability(database, SPARE, "active")
        database.start_writer(SPARE)
    finally:
        print(database.describe())  # shown after a failure
    yield database
    database.remove()


@pytest.fixture
def database(deployed: Database) -> Iterator[Database]:
    """A healthy database. Afterwards, all nodes are up and active again."""
    deployed.wait_healthy()
    yield deployed
    print(deployed.describe())  # shown if the test failed
    for daemon in deployed.cluster.daemons.values():
        if not daemon.is_up:
            boot_node(deployed.cluster, daemon)
        set_availability(deployed, daemon.name, "active")


def set_availability(database: Database, node: str, availability: str) -> str:
    return database.manager.shoal("node", "update", "--detach", "--availability", availability, node)


def kill_and_wait(database: Database, node: Daemon) -> None:
    kill_node(database.cluster, node)
    wait_until(
        lambda: database.manager.get(f"/nodes/{node.name}")["Status"]["State"] == "down",
        what=f"{node.name} is down",
    )


def list_task_ids(database: Database, service: str = "") -> dict[int, str]:
    return {replica: task["ID"] for replica, task in database.get_tasks(service).items()}


def read_timeline(database: Database) -> int:
    """Return PostgreSQL's timeline, which every promotion increases. Replica 1 may be down."""
    members = json.loads(database.exec(2, "patronictl list -f json"))
    return max(member.get("TL") or 0 for member in members)


@dataclass
class Measurement:
    pause: float = 0
    switchovers: int = 0


@contextmanager
def measure(database: Database, record: Record, event: str) -> Iterator[Measurement]:
    """Record the longest time without writes in the block. The block must leave all replicas running."""
    result, is_postgres = Measurement(), database.example is POSTGRES
    timeline = read_timeline(database) if is_postgres else 0
    start = database.writer.wait_for_write()
    yield result
    database.wait_healthy()
    end = database.writer.wait_for_write()
    result.pause, since = database.writer.find_longest_pause(start, end)
    errors = {text for at, text in database.writer.read_events("error") if start < at < end}
    print(
        f"Longest pause: {result.pause:.2f} s from {datetime.fromtimestamp(since).astimezone()}. Errors: {errors}"
    )
    cell = f"{result.pause:.1f} s"
    if is_postgres:
        result.switchovers = read_timeline(database) - timeline
        cell += f", switchovers: {result.switchovers}"
    record(event, database.example.name, cell)
    database.check_no_write_lost()
    check_roles(database)


def check_roles(database: Database) -> None:
    """Check that the database has exactly its three members, and that Shoal shows the same primary."""
    if database.example is ETCD:
        assert database.exec(1, "etcdctl member list").count(", started,") == 3
        return
    if database.example is REDIS:
        for replica in REPLICAS:

            def count_members(replica: int = replica) -> str:
                return database.exec(replica, f"{REDIS_CLI} -p 26379 info sentinel", "redis_sentinel")

            wait_until(lambda: "slaves=2,sentinels=3" in count_members(), what="Sentinel lists two replicas")

    def list_primaries() -> list[str]:
        rows = database.manager.shoal("service", "ps", "-f", "desired-state=running", database.service)
        return [row.split()[1] for row in rows.splitlines() if "primary" in row.lower().split()]

    wait_until(
        lambda: list_primaries() == [f"{database.service}.{database.find_primary()}"],
        what="service ps shows the database's primary",
    )


def test_the_etcd_example_runs_as_a_stack_from_a_registry(rig: Rig, tmp_path: Path) -> None:
    """Builds on a separate dockerd, so it also runs with SHOAL_TEST_ENGINE=containerd."""
    database, image = Database(ETCD, rig.cluster, tmp_path, name="stack"), f"{REGISTRY}/etcd:1"
    builder = Engine(rig.outside, tmp_path / "builder")
    try:
        builder.start()
        docker = ("docker", "-H", f"unix://{builder.socket}", "--config", str(log_in(tmp_path / "config")))
        base = f"BASE={REGISTRY}/{read_tagged_name('example-etcd')}"
        rig.outside.run(*docker, "build", "--build-arg", base, "--tag", image, str(database.directory))
        rig.outside.run(*docker, "push", image)
    finally:
        builder.destroy()
    file = database.directory / "compose.yaml"
    file.write_text(file.read_text().replace("build: .", f"image: {image}"))
    rig.manager.shoal("stack", "deploy", "--detach=false", "-c", str(file), database.name)
    database.start_writer(SPARE)
    rig.manager.shoal("service", "update", "--force", database.service)
    database.wait_healthy()
    database.writer.wait_for_write()
    database.check_no_write_lost()
    check_roles(database)
    rig.manager.shoal("service", "rm", database.writer.name)
    rig.manager.shoal("stack", "rm", database.name)


@before_release(ETCD, POSTGRES)
def test_rolling_update(database: Database, record: Record) -> None:
    before = {service: set(list_task_ids(database, service).values()) for service in database.services}
    with measure(database, record, "Rolling update") as result:
        database.up(version=2)
    for service, tasks in before.items():
        assert tasks.isdisjoint(list_task_ids(database, service).values())
    if database.example is ETCD:
        assert result.pause < 2
    if database.example is POSTGRES:
        assert result.switchovers == 1


@before_release(ETCD)
def test_all_nodes_are_drained_at_once_and_take_turns(database: Database, record: Record) -> None:
    """An administrator drains all three nodes, and reactivates each one once it is empty."""
    draining = [database.get_node(replica) for replica in REPLICAS]
    assert len(set(draining)) == 3

    def find_empty_node() -> Daemon | None:
        for service in database.services:
            assert len(database.get_tasks(service)) >= 2, f"two replicas of {service} are stopped"
        # The standbys of the other databases are briefly unready while they switch to a new primary.
        if database.example is ETCD:
            assert database.count_ready(database.service) >= 2, "etcd lost its quorum"
        return next((node for node in draining if not node.running().strip()), None)

    with measure(database, record, "All three nodes drained without waiting") as result:
        for node in draining:
            set_availability(database, node.name, "drain")
        while draining:
            node = wait_until(find_empty_node, what="a node is empty", every=0.5)
            database.writer.wait_for_write()
            # With the next node's replica stopped too early, there would be no quorum now.
            assert [other for other in draining if not other.running().strip()] == [node]
            set_availability(database, node.name, "active")
            draining.remove(node)
    if database.example is ETCD:
        assert result.pause < 2


@before_release(REDIS)
def test_an_update_and_a_drain_wait_while_a_node_is_down(database: Database, record: Record) -> None:
    lost, drained = (replica for replica in REPLICAS if replica != database.find_primary())
    lost_node, drained_node = database.get_node(lost), database.get_node(drained)
    before = list_task_ids(database)

    def check_waits(*command: str) -> None:
        """The command names the replica that is down, and the other two keep running."""

        def explains() -> bool:
            return "disruption budget" in database.run_unchecked(*command)

        wait_until(explains, what=f"`{' '.join(command)}` says what waits")
        print(text := database.run_unchecked(*command))
        assert re.search(rf"replica {lost}\b|[.-]{lost}\b", text)
        database.writer.wait_for_write()
        assert all(list_task_ids(database)[replica] == before[replica] for replica in {*REPLICAS} - {lost})

    with measure(database, record, "A standby's node is killed; an update and a drain wait until it returns"):
        kill_and_wait(database, lost_node)
        check_waits("node", "update", "--availability", "drain", "--dry-run", drained_node.name)
        set_availability(database, drained_node.name, "drain")
        check_waits("service", "why", database.service)
        check_waits("status")
        set_availability(database, drained_node.name, "active")
        database.manager.shoal("service", "update", "--detach", "--force", database.service)
        check_waits("service", "why", database.service)
        boot_node(database.cluster, lost_node)
    assert set(before.values()).isdisjoint(list_task_ids(database).values())


@before_release(POSTGRES)
def test_the_node_of_the_primary_is_killed(database: Database, record: Record) -> None:
    primary = database.find_primary()
    node, killed_task, killed_at = database.get_node(primary), list_task_ids(database)[primary], time.time()
    with measure(database, record, "The primary's node is killed"):
        kill_and_wait(database, node)
        database.writer.wait_for_write()
        successor = database.find_primary(ask=primary % 3 + 1)
        assert successor != primary
        boot_node(database.cluster, node)
        # The killed task can still be listed as ready just after its node starts.
        wait_until(
            lambda: list_task_ids(database).get(primary, killed_task) != killed_task,
            what="the killed task is replaced",
        )
    if database.example is POSTGRES:
        log = database.run_unchecked("service", "logs", "--raw", database.get_tasks()[successor]["ID"])
        promoted_at = datetime.fromisoformat(re.findall(r"(.*) INFO: promoted self to leader", log)[-1] + "Z")
        connected_at = next(at for at, _ in database.writer.read_events("connected") if at > killed_at)
        # Patroni logs the promotion at the end of its cycle, so the client can be earlier.
        delay = max(0.0, connected_at - promoted_at.timestamp())
        record("From Patroni's promotion until `db-primary` connects", "postgres", f"{delay:.1f} s")
        assert delay < 2


@before_release(ETCD)
def test_etcd_is_scaled_down_as_in_the_guide(database: Database) -> None:
    if database.example is not ETCD:
        pytest.skip("only etcd counts stopped members")
    manager, service = database.manager, database.service
    manager.shoal("service", "scale", f"{service}=4")
    wait_until(lambda: database.count_ready(service) == 4, what="the new member votes")
    with fails_with("majority", "--yes"):
        manager.shoal("service", "scale", f"{service}=1")
    manager.shoal("service", "scale", f"{service}=3")
    database.exec(1, 'etcdctl member remove $(etcdctl member list | grep " etcd-4," | cut -d, -f1)')
    (volume,) = (volume for volume in manager.get("/shoal/volumes") if volume["Name"] == "etcd_data.4")
    manager.remove_volumes(volume["Name"], node=volume["Home"]["Node"])
    assert len(database.exec(1, "etcdctl member list").splitlines()) == 3
    database.check_no_write_lost()


@before_release(REDIS)
def test_remedy_for_a_missing_volume_recovers_the_replica_from_its_peers(database: Database) -> None:
    manager, node, volume = database.manager, database.get_node(2), f"{database.name}_data.2"
    set_availability(database, SPARE, "pause")
    manager.shoal("node", "update", "--detach=false", "--availability", "drain", node.name)
    node.engine("container", "prune", "--force")
    node.engine("volume", "rm", volume)
    set_availability(database, node.name, "active")
    command = f"service rebuild {database.service} 2"
    wait_until(lambda: command in json.dumps(manager.problems("volume_missing")), what="status has a remedy")
    manager.shoal(*command.split(), "--yes")
    database.wait_healthy()
    assert database.get_node(2) is node
    database.check_no_write_lost()


@before_release(POSTGRES)
def test_rebuild_replaces_a_replica_whose_node_never_returns(database: Database, record: Record) -> None:
    """Loses replica 1, which is the one that would create a new cluster. It is last: it uses up the spare node."""
    node = database.get_node(1)
    lost = {
        service: replica
        for service in database.services
        for replica in REPLICAS
        if database.get_node(replica, service) is node
    }
    address = database.exec(2, f"getent hosts {database.example.service}-1")
    kill_and_wait(database, node)
    with fails_with(node.name, "volume forget"):
        database.manager.shoal("down", "--project-name", database.name, "--volumes", "--yes")
    with measure(database, record, "A lost replica is rebuilt on another node"):
        for service, replica in lost.items():
            database.manager.shoal("service", "rebuild", "--yes", service, str(replica))
    assert {database.get_node(replica, service).name for service, replica in lost.items()} == {SPARE}
    assert database.exec(2, f"getent hosts {database.example.service}-1") == address
