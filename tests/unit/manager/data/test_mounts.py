"""Every row of the table in docs/design/storage.md is what `describe_data` says."""

import re
from pathlib import Path

import pytest
from msgspec.structs import replace

from manager.data.mounts import Reason, describe_service_data
from shoal_common.api.changes import Put
from shoal_common.api.cluster_spec import STICKY_VOLUMES_LABEL
from shoal_common.api.objects import Stack, Volume
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.specs import STACK_LABEL, GlobalMode, ReplicatedJobMode, ServiceMode, StackSpec
from shoal_common.api.storage.volumes import STICKY_LABEL
from tests.unit.manager.volumes.test_default_pins import FILES, PinWorld, app
from tests.unit.manager.volumes.test_single_databases import SHARED, bind, postgres, volume

PAGE = Path(__file__).parents[4] / "docs/design/storage.md"
ROWS = re.findall(r"^\| [^|]+ \| (\w+) \| (\w+) \| `([A-Z_]+)` \|$", PAGE.read_text(), re.MULTILINE)
STICKY = volume(labels={STICKY_LABEL: "true"})
JOB = ServiceMode(replicated_job=ReplicatedJobMode(max_concurrent=1, total_completions=1))


def files(mount):
    return replace(mount, target="/files")


def create_project(world):
    world.do(Put(object=Stack(id="shop", spec=StackSpec(is_project=True))))
    world.create(app(files(STICKY), labels={STACK_LABEL: "shop"}))


def create_after_record(world):
    world.do(Put(object=Volume(id="data", primary_node="n1", has_data=True)))
    world.create(app())


def create_with_setting(world):
    cluster = world.now.cluster
    spec = replace(cluster.spec, labels={STICKY_VOLUMES_LABEL: "true"})
    world.do(Put(object=replace(cluster, spec=spec), base=cluster.version))
    world.create(app())


def scale_up(world):
    world.deploy(app())
    world.scale(2)


def create(spec, **options):
    return lambda world: world.create(spec, extensions=Extensions(**options))


EXAMPLES = {
    "SYSTEM_PATH": [create(app(files(bind("/var/run/docker.sock"))))],
    "TASK_NAME": [create(app(replace(FILES, source=name))) for name in ("", "data-{{.Task.ID}}")],
    "REMOTE": [create(app(files(SHARED[kind]))) for kind in ("nfs", "plugin")],
    "GLOBAL": [create(app(files(STICKY), mode=ServiceMode(global_=GlobalMode())))],
    "OPTED_OUT": [
        create(postgres(volume(labels={STICKY_LABEL: "false"}))),
        create(postgres(bind("/srv/db"), labels={STICKY_LABEL: "false"})),
    ],
    "STICKY_PATH": [create(app(files(bind("/srv/app/files"))), sticky_paths=("/srv/app",))],
    "STATEFUL": [create(app(), stateful=True)],
    "PROJECT": [create_project],
    "LABEL": [create(app(files(STICKY), labels={STICKY_LABEL: "false"}))],
    "RECORD": [create_after_record],
    "CLUSTER_SETTING": [create_with_setting],
    "HOST_PATH": [create(app(files(bind("/srv/files"))))],
    "PROXY": [create(app(image=image)) for image in ("traefik:v3", "caddy")],
    "SCRATCH": [create(app(replace(FILES, target="/tmp")))],
    "JOB": [create(app(mode=JOB))],
    "READER": [create(app(replace(FILES, read_only=True)))],
    "DATABASE": [create(postgres(mount, replicas=3)) for mount in (volume(), bind("/srv/db"))],
    "NODE_NAME": [create(app(replace(FILES, source="data-{{.Node.Hostname}}")))],
    "ONLY_REPLICA": [create(app())],
    "FIRST_REPLICA": [scale_up],
    "REPLICAS": [create(app(replicas=2))],
}


def test_the_table_has_every_reason():
    assert {reason for _, _, reason in ROWS} == {*Reason.__members__}


@pytest.mark.parametrize(("copies", "writers", "reason"), ROWS)
def test_a_row_of_the_table(copies, writers, reason):
    for prepare in EXAMPLES[reason]:
        world = PinWorld(nodes=1)
        prepare(world)
        (data,) = describe_service_data(world.now, world.now.services["s1"])
        assert (data.reason.name, data.copies.name, data.writers.name) == (
            reason,
            copies.upper(),
            writers.upper(),
        )
