"""A service's only replica, and each replica of a database, stays with its local volume without a label."""

import pytest
from msgspec.structs import replace

from manager.controlapi.control import admit
from manager.data.volumes import VolumeUsers
from manager.scheduler.plan import ASSIGNED
from manager.volumes.cluster_backups.coverage import find_uncovered_data
from shoal_common.api.changes import Put, TaskChange
from shoal_common.api.cluster_spec import STICKY_VOLUMES_LABEL
from shoal_common.api.commands import CreateService, RemoveNode, SetVolumePrimary, UpdateService
from shoal_common.api.errors import FailedPrecondition
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.specs import (
    EndpointSpec,
    NetworkAttachmentConfig,
    Placement,
    PortConfig,
    ReplicatedJobMode,
    Reservations,
    Resources,
    ServiceMode,
    UpdateConfig,
)
from shoal_common.api.states import Availability, NodeState, TaskState
from shoal_common.api.storage.databases import list_database_mounts
from shoal_common.api.storage.volumes import STICKY_LABEL, VolumeMove
from testkit.assertions import mentions, raises_code
from tests.remedies.admission import of_service, status
from tests.unit.manager.volumes.test_single_databases import (
    LOCAL,
    SHARED,
    TARGET,
    DatabaseWorld,
    bind,
    each_shared,
    nodes_of,
    postgres,
    volume,
)

START_FIRST = UpdateConfig(parallelism=1, order="start-first")
FILES = replace(volume(), target="/files")
REPLICA_DATA = {
    "named": volume(),
    "numbered": replace(volume(), source="data-{{.Task.Slot}}"),
    "host path": bind("/srv/db"),
    "numbered host path": bind("/srv/db{{.Task.Slot}}"),
    "named after the service": replace(volume(), source="{{.Service.Name}}-data"),
    "host path of the service": bind("/srv/{{.Service.Name}}"),
}
each_replica_data = pytest.mark.parametrize("mount", REPLICA_DATA.values(), ids=REPLICA_DATA)


def app(mount=FILES, image="grafana:1", name="app", **fields):
    return postgres(mount, image=image, name=name, **fields)


def on(*constraints):
    return Placement(constraints=constraints)


class PinWorld(DatabaseWorld):
    """Counts the starts beside a running task of the same replica."""

    overlaps = 0

    def start(self, task):
        replica = (task.service_id, task.slot)
        self.overlaps += any((other.service_id, other.slot) == replica for other in self.alive())

    def change(self, spec, service_id="s1", **fields):
        """Update the service through admission, and return the warnings."""
        admission = admit(self.now, self.build_update(spec, service_id, **fields))
        self.do(*admission.changes)
        self.wait(20)
        return " ".join(admission.warnings)

    def build_update(self, spec, service_id="s1", **fields):
        version = self.now.services[service_id].version
        return UpdateService(
            request_id=f"r{self.now.version}", id=service_id, version=version, spec=spec, **fields
        )

    def explain(self, service_id="s1"):
        return repr(of_service(self.now, self.now.services[service_id]))


@pytest.fixture
def world():
    return PinWorld(nodes=5)


# -- an only replica -----------------------------------------------------------------------------------------
def test_an_only_replica_waits_for_its_node(world):
    first = world.deploy(app())
    world.lose(first)
    assert world.alive() == [first]
    assert "volume forget data" in world.explain()
    world.change_node(first.node_id, state=NodeState.READY)
    world.place()  # the scheduler may see the node before the orchestrator does
    world.work()
    world.wait(10)
    assert (nodes_of(world.alive()), world.overlaps) == ([first.node_id], 0)

    world.change_node(first.node_id, availability=Availability.DRAIN)
    world.wait(10)
    assert world.alive() == []
    assert f"node update --availability active {first.node_id}" in world.explain()
    remedies = [problem.remediation for problem in status(world.now, at=world.at.wall).problems]
    assert "shoal service why app" in [remedy.command for remedy in remedies if remedy]


