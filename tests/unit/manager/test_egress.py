"""An egress list reaches every container of its service, and what could get around it is rejected."""

import pytest
from msgspec.structs import replace

from manager.controlapi.control import admit
from manager.dispatcher.assign import build_assigned_task
from manager.loops.features import check_forwarding
from manager.scheduler.explain import explain_rejections
from shoal_common.api.changes import Put
from shoal_common.api.commands import AsUser, AttributedCommand, CreateService, DeployStack, UpdateService
from shoal_common.api.errors import ConflictingFields, FeatureLevelTooLow, InvalidValue
from shoal_common.api.features import LEVEL_3_0
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.services.hooks import Hook
from shoal_common.api.services.replicas import DEBUG_OF, RUN_SOURCE
from shoal_common.api.services.run_options import RunOptions
from shoal_common.api.specs import ContainerSpec, NetworkAttachmentConfig, StackSpec
from shoal_common.api.states import TaskState
from testkit.assertions import mentions
from tests.unit.manager.orchestrator.conftest import World, web
from tests.unit.manager.test_lan_networks import Lan

NONE = ("none",)
BYPASSES = [
    ((), RunOptions(privileged=True)),
    *(((name,), None) for name in ("NET_ADMIN", "cap_net_admin", "CAP_NET_RAW", "ALL")),
]


def deploy(world, spec, **options):
    fields = {"id": spec.name, "spec": spec, "extensions": Extensions(**options)}
    command = CreateService(**fields)
    if before := world.now.services.get(spec.name):
        command = UpdateService(**fields, version=before.spec_version, request_id=f"r{world.now.version}")
    world.do(*admit(world.now, command).changes)
    world.wait(10, step=5)


def with_capabilities(names, name="web"):
    spec = web(name=name)
    container = ContainerSpec(image="a", capability_add=names)
    return replace(spec, task_template=replace(spec.task_template, container_spec=container))


def test_empty_list_reaches_tasks_and_hooks_and_only_its_removal_lifts_it():
    world = World(1)
    deploy(world, web(), egress=(), pre_start=(Hook(args=("migrate",)),))
    (hook,) = world.running(next(key for key in world.now.services if key != "web"))
    assert build_assigned_task(world.now, hook, previous=None, version=1).egress == NONE
    seen = []
    for egress in (NONE, ("api.example.com:443",), None):
        deploy(world, web(), egress=egress)
        (task,) = world.running("web")
        assert build_assigned_task(world.now, task, previous=None, version=1).egress == egress
        seen.append(task.id)
    assert len(set(seen)) == 3


@pytest.mark.parametrize(("capabilities", "run"), BYPASSES)
def test_privileges_are_rejected_in_the_service_and_in_sidecars_of_its_network(capabilities, run):
    world = World(1)
    with pytest.raises(ConflictingFields):
        deploy(world, with_capabilities(capabilities), run=run, egress=NONE)
    sidecar = with_capabilities(capabilities, "vpn")
    deploy(world, web(), egress=NONE)
    with pytest.raises(ConflictingFields):
        deploy(world, sidecar, run=run, companion_of="web")
    deploy(world, web())
    deploy(world, sidecar, run=run, companion_of="web")
    with pytest.raises(ConflictingFields):
        deploy(world, web(), egress=NONE)


def test_networks_that_avoid_the_bridges_are_rejected():
    world = Lan()
    for target in ("host", "lan"):
        with pytest.raises(ConflictingFields):
            deploy(world, web(networks=(NetworkAttachmentConfig(target=target),)), egress=NONE)
    for options in ({"run": RunOptions(mac_address="02:00:00:00:00:53")}, {"companion_of": "db"}):
        with pytest.raises(ConflictingFields):
            deploy(world, web(), egress=NONE, **options)
    with pytest.raises(InvalidValue):
        deploy(world, web(), egress=("192.0.2.1 } accept",))


def test_nodes_that_cannot_enforce_the_list_get_no_task():
    world = World(2)
    for key, lack in (("n1", {"feature_level": LEVEL_3_0 - 1}), ("n2", {"in_routing_mesh": False})):
        node = world.now.nodes[key]
        world.do(Put(object=replace(node, description=replace(node.description, **lack)), base=node.version))
    deploy(world, web(), egress=NONE)
    (task,) = world.wanted("web")
    assert task.state is TaskState.PENDING
    assert mentions(task.status.err, "egress", 2)
    assert [mentions(each.reasons[0], "egress") for each in explain_rejections(world.now, task)] == [True] * 2
    world.add_node("n3")
    world.wait(10, step=5)
    assert [task.node_id for task in world.running("web")] == ["n3"]


def test_list_is_neither_admitted_nor_forwarded_while_a_manager_would_drop_it():
    now = World(1).now
    now = replace(now, cluster=replace(now.cluster, feature_level=LEVEL_3_0 - 1))
    for check in (admit, check_forwarding):
        check(now, CreateService(id="web", spec=web()))
        with pytest.raises(FeatureLevelTooLow):
            check(now, CreateService(id="web", spec=web(), extensions=Extensions(egress=())))


@pytest.mark.parametrize(
    "fields",
    [
        {"extensions": Extensions(egress=NONE)},
        *({"spec": replace(web(), labels={label: "target"})} for label in (RUN_SOURCE, DEBUG_OF)),
    ],
    ids=["egress", "service run", "exec --image"],
)
def test_no_wrapper_gets_a_new_feature_to_a_leader_that_would_ignore_it(fields):
    new = World(1).now
    old = replace(new, cluster=replace(new.cluster, feature_level=LEVEL_3_0 - 1))
    create = CreateService(**{"id": "web", "spec": web(), **fields})
    for inner in (create, DeployStack(request_id="r", spec=StackSpec(name="shop"), parts=(create,))):
        for command in (inner, AsUser(person="ann", command=inner)):
            check_forwarding(new, AttributedCommand(by="ann", command=command))
            with pytest.raises(FeatureLevelTooLow):
                check_forwarding(old, AttributedCommand(by="ann", command=command))
