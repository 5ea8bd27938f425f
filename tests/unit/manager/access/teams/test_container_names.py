"""A member's service never changes where another stack's container name leads."""

import pytest
from msgspec.structs import replace

from manager.access.teams.container_names import may_use_name
from manager.dispatcher.affected_sessions import find_affected_objects
from manager.dispatcher.assign import build_assigned_task
from node_agent.docker_api.passthrough.container_names import ContainerNames
from node_agent.docker_api.passthrough.remote_containers import list_named_tasks
from shoal_common.api.access.teams import Team, TeamRole
from shoal_common.api.changes import Put
from shoal_common.api.commands import UpdateService
from shoal_common.api.errors import Conflict, Forbidden
from shoal_common.api.objects import Service, Task
from shoal_common.api.reports import TaskStatus
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.services.replicas import COMPOSE_PROJECT_LABEL, CONTAINER_NAME_LABEL
from shoal_common.api.specs import STACK_LABEL, ContainerSpec, NetworkAttachmentConfig
from shoal_common.api.states import TaskState
from testkit.assertions import raises_code
from testkit.snapshots import apply_changes, snapshot_with
from tests.unit.manager.access.teams.test_names import with_alias
from tests.unit.manager.access.teams.test_scope import BANK, SHOP, ask, made, service, swarm
from worker.interfaces import TASK_LABEL

DATA = Team(name="data", stacks=("shop-db",), members={"dan": TeamRole.DEPLOY})
TASK_ID = "z1" * 12 + "z"


def define(name, container_name="", **fields):
    spec = service(name, name.rpartition("_")[0], networks=(NetworkAttachmentConfig(target="w-all"),))
    labels = {CONTAINER_NAME_LABEL: container_name} if container_name else {}
    return Service(id=name, spec=replace(spec, labels={**spec.labels, **labels}), **fields)


def build_cluster(*objects):
    others = (
        define("ops_vault", "vault"),
        define("my_ops_pg", extensions=Extensions(stateful=True)),
        define("bank_ledger", "ledger", confined=True),
        define("shop-db_main", confined=True),
        Task(id=TASK_ID, service_id="ops_vault", template_version=1, slot=1),
    )
    base = swarm(SHOP, BANK, DATA)
    stored = (base.cluster, *base.nodes.values(), *base.networks.values(), *base.services.values())
    return snapshot_with(*(replace(item, version=0) for item in stored), *others, *objects)


@pytest.mark.parametrize(
    "name",
    [
        *("vault", "ledger", "bank-db-1", "bank-later-7", "bank-db-w1", "shop-db-main-1", "shop-db-later-1"),
        *("bank_db", "bank_db.1", "bank_db_1", "rest", "rest.w1", "pg-1", "my-ops-pg-1", "shop_eu-web-1"),
        *("ab" * 6, "ab" * 32, TASK_ID, TASK_ID[:12], f"ops_vault.1.{TASK_ID}"),
    ],
)
def test_foreign_name_is_rejected_and_ignored_if_already_stored(name):
    stored = define("shop_x", name, was_confined=True)
    with raises_code(Conflict, "container_name_conflict"):
        ask(build_cluster(), "ann", made(stored.spec))
    snapshot = build_cluster(stored)
    assert not may_use_name(snapshot, stored, name)
    version = snapshot.services[stored.id].version
    ask(snapshot, "ann", UpdateService(request_id="r", id=stored.id, version=version, spec=stored.spec))


@pytest.mark.parametrize(
    "name",
    ["db", "cafe", "redis-node-1", "shop-db", "shop-db-1", "ops-ui", "vault-1", "rest.org", "elasticsearch"],
)
def test_ordinary_name_works(name):
    snapshot = ask(build_cluster(), "ann", made(define("shop_x", name).spec))
    assert may_use_name(snapshot, snapshot.services["new"], name)


@pytest.mark.parametrize(("user", "name"), [("ann", "shop_db-main"), ("dan", "shop-db_copy")])
def test_service_with_the_replica_names_of_another_team_is_rejected(user, name):
    with raises_code(Conflict, "container_name_conflict"):
        ask(build_cluster(define("shop_db-copy", confined=True)), user, made(define(name).spec))


@pytest.mark.parametrize("name", ["shop-db-1", "shop-cache"])
def test_team_gets_its_own_name_from_an_earlier_claim(name):
    earlier = define("shop-db_x", name, confined=True)
    snapshot = ask(build_cluster(earlier), "ann", made(define("shop_db", "shop-cache").spec))
    assert may_use_name(snapshot, snapshot.services["new"], name)
    assert not may_use_name(snapshot, earlier, name)


def test_service_cannot_be_named_like_a_container_of_another_stack():
    with raises_code(Conflict, "container_name_conflict"):
        ask(build_cluster(define("ops_x", "shop")), "ann", made(service("shop")))


def test_stacks_of_one_team_can_share_a_name():
    snapshot = ask(build_cluster(), "bob", made(define("bank-test_ledger", "ledger").spec))
    assert may_use_name(snapshot, snapshot.services["bank_ledger"], "ledger")


@pytest.mark.parametrize("name", ["proxy", "edge-web-1", "edge-later-1", "edge_web", "edge_web.2"])
def test_running_task_loses_a_name_to_a_later_owner(name):
    status = TaskStatus(state=TaskState.RUNNING)
    task = Task(id="t", service_id="shop_x", template_version=1, slot=1, node_id="n1", status=status)
    before = build_cluster(define("shop_x", name, confined=True), task)
    after = apply_changes(before, Put(object=define("edge_web", "proxy")))
    assert find_affected_objects(before, after, after.changes_since(before)).tasks == {"n1": {"t"}}

    def look_up(snapshot, label):
        names = ContainerNames(None, lambda: [build_assigned_task(snapshot, task, previous=None, version=1)])
        entry = {"Names": [], "State": "running", "Labels": {TASK_LABEL: "t", CONTAINER_NAME_LABEL: label}}
        return names.with_compose_name(entry)["Names"], len(list_named_tasks(snapshot, label))

    assert look_up(before, name) == ([f"/{name}"], 1)
    assert look_up(after, name) == look_up(before, "label-of-the-image") == ([], 0)


@pytest.mark.parametrize("label", [STACK_LABEL, COMPOSE_PROJECT_LABEL])
def test_container_label_cannot_name_another_stack(label):
    spec = service("shop_x", container=ContainerSpec(image="web", labels={label: "bank"}))
    with raises_code(Forbidden, "restricted_option", reason="foreign_name"):
        ask(swarm(), "ann", made(spec))


def test_replica_name_of_another_stack_is_no_alias_on_a_shared_network():
    with raises_code(Forbidden, "restricted_option", reason="foreign_name"):
        ask(swarm(), "ann", with_alias("bank-db-1"))


def test_first_deployment_can_use_its_own_replica_names():
    """The name also looks like a replica of `shop`, but the longer stack wins even before it exists."""
    previews = Team(name="previews", stacks=("shop-*",), members={"pat": TeamRole.DEPLOY})
    name = "shop-pr-14-node-1"
    spec = define("shop-pr-14_web", name).spec
    networks = (NetworkAttachmentConfig(target="w-all", aliases=(name,)),)
    spec = replace(spec, task_template=replace(spec.task_template, networks=networks))
    snapshot = ask(swarm(SHOP, previews), "pat", made(spec))
    assert may_use_name(snapshot, snapshot.services["new"], name)