@pytest.mark.parametrize(
    "spec",
    [
        app(image="traefik:v3"),
        app(image="lucaslorentz/caddy-docker-proxy"),
        app(replace(volume(labels={STICKY_LABEL: "false"}), target="/files")),
        app(labels={STICKY_LABEL: "false"}),
        app(replace(FILES, read_only=True)),
        app(replace(FILES, source="cache-{{.Task.ID}}")),
        app(replace(bind("/srv/files"), target="/files")),
        app(replicas=2),
    ],
    ids=["traefik", "caddy", "label", "service label", "reader", "per task", "host path", "two replicas"],
)
def test_other_services_fail_over(world, spec):
    first = world.deploy(spec)
    world.lose(first)
    assert world.running()[0].node_id != first.node_id
    assert not world.now.volumes


def test_a_job_pins_nothing_but_finds_pinned_data(world):
    job = app(
        name="job", mode=ServiceMode(replicated_job=ReplicatedJobMode(max_concurrent=1, total_completions=1))
    )
    world.ask(CreateService(id="j1", spec=job))
    world.wait(2)
    assert (len(world.running("j1")), len(world.now.volumes)) == (1, 0)
    world.remove("j1")
    first = world.deploy(app(placement=on("node.id==n3")))
    world.ask(CreateService(id="j2", spec=job))
    world.wait(2)
    assert nodes_of(world.running("j2")) == [first.node_id]


def test_scaling_spreads_further_replicas_and_keeps_the_first(world):
    one_each = Placement(max_replicas=1)
    first = world.deploy(app(placement=one_each))
    assert "each node has its own copy" in world.change(app(placement=one_each, replicas=4))
    assert len({*nodes_of(world.running())}) == 4
    second = world.running()[1]
    world.lose(second)
    assert world.running()[1].node_id != second.node_id
    world.lose(first)
    world.change(app(placement=one_each))
    world.change_node(first.node_id, state=NodeState.READY)
    world.wait(10)
    assert world.running() == [first]


def test_a_survivor_in_another_slot_keeps_its_data_through_a_stop(world):
    world.change_node(world.deploy(app(replicas=3)).node_id, state=NodeState.DOWN)
    world.scale(1)
    world.wait(10)
    (kept,) = world.running()
    assert kept.slot > 1
    for replicas in (0, 1):
        world.scale(replicas)
        world.wait(10)
    assert nodes_of(world.running()) == [kept.node_id]


# -- services that share a name ------------------------------------------------------------------------------
@pytest.mark.parametrize(
    ("spec", "follows"),
    [
        (app(image="nginx", name="other"), True),
        (app(replace(FILES, read_only=True), name="other", image="nginx"), True),
        (app(name="other"), False),
        (app(image="caddy", name="other"), False),
        (app(image="nginx", name="other", replicas=3), False),
        (app(image="nginx", name="other", placement=on("node.id==n4")), False),
    ],
    ids=["writer", "reader", "same image", "proxy", "replicas", "constrained"],
)
def test_a_second_service_finds_the_data_or_is_told_that_it_gets_its_own_copy(world, spec, follows):
    first = world.deploy(app())
    warnings = " ".join(admit(world.now, CreateService(id="s2", spec=spec)).warnings)
    assert ("its own copy" in warnings) != follows
    assert (world.deploy(spec, "s2").node_id == first.node_id) == follows


def test_services_on_different_nodes_each_return_to_their_own_copy(world):
    specs = {f"s{number}": app(name=f"minio{number}", image="minio") for number in (1, 2, 3)}
    for service_id, spec in specs.items():
        world.create(spec, service_id)
    world.wait(5)
    before = {service_id: nodes_of(world.running(service_id)) for service_id in specs}
    assert len({*map(tuple, before.values())}) == 3
    assert not find_uncovered_data(world.now)
    with raises_code(FailedPrecondition, "volume_node_excluded"):
        world.change(app(name="minio2", image="minio", placement=on("node.id==n5")), "s2")

    for service_id in specs:
        world.remove(service_id)
    world.wait(5)
    for service_id, spec in reversed(specs.items()):
        assert [world.deploy(spec, f"new-{service_id}").node_id] == before[service_id]


def test_services_that_share_a_copy_return_to_it_in_any_order():
    world = PinWorld(nodes=1)
    specs = {"s1": app(), "s2": app(name="cron")}
    for service_id, spec in specs.items():
        world.deploy(spec, service_id)
    world.add_node("n2")
    for service_id in specs:
        world.remove(service_id)
    world.wait(5)
    assert [world.deploy(spec, f"new-{key}").node_id for key, spec in reversed(specs.items())] == ["n1", "n1"]


