"""Each replica of a stateful service keeps one address per network, and only one task gets its traffic."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from manager.allocator.capacity import iter_shortage_warnings
from manager.dispatcher.affected_sessions import find_affected_objects
from manager.dispatcher.endpoint_cache import EndpointCache
from manager.dispatcher.service_endpoints import build_service_endpoint
from shoal_common.api.changes import Put, Remove, TaskChange
from shoal_common.api.objects import Service, Task
from shoal_common.api.reports import TaskStatus
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.specs import (
    STACK_LABEL,
    NetworkAttachmentConfig,
    ReplicatedMode,
    ServiceMode,
    ServiceSpec,
    TaskSpec,
)
from shoal_common.api.states import Kind, TaskState
from testkit.snapshots import apply_changes
from tests.unit.manager.allocator.test_plan import after, cluster, equipped, network, node


def build_spec(replicas, networks=("net1",)):
    return ServiceSpec(
        name="shop_db",
        labels={STACK_LABEL: "shop"},
        mode=ServiceMode(replicated=ReplicatedMode(replicas=replicas)),
        task_template=TaskSpec(networks=tuple(NetworkAttachmentConfig(target=key) for key in networks)),
    )


class Cluster:
    """A store with the service `db`, allocated after every change. Checks the endpoint cache as it goes."""

    def __init__(self, subnet="10.0.1.0/24"):
        networks = network("net1", subnet=subnet), network("net2", subnet="10.0.2.0/24")
        self.snapshot = equipped(after(cluster(), node("n1"), node("n2"), *networks))
        self.cache = EndpointCache(self.snapshot)

    def apply(self, *changes):
        before, self.snapshot = self.snapshot, equipped(apply_changes(self.snapshot, *changes))
        changed = self.snapshot.changes_since(before)
        self.cache.advance(self.snapshot, find_affected_objects(before, self.snapshot, changed))
        rebuilt = build_service_endpoint(self.snapshot, "db")
        if rebuilt is not None:
            assert replace(self.cache.get_endpoint("db"), version=0) == replace(rebuilt, version=0)

    def deploy(self, replicas, networks=("net1",), *, stateful=True, **options):
        service = self.snapshot.services.get("db", Service(id="db"))
        extensions = Extensions(stateful=stateful, **options)
        updated = replace(service, spec=build_spec(replicas, networks), extensions=extensions)
        self.apply(Put(object=updated, base=service.version))

    def create(self, task_id, slot, desired=TaskState.RUNNING):
        version = self.snapshot.services["db"].template_version
        task = Task(id=task_id, service_id="db", template_version=version, slot=slot, desired_state=desired)
        self.apply(Put(object=task))

    def report(self, task_id, state, **fields):
        self.apply(TaskChange(id=task_id, status=TaskStatus(state=state, ready=True), **fields))

    def run(self, task_id, slot, node_id="n1"):
        self.create(task_id, slot)
        self.report(task_id, TaskState.RUNNING, node_id=node_id)

    def address_of(self, task_id):
        return self.snapshot.tasks[task_id].attachments[0].address.partition("/")[0]

    @property
    def names(self):
        return self.cache.get_endpoint("db").networks[0].replicas

    @property
    def routed(self):
        return [backend.task_id for backend in self.cache.get_endpoint("db").backends if backend.addresses]

    def is_reserved(self, address):
        return int(address.rpartition(".")[2]) in self.snapshot.addresses("net1")


def test_replicas_have_names_and_addresses_before_their_first_task():
    db = Cluster()
    db.deploy(3)
    assert db.names == {"db-1": "10.0.1.3", "db-2": "10.0.1.4", "db-3": "10.0.1.5"}
    db.create("a", 2)
    assert db.address_of("a") == "10.0.1.4"


def test_a_replica_keeps_its_address_after_a_failure_and_a_stop():
    db = Cluster()
    db.deploy(2)
    names = db.names
    db.run("a", 2)
    db.report("a", TaskState.FAILED)
    assert db.names == names
    db.deploy(0)
    assert not db.names
    assert db.is_reserved(names["db-2"])
    assert not list(iter_shortage_warnings(db.snapshot, build_spec(252)))
    assert list(iter_shortage_warnings(db.snapshot, build_spec(253)))
    db.deploy(2)
    db.run("b", 2)
    assert db.names == names
    assert db.address_of("b") == names["db-2"]


def test_scaling_down_releases_an_address_only_after_its_task_has_stopped():
    db = Cluster()
    db.deploy(2)
    db.run("a", 2)
    db.deploy(1)
    assert list(db.names) == ["db-1"]
    assert db.is_reserved(db.address_of("a"))
    db.report("a", TaskState.SHUTDOWN)
    assert not db.is_reserved(db.address_of("a"))


def test_removing_a_network_or_the_service_releases_the_addresses():
    db = Cluster()
    db.deploy(2)
    names = db.names
    db.deploy(2, ("net1", "net2"))
    assert db.names == names
    assert len(db.snapshot.addresses("net2")) == 4
    db.deploy(2)
    assert list(db.snapshot.addresses("net2")) == [1]
    db.apply(Remove(kind=Kind.SERVICE, id="db"))
    assert list(db.snapshot.addresses("net1")) == [1]


def test_a_service_that_becomes_stateful_keeps_the_addresses_of_its_tasks():
    db = Cluster()
    db.deploy(1, stateful=False)
    db.run("a", 1)
    assert not db.names
    db.deploy(1)
    assert db.names == {"db-1": db.address_of("a")}
    db.deploy(1, stateful=False)
    db.create("b", 1)
    assert not db.names
    assert db.address_of("b") != db.address_of("a")


def test_a_full_network_blocks_only_the_replicas_without_an_address():
    db = Cluster("10.0.1.0/29")
    db.deploy(100_000)
    assert list(db.names) == ["db-1", "db-2", "db-3", "db-4"]
    db.create("a", 4)
    db.create("b", 5)
    assert db.snapshot.tasks["a"].state is TaskState.PENDING
    assert db.snapshot.tasks["b"].state is TaskState.NEW
    assert "10.0.1.0/29" in db.snapshot.tasks["b"].status.err


def test_a_static_vip_is_not_given_to_a_replica():
    db = Cluster()
    db.deploy(3, network_ip={"net1": "10.0.1.3"})
    assert sorted(db.names.values()) == ["10.0.1.2", "10.0.1.4", "10.0.1.5"]


def test_a_stopping_task_keeps_the_traffic_while_its_replacement_is_prepared():
    db = Cluster()
    db.deploy(1)
    db.run("a", 1)
    db.create("b", 1, TaskState.READY)
    db.report("b", TaskState.READY, node_id="n2")
    db.apply(TaskChange(id="a", desired_state=TaskState.SHUTDOWN))
    assert db.address_of("a") == db.address_of("b")
    assert db.routed == ["a"]
    db.report("a", TaskState.SHUTDOWN)
    assert db.routed == ["b"]


def test_a_rebuilt_replica_takes_the_traffic_from_a_task_that_never_stopped():
    db = Cluster()
    db.deploy(1)
    db.run("a", 1)
    db.apply(TaskChange(id="a", desired_state=TaskState.SHUTDOWN))
    db.run("b", 1, "n2")
    assert db.routed == ["b"]
    db.apply(TaskChange(id="b", desired_state=TaskState.SHUTDOWN))
    assert db.routed == ["b"]


STEPS = st.sampled_from(("create", "assign", "allow", "start", "stop", "exit", "remove"))


@pytest.mark.slow
@given(st.lists(st.tuples(st.sampled_from("abc"), STEPS), min_size=10, max_size=30))
def test_exactly_one_backend_has_the_address_in_any_order_of_events(steps):
    db = Cluster()
    db.deploy(1)
    states = {"assign": TaskState.ASSIGNED, "start": TaskState.RUNNING, "exit": TaskState.FAILED}
    desired = {"allow": TaskState.RUNNING, "stop": TaskState.SHUTDOWN}
    for task_id, step in steps:
        task = db.snapshot.tasks.get(task_id)
        if task is None:
            db.create(task_id, 1, TaskState.READY)
        elif step == "remove":
            db.apply(Remove(kind=Kind.TASK, id=task_id))
        elif step in states and states[step] > task.state:
            db.report(task_id, states[step], node_id="n1")
        elif step in desired and desired[step] > task.desired_state:
            db.apply(TaskChange(id=task_id, desired_state=desired[step]))
        assert len(db.routed) == bool(db.cache.get_endpoint("db").backends)
