"""A command from `service run` borrows its service's data and login. The client's request is the real one."""

import base64
import json

import msgspec
import pytest
from msgspec.structs import replace

from manager.data.claims import list_claims
from manager.dispatcher.assign import build_assigned_task
from manager.jobs.auto_remove import REMOVAL_DELAY, remove_finished_one_offs
from node_agent.docker_api.resources.views.views import service_to_json
from shoal.cli.containers.debug import build_debug_spec
from shoal.cli.services.one_off_copy import copy_service
from shoal.client.flags.parser import Flags
from shoal_common.api.commands import CreateService
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.specs import STACK_LABEL, GlobalMode, ServiceMode, ServiceSpec
from shoal_common.api.states import Availability
from shoal_common.api.storage.volumes import STICKY_LABEL
from tests.unit.manager.volumes.test_default_pins import FILES, PinWorld, app, on
from tests.unit.manager.volumes.test_single_databases import bind, nodes_of, volume
from worker.engines.docker.versions import MAX_API_VERSION

STICKY = replace(volume(labels={STICKY_LABEL: "true"}), target="/files")
SERVICES = {
    "only replica": app(),
    "two replicas": app(replicas=2),
    "sticky": app(STICKY),
    "host path": app(bind("/srv/files"), replicas=2),
    "template": app(replace(FILES, source="{{.Service.Name}}-{{.Task.Slot}}"), replicas=2),
    "global": app(STICKY, mode=ServiceMode(global_=GlobalMode())),
    "long name": app(name="a" * 63),
}


@pytest.fixture
def world():
    return PinWorld(nodes=3)


def build_copy(world, service_id="s1"):
    service = service_to_json(world.now.services[service_id], world.now, version=MAX_API_VERSION)
    spec, options = copy_service(json.loads(json.dumps(service)), Flags({}), ["ls"], [], tty=False)
    return CreateService(
        id="run", spec=msgspec.convert(spec, ServiceSpec), extensions=msgspec.convert(options, Extensions)
    )


def run(world, command):
    world.ask(command)
    world.wait(5)
    (task,) = world.now.tasks_of("run").values()
    return task


def describe_pins(world):
    return {name: record.primary_node for name, record in world.now.volumes.items()}, list_claims(
        world.now, "data"
    )


@pytest.mark.parametrize("case", SERVICES)
def test_command_runs_beside_the_first_replica_and_changes_no_pin(world, case):
    world.deploy(SERVICES[case], "s1")
    pins, first = describe_pins(world), min(world.running("s1"), key=lambda task: (task.slot, task.id))
    assert run(world, build_copy(world)).node_id == first.node_id
    assert describe_pins(world) == pins


def test_command_uses_the_copy_of_its_own_service(world):
    world.deploy(app(name="other", placement=on("node.id==n1")), "s0")
    world.deploy(app(placement=on("node.id==n2")), "s1")
    world.change(app())
    assert (world.home(), nodes_of(world.running("s1"))) == ("n1", ["n2"])
    assert run(world, build_copy(world)).node_id == "n2"


def test_command_waits_instead_of_starting_with_other_files(world):
    world.deploy(SERVICES["two replicas"], "s1")
    node_id = next(task.node_id for task in world.running("s1") if task.slot == 1)
    world.change_node(node_id, availability=Availability.PAUSE)
    assert f"data is on {node_id}" in run(world, build_copy(world)).status.err
    world.change_node(node_id, availability=Availability.ACTIVE)
    world.wait(5)
    assert nodes_of(world.running("run")) == [node_id]


def test_volume_name_is_that_of_the_service(world):
    world.deploy(SERVICES["template"], "s1")
    (mount,) = build_copy(world).spec.task_template.container.mounts
    assert mount.source == "app-{{.Task.Slot}}"


def with_image(spec, image):
    container = replace(spec.task_template.container, image=image)
    return replace(spec, task_template=replace(spec.task_template, container_spec=container))


@pytest.mark.parametrize(
    ("edit", "is_lent"),
    [
        (lambda spec: spec, True),
        (lambda spec: with_image(spec, "registry.test/other:1"), False),
        (lambda spec: replace(spec, labels={**spec.labels, STACK_LABEL: "bank"}), False),
        (lambda spec: replace(spec, name="bank_app-run-1"), False),
    ],
    ids=["copy", "other image", "other stack", "other name"],
)
def test_login_is_lent_only_for_the_same_image_and_owner(world, edit, is_lent):
    login = base64.urlsafe_b64encode(b'{"username":"u","password":"p"}').decode()
    world.ask(CreateService(id="s1", spec=app(image="registry.test/app:1"), registry_auth=login))
    world.wait(5)
    command = build_copy(world)
    task = run(world, replace(command, spec=edit(command.spec)))
    assert bool(build_assigned_task(world.now, task, previous=None, version=1).registry_auth) is is_lent


def test_leader_removes_a_debugger_whose_task_is_gone_but_no_running_command(world):
    world.deploy(app(), "s1")
    run(world, build_copy(world))
    spec = msgspec.convert(
        build_debug_spec(Flags({"image": "tools"}), "gone", (), (), tty=False), ServiceSpec
    )
    world.ask(CreateService(id="debug", spec=spec, extensions=Extensions(companion_of="app:network,pid")))
    world.wait(5)
    assert not remove_finished_one_offs(world.now, world.at.wall)
    assert [change.id for change in remove_finished_one_offs(world.now, world.at.wall + REMOVAL_DELAY)] == [
        "debug"
    ]