def test_renamed_servers_do_not_all_take_one_directory(world):
    world.deploy(postgres(volume()))
    world.remove()
    world.wait(5)
    for number in (2, 3, 4):
        world.create(postgres(volume(), name=f"db{number}"), f"s{number}")
    world.wait(5)
    assert len({*nodes_of(world.alive())}) == 3
    assert nodes_of(world.running("s2")) == [world.home()]


def test_a_move_includes_further_replicas_that_write_to_the_same_directory():
    world = PinWorld(nodes=1)
    world.deploy(app())
    world.change(app(replicas=2))
    world.add_node("n2")
    record = world.volume()
    world.do(Put(object=replace(record, move=VolumeMove(id="m1", target="n2")), base=record.version))
    assert {task.slot for task in VolumeUsers(world.now).find_tasks("data")} == {1, 2}


# -- start-first and canaries --------------------------------------------------------------------------------
HALF_AND_MORE = Resources(reservations=Reservations(memory_bytes=5 << 30))
HOST_PORT = EndpointSpec(
    ports=(PortConfig(protocol="tcp", target_port=80, published_port=80, publish_mode="host"),)
)
ROOM = {
    "fits": ({"resources": Resources(reservations=Reservations(memory_bytes=3 << 30))}, True),
    "memory": ({"resources": HALF_AND_MORE}, False),
    "host port": ({"endpoint_spec": HOST_PORT}, False),
    "host network": ({"networks": (NetworkAttachmentConfig(target="host"),)}, False),
    "one per node": ({"placement": Placement(max_replicas=1)}, False),
}


@pytest.mark.parametrize(("fields", "fits"), ROOM.values(), ids=ROOM)
@pytest.mark.parametrize("is_canary", [False, True], ids=["start-first", "canary"])
@pytest.mark.parametrize("has_primary_copy", [True, False], ids=["primary copy", "own copy"])
def test_both_tasks_run_on_the_data_if_they_fit(world, fields, fits, is_canary, has_primary_copy):
    if not has_primary_copy:
        world.deploy(app(name="other"), "s2")
    fields = fields if is_canary else {**fields, "update_config": START_FIRST}
    extensions = Extensions(update_canary="1" if is_canary else "")
    first = world.deploy(app(**fields), extensions=extensions)
    warnings = world.change(app(image="grafana:2", **fields), extensions=extensions)
    assert world.images() == ["grafana:1"] * (is_canary and fits) + ["grafana:2"]
    assert {*nodes_of(world.running())} == {first.node_id}
    assert (world.overlaps, "has no effect" in warnings) == (fits, not fits)


def test_a_label_still_stops_the_old_task_first(world):
    labeled = replace(volume(labels={STICKY_LABEL: "true"}), target="/files")
    world.deploy(app(update_config=START_FIRST))
    world.change(app(labeled, image="grafana:2", update_config=START_FIRST))
    assert (world.images(), world.overlaps) == (["grafana:2"], 0)


# -- a database with several replicas ------------------------------------------------------------------------
@each_replica_data
def test_each_replica_of_a_database_stays_with_its_data(world, mount):
    world.deploy(postgres(mount, replicas=3, update_config=START_FIRST, placement=on("node.id!=n1")))
    nodes = nodes_of(world.running())
    assert len({*nodes}) == 3
    world.change(postgres(mount, replicas=3, update_config=START_FIRST, image="postgres:15.1"))
    assert (nodes_of(world.running()), world.images()) == (nodes, ["postgres:15.1"] * 3)

    for task in world.running():
        world.lose(task)
        assert len(world.alive()) == 3
        assert any(command in world.explain() for command in ("volume forget", "node rm --force"))
        world.change_node(task.node_id, state=NodeState.READY, availability=Availability.DRAIN)
        world.wait(10)
        assert len(world.alive()) == 2
        assert f"node update --availability active {task.node_id}" in world.explain()
        world.change_node(task.node_id, availability=Availability.ACTIVE)
        world.wait(10)

    world.remove()
    world.wait(5)
    world.deploy(postgres(mount, replicas=3), "s2")
    assert (nodes_of(world.running("s2")), world.overlaps) == (nodes, 0)
    world.scale(1, "s2")
    world.wait(10)
    assert nodes_of(world.running("s2")) == nodes[:1]


