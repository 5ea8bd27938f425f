"""Which of its image's volumes a database keeps, and which of them pin it."""

import pytest
from msgspec.structs import replace

from manager.data.volumes import get_pinned_volumes
from manager.diagnostics.checks.storage.image_volumes import check_image_volumes
from manager.dispatcher.assign import build_assigned_task
from shoal_common.api.changes import Put, TaskChange
from shoal_common.api.objects import Stack
from shoal_common.api.reports import ContainerStatus
from shoal_common.api.specs import STACK_LABEL, StackSpec
from shoal_common.api.states import Availability
from shoal_common.api.storage.volumes import STICKY_LABEL
from tests.unit.manager.volumes.test_default_pins import PinWorld
from tests.unit.manager.volumes.test_single_databases import SHARED, TARGET, nodes_of, postgres, volume

APPEND_ONLY = ("redis-server", "--appendonly", "yes")


def start(spec, *targets, is_project=False):
    """Run the service, and report a volume for each of its image's `targets`, as its node would."""
    world = PinWorld(nodes=2)
    world.do(Put(object=Stack(id="shop", spec=StackSpec(name="shop", is_project=is_project))))
    task = world.deploy(replace(spec, labels={**spec.labels, STACK_LABEL: "shop"}))
    volumes = {target: f"db.1{target.replace('/', '-')}" for target in targets}
    status = replace(task.status, anonymous_volumes=volumes, container=ContainerStatus(container_id="c1"))
    world.do(TaskChange(id=task.id, status=status))
    world.wait(2)
    return world, world.now.tasks[task.id]


def assign(world, task):
    return build_assigned_task(world.now, task, previous=None, version=world.now.version)


@pytest.mark.parametrize(
    ("spec", "path"),
    [
        (postgres(image="redis:8", command=APPEND_ONLY), "/data"),
        (
            postgres(image="valkey/valkey", command=("valkey-server", "--appendonly", "yes", "--dir", "/v")),
            "/v",
        ),
        (postgres(image="docker.io/bitnami/mariadb:12"), "/bitnami/mariadb"),
        (postgres(image="timescale/timescaledb-ha:pg17"), "/home/postgres/pgdata"),
        (postgres(image="redis:8"), ""),
        (postgres(image="redis:8", command=APPEND_ONLY, labels={STICKY_LABEL: "false"}), ""),
        (postgres(replace(SHARED["nfs"], target="/bitnami/mariadb"), image="mirror/mariadb"), ""),
    ],
)
@pytest.mark.parametrize("is_project", [False, True])
def test_a_node_learns_where_a_database_needs_a_volume(spec, path, is_project):
    assert assign(*start(spec, is_project=is_project)).data_path == path


def test_a_cache_keeps_the_volume_that_an_earlier_image_declared():
    assert assign(*start(postgres(image="redis:8"), "/data", is_project=True)).data_path == "/data"


@pytest.mark.parametrize(("targets", "codes"), [((), ["database_without_volume"]), (("/etcd",), [])])
def test_status_notes_a_database_that_has_no_volume(targets, codes):
    world, _ = start(postgres(image="etcd"), *targets)
    assert [
        problem.code for problem in check_image_volumes(world.now, [*world.now.services.values()])
    ] == codes


@pytest.mark.parametrize(
    ("spec", "targets", "guarded"),
    [
        (postgres(), [TARGET], (TARGET,)),
        (postgres(image="shop:1", name="store"), [TARGET, "/cache"], (TARGET,)),
        (postgres(image="mongo"), ["/data/db", "/data/configdb"], ("/data/db",)),
        (postgres(replace(volume(), target="/data/db"), image="mongo"), ["/data/configdb"], ()),
        (postgres(labels={STICKY_LABEL: "false"}), [TARGET], ()),
    ],
)
def test_only_volumes_that_may_hold_a_database_are_guarded(spec, targets, guarded):
    assert assign(*start(spec, *targets, is_project=True)).guarded_targets == guarded


NFS_AT_DATA_DB = replace(SHARED["nfs"], target="/data/db")


@pytest.mark.parametrize(
    ("spec", "target", "moves"),
    [
        (postgres(NFS_AT_DATA_DB, image="mongo:8"), "/data/configdb", True),
        (postgres(NFS_AT_DATA_DB, image="shop-db:1"), "/data/configdb", True),
        (postgres(replace(SHARED["nfs"], target="/bitnami/postgresql")), "/docker-entrypoint-initdb.d", True),
        (
            postgres(NFS_AT_DATA_DB, image="mongo:8", command=("mongod", "--configsvr")),
            "/data/configdb",
            False,
        ),
        (postgres(NFS_AT_DATA_DB, image="shop:1"), "/uploads", False),
        (
            postgres(replace(SHARED["nfs"], target="/var/lib/mariadb"), image="mariadb"),
            "/var/lib/mysql",
            False,
        ),
    ],
    ids=["MongoDB", "own image", "init scripts", "config server", "application", "mistyped target"],
)
def test_a_database_on_shared_storage_is_pinned_only_by_a_volume_that_may_hold_data(spec, target, moves):
    world, first = start(spec, target, is_project=True)
    assert bool(get_pinned_volumes(world.now, first)) != moves
    world.change_node(first.node_id, availability=Availability.DRAIN)
    world.wait(10)
    assert len({*nodes_of(world.alive())} - {first.node_id}) == moves
