"""Turning `stateful` on or off keeps the hostname that a replica's data was written under."""

import pytest
from msgspec.structs import replace

from manager.data.replicas import get_task_hostname
from manager.dispatcher.assign import build_assigned_task
from shoal_common.api.changes import Put, Remove
from shoal_common.api.commands import RemoveService
from shoal_common.api.errors import FailedPrecondition
from shoal_common.api.objects import Stack
from shoal_common.api.specs import STACK_LABEL, StackSpec
from shoal_common.api.states import Kind
from testkit.assertions import raises_code
from tests.unit.manager.volumes.stateful_world import STATEFUL, STATELESS, StatefulWorld, db, with_mounts


class World(StatefulWorld):
    def __init__(self):
        super().__init__()
        self.service_id = "s1"

    def up(self, spec, extensions, *, is_project=True):
        """Deploy, and return the hostnames. As in a deployment, the service is admitted before its stack."""
        is_new = is_project and "shop" not in self.now.stacks
        stack = Put(object=Stack(id="shop", spec=StackSpec(is_project=True)))
        self.pending = [stack] if is_new else []
        self.deploy(spec, extensions, self.service_id)
        return [get_task_hostname(self.now, task) for task in self.running(self.service_id)]

    def wait(self, *args, **options):
        if self.pending:
            self.do(self.pending.pop())
        super().wait(*args, **options)

    def down(self):
        self.submit(RemoveService(id=self.service_id, request_id=next(self.request_ids)))
        if "shop" in self.now.stacks:
            self.do(Remove(kind=Kind.STACK, id="shop"))
        self.service_id += "x"


def mq(*sources, replicas=1, hostname="", sticky="true", **fields):
    spec = db(
        *sources, replicas=replicas, sticky=sticky, name="shop_mq", labels={STACK_LABEL: "shop"}, **fields
    )
    container = replace(spec.task_template.container, hostname=hostname)
    return replace(spec, task_template=replace(spec.task_template, container_spec=container))


@pytest.fixture
def world():
    return World()


@pytest.mark.parametrize("is_recreated", [False, True])
@pytest.mark.parametrize("spec", [mq(), with_mounts(mq(image="postgres"))], ids=["named", "anonymous"])
@pytest.mark.parametrize(("first", "hostname"), [(STATELESS, "shop-mq-1"), (STATEFUL, "mq-1")])
def test_a_project_replica_keeps_its_hostname(world, spec, first, hostname, is_recreated):
    second = STATEFUL if first is STATELESS else STATELESS
    for extensions in (first, second, second, first):
        assert world.up(spec, extensions) == [hostname]
        if is_recreated:
            world.down()


@pytest.mark.parametrize("sticky", ["", "true"])
def test_a_chosen_hostname_is_kept_and_listed_among_the_peers(world, sticky):
    world.up(mq(hostname="rabbit", sticky=sticky), STATELESS, is_project=False)
    for _ in range(2):
        assert world.up(mq(replicas=3, sticky=sticky), STATEFUL, is_project=False) == [
            "rabbit",
            "mq-2",
            "mq-3",
        ]
        assigned = build_assigned_task(
            world.now, world.running(world.service_id)[2], previous=None, version=1
        )
        assert "SHOAL_PEERS=rabbit,mq-2,mq-3" in assigned.spec.container.env
        world.down()


def test_each_slot_with_its_own_volume_keeps_its_hostname(world):
    source = "data-{{.Task.Slot}}"
    old = with_mounts(
        mq(replicas=2, hostname="node{{.Task.Slot}}"),
        replace(mq().task_template.container.mounts[0], source=source),
    )
    world.up(old, STATELESS, is_project=False)
    new = with_mounts(mq(replicas=3), *old.task_template.container.mounts)
    assert world.up(new, STATEFUL, is_project=False) == ["node1", "node2", "mq-3"]


def test_a_replica_without_data_gets_the_usual_name(world):
    world.up(with_mounts(mq()), STATELESS)
    assert world.up(with_mounts(mq()), STATEFUL) == ["mq-1"]


def test_a_service_that_never_was_stateful_can_drop_its_hostname(world):
    world.up(mq(hostname="rabbit"), STATELESS)
    world.down()
    assert world.up(mq(), STATELESS) == ["shop-mq-1"]


@pytest.mark.parametrize("hostname", ["mq.example.org", "blog_db", "mq-2"])
def test_a_hostname_that_could_shadow_another_name_must_be_changed_first(world, hostname):
    world.up(mq(hostname=hostname), STATELESS)
    with raises_code(FailedPrecondition, "replica_data_hidden"):
        world.up(mq(), STATEFUL)
    world.up(mq(hostname="mq"), STATELESS)
    assert world.up(mq(), STATEFUL) == ["mq"]