def test_a_database_stays_with_a_host_path_that_is_named_after_its_node(world):
    first = world.deploy(postgres(bind("/srv/{{.Node.Hostname}}")))
    world.change_node(first.node_id, availability=Availability.DRAIN)
    world.wait(10)
    assert world.alive() == []
    assert f"node update --availability active {first.node_id}" in world.explain()


def test_removing_its_node_frees_a_replica(world):
    world.deploy(postgres(volume(), replicas=3))
    last = world.running()[-1]
    world.lose(last)
    world.ask(RemoveNode(id=last.node_id, force=True))
    world.wait(10)
    assert len({*nodes_of(world.running())} - {last.node_id}) == 3


ONE_DIRECTORY = {
    **LOCAL,
    "sticky": volume(labels={STICKY_LABEL: "true"}),
    "named after the node": bind("/srv/{{.Node.Hostname}}"),
}


@pytest.mark.parametrize("mount", ONE_DIRECTORY.values(), ids=ONE_DIRECTORY)
@pytest.mark.parametrize("replicas", [1, 2], ids=["scaled", "created"])
def test_a_second_server_waits_instead_of_opening_the_same_directory(mount, replicas):
    world = PinWorld(nodes=1)
    first = world.deploy(postgres(mount, replicas=replicas))
    world.change(postgres(mount, replicas=2))
    assert (world.alive(), first.slot) == ([first], 1)
    source = mount.source.replace("{{.Service.Name}}", "db")
    assert mentions(max(task.status.err for task in world.wanted()), "replica 1", source)
    explained = of_service(world.now, world.now.services[first.service_id]).tasks
    assert not [reason for task in explained for reason in task.reasons if "volume move" in reason]
    world.change(postgres(mount, replicas=2, image="postgres:15.1"))
    assert ([task.slot for task in world.alive()], world.images()) == ([1], ["postgres:15.1"])
    world.add_node("n2")
    world.wait(10)
    assert nodes_of(world.running()) == ["n1", "n2"][: 1 if mount.labels else 2]


@pytest.mark.parametrize("kind", ["nfs", "plugin", "host path"])
def test_a_second_server_on_shared_storage_waits_although_nodes_are_free(world, kind):
    first = world.deploy(postgres(mount := SHARED[kind]))
    if mount.type == "bind":
        world.do(TaskChange(id=first.id, status=replace(first.status, shares={mount.source: "/nfs"})))
    world.change(postgres(mount, replicas=2))
    assert [task.id for task in world.alive()] == [first.id]


@pytest.mark.parametrize("is_running", [True, False], ids=["running", "waiting"])
def test_a_replica_without_its_node_does_not_take_the_directory_of_another(is_running):
    world = PinWorld(nodes=2)
    world.deploy(postgres(volume(), replicas=2))
    first, second = world.running()
    if not is_running:
        world.change_node(second.node_id, availability=Availability.DRAIN)
    world.lose(first)
    world.ask(RemoveNode(id=first.node_id, force=True))
    world.ask(SetVolumePrimary(request_id="forget", name="data", node_id=""))
    world.wait(10)
    world.change_node(second.node_id, availability=Availability.ACTIVE)
    world.wait(10)
    assert [(task.slot, task.node_id) for task in world.alive()] == [(2, second.node_id)]
    world.add_node("n3")
    world.wait(10)
    assert nodes_of(world.running()) == ["n3", second.node_id]


def test_servers_that_already_share_a_directory_keep_running_and_one_returns_after_a_drain():
    world = PinWorld(nodes=1)
    world.deploy(postgres(volume(), replicas=2))
    (second,) = (task for task in world.wanted() if not task.node_id)
    world.do(TaskChange(id=second.id, node_id="n1", status=ASSIGNED))  # as the previous release did
    world.wait(10)
    assert len(world.alive()) == 2
    for availability in (Availability.DRAIN, Availability.ACTIVE):
        world.change_node("n1", availability=availability)
        world.wait(10)
    assert [task.slot for task in world.alive()] == [1]


def with_env(spec, *env):
    container = replace(spec.task_template.container, env=env)
    return replace(spec, task_template=replace(spec.task_template, container_spec=container))


CACHE = replace(volume(), target="/data")
ON_ONE_NODE = {
    "rabbitmq": (postgres(replace(volume(), target="/var/lib/rabbitmq"), image="rabbitmq:4"), 2),
    "cache": (postgres(CACHE, image="redis"), 2),
    "append-only": (postgres(CACHE, image="redis", command=("redis-server", "--appendonly", "yes")), 1),
    "client of a socket": (
        postgres(replace(volume(), target="/var/lib/mysql", read_only=True), image="php"),
        2,
    ),
    "own image": (postgres(volume(), image="pgautoupgrade/pgautoupgrade:15"), 1),
    "own image with options": (postgres(volume(), image="shop-db", command=("-c", "cron.log_run=off")), 1),
    "percona": (postgres(replace(volume(), target="/var/lib/mysql"), image="percona/percona-server"), 1),
    "variable": (postgres(volume(), command=("sh", "-c", "exec postgres -c max_connections=$MAX")), 1),
    "template": (with_env(postgres(volume()), "SERVER_ID={{.Task.Slot}}"), 1),
    "numbered": (postgres(REPLICA_DATA["numbered"]), 2),
    "volume per task": (postgres(replace(volume(), source="data-{{.Task.ID}}")), 2),
    "subdirectory": (with_env(postgres(volume()), f"PGDATA={TARGET}/{{{{.Task.Slot}}}}"), 2),
    "script": (postgres(volume(), command=("sh", "-c", f"exec postgres -D {TARGET}/$HOSTNAME")), 2),
    "label of the volume": (postgres(volume(labels={STICKY_LABEL: "false"})), 2),
    "label of the service": (postgres(volume(), labels={STICKY_LABEL: "false"}), 1),
}


@pytest.mark.parametrize(("spec", "running"), ON_ONE_NODE.values(), ids=ON_ONE_NODE)
def test_only_servers_that_write_the_same_files_are_kept_apart(spec, running):
    world = PinWorld(nodes=1)
    world.deploy(spec)
    world.scale(2)
    world.wait(10)
    assert len(world.alive()) == running


def test_no_setting_gathers_the_replicas_on_one_directory(world):
    world.deploy(postgres(volume(), replicas=3))
    nodes = nodes_of(world.running())
    with raises_code(FailedPrecondition, "volume_on_multiple_nodes"):
        world.change(postgres(volume(labels={STICKY_LABEL: "true"}), replicas=3))
    cluster = world.now.cluster
    spec = replace(cluster.spec, labels={**cluster.spec.labels, STICKY_VOLUMES_LABEL: "true"})
    world.do(Put(object=replace(cluster, spec=spec), base=cluster.version))
    world.change(postgres(volume(), replicas=3, image="postgres:15.1"))
    assert (nodes_of(world.running()), world.images()) == (nodes, ["postgres:15.1"] * 3)


@each_shared
def test_each_replica_has_one_writer_on_shared_storage(world, mount):
    if mount.driver is not None and (device := mount.driver.options.get("device")):
        mount = volume("local", **{**mount.driver.options, "device": device + "-{{.Task.Slot}}"})
    mount = replace(mount, source=mount.source + "-{{.Task.Slot}}")
    world.deploy(postgres(mount, replicas=3, update_config=START_FIRST))
    first, second, _ = world.running()
    world.lose(second)
    world.change(postgres(mount, replicas=3, update_config=START_FIRST, image="postgres:15.1"))
    assert f"node rm --force {second.node_id}" in world.explain()
    world.change_node(first.node_id, availability=Availability.DRAIN)
    world.wait(10)
    assert world.running()[0].slot == 1
    assert world.running()[0].node_id != first.node_id
    assert world.overlaps == 0
    world.ask(RemoveNode(id=second.node_id, force=True))
    world.wait(30)
    assert [task.state for task in world.wanted()] == [TaskState.RUNNING] * 3


@pytest.mark.parametrize(
    ("image", "target", "is_server"),
    [
        ("bitnami/postgresql", "/bitnami", True),
        ("bitnami/wordpress", "/bitnami", False),
        ("example/postgres-pg_cron", "/var/lib/postgresql/data", True),
        ("example/postgres-pgbackrest", "/var/lib/postgresql/data", True),
        ("example/pgbackrest", "/var/lib/postgresql/data", False),
        ("example/mysql-cron-backup", "/var/lib/mysql", False),
    ],
)
def test_servers_are_told_from_their_tools(image, target, is_server):
    assert bool(list_database_mounts(postgres(replace(volume(), target=target), image=image))) == is_server
