"""Applying change sets: atomicity, versions, timestamps, unique names and task state transitions."""

import pytest

from manager.store.apply import ChangeRejection, apply_change_set
from manager.store.frames import SnapshotRestorer, encode
from manager.store.snapshot import EMPTY_SNAPSHOT, MAX_HISTORY_ENTRIES, MAX_TRACKED_REQUESTS, Snapshot
from shoal_common.api.changes import (
    Change,
    ChangeSet,
    Expect,
    ExpectPorts,
    Put,
    RecordRequest,
    Remove,
    Scale,
    TaskChange,
)
from shoal_common.api.cluster_spec import ClusterSpec
from shoal_common.api.objects import Cluster, JobStatus, Network, Secret, Service, Task, UpdateStatus, Volume
from shoal_common.api.reports import TaskStatus
from shoal_common.api.secret_references import SecretReference
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.specs import (
    ContainerSpec,
    EndpointSpec,
    NetworkAttachmentConfig,
    NetworkSpec,
    PortConfig,
    ReplicatedMode,
    SecretSpec,
    ServiceMode,
    ServiceSpec,
    TaskSpec,
)
from shoal_common.api.states import Kind, TaskState
from shoal_common.api.storage.volumes import MovePhase, StaleCopy, VolumeBackup, VolumeMove


def web(
    image: str = "nginx",
    *,
    name: str = "web",
    ports: tuple[PortConfig, ...] = (),
    secrets: tuple[str, ...] = (),
) -> ServiceSpec:
    container = ContainerSpec(image=image, secrets=tuple(SecretReference(secret_id=one) for one in secrets))
    return ServiceSpec(
        name=name, task_template=TaskSpec(container_spec=container), endpoint_spec=EndpointSpec(ports=ports)
    )


def after(*sets: tuple[Change, ...], snapshot: Snapshot = EMPTY_SNAPSHOT) -> Snapshot:
    for changes in sets:
        index = snapshot.version + 1
        snapshot, refusal = apply_change_set(snapshot, index, ChangeSet(at=index * 1000, changes=changes))
        assert refusal is None, refusal
    return snapshot


def refusal_of(snapshot: Snapshot, *changes: Change) -> ChangeRejection:
    _, refusal = apply_change_set(snapshot, snapshot.version + 1, ChangeSet(at=1, changes=changes))
    assert refusal is not None
    return refusal


def assert_refused(snapshot, *changes, code, naming=""):
    refusal = refusal_of(snapshot, *changes)
    assert refusal.code == code
    assert naming in refusal.text


def service(spec: ServiceSpec, **fields: object) -> Service:
    return Service(id="s1", spec=spec, **fields)


def task(**fields: object) -> Task:
    return Task(**{"id": "t1", "service_id": "s1", "template_version": 1, "slot": 1, **fields})


def test_versions_and_timestamps_come_from_the_log_entry() -> None:
    snapshot = after((Put(object=service(web())),), (Put(object=service(web("nginx:2")), base=1),))
    kept = snapshot.services["s1"]
    assert (kept.version, kept.created_at, kept.updated_at, kept.spec_version, snapshot.version) == (
        2,
        1000,
        2000,
        2,
        2,
    )


def test_the_spec_version_moves_only_with_the_spec() -> None:
    snapshot = after((Put(object=service(web())),))
    snapshot = after(
        (Put(object=service(web(), update_status=UpdateStatus(message="x")), base=1),), snapshot=snapshot
    )
    assert (snapshot.services["s1"].version, snapshot.services["s1"].spec_version) == (2, 1)


@pytest.mark.parametrize(("level", "kept"), [(8, ["", "a", "b"]), (7, [""])])
def test_option_changes_enter_the_history_once_all_managers_support_it(level: int, kept: list[str]) -> None:
    """They are parts of the state that all managers must have in common."""
    snapshot = after((Put(object=Cluster(id="c", feature_level=level)),), (Put(object=service(web())),))
    for base, keep in enumerate(("a", "b", "c"), 2):
        snapshot = after(
            (Put(object=service(web(), extensions=Extensions(backup_keep=keep)), base=base),),
            snapshot=snapshot,
        )
    found = snapshot.services["s1"]
    assert [past.extensions.backup_keep for past in reversed(found.history)] == kept
    assert len({found.state_version, *(past.version for past in found.history)}) == len(kept) + (level > 7)


def test_scale_requires_a_replicated_service_at_the_expected_version() -> None:
    snapshot = after((Put(object=service(web())),))
    assert_refused(snapshot, Scale(service_id="s1", base=1, replicas=2), code="not_replicated", naming="s1")
    one = ServiceSpec(name="web", mode=ServiceMode(replicated=ReplicatedMode(replicas=1)))
    snapshot = after(
        (Put(object=service(one), base=1),), (Scale(service_id="s1", base=2, replicas=2),), snapshot=snapshot
    )
    assert_refused(
        snapshot, Scale(service_id="s1", base=2, replicas=3), code="version_conflict", naming="version 3"
    )
    assert_refused(snapshot, Scale(service_id="s2", base=2, replicas=3), code="version_conflict", naming="s2")
    kept = snapshot.services["s1"]
    assert (kept.spec_version, len(kept.history), kept.spec.mode.replicated) == (
        2,
        1,
        ReplicatedMode(replicas=2),
    )


def test_an_equal_template_keeps_its_version_even_after_a_rollback() -> None:
    first, second = web("a"), web("b")
    snapshot = after((Put(object=service(first)),), (Put(object=task()),))
    snapshot = after((Put(object=service(second, previous_spec=first), base=1),), snapshot=snapshot)
    assert snapshot.services["s1"].template_version == 3
    snapshot = after((Put(object=service(first, previous_spec=second), base=3),), snapshot=snapshot)
    assert snapshot.services["s1"].template_version == 1
    assert snapshot.template_of(snapshot.tasks["t1"]).spec == first.task_template


def test_template_is_deleted_with_its_last_reference() -> None:
    snapshot = after((Put(object=service(web("a"))),), (Put(object=task()),))
    snapshot = after((Put(object=service(web("b")), base=1),), snapshot=snapshot)
    assert set(snapshot.templates) == {("s1", 1), ("s1", 3)}
    snapshot = after((Remove(kind=Kind.TASK, id="t1"),), snapshot=snapshot)
    assert set(snapshot.templates) == {("s1", 3)}
    snapshot = after((Remove(kind=Kind.SERVICE, id="s1"),), snapshot=snapshot)
    assert set(snapshot.templates) == set()


def test_stale_base_version_rejects_the_whole_change_set() -> None:
    snapshot = after((Put(object=service(web())),))
    refusal = refusal_of(
        snapshot, Put(object=Secret(id="x", spec=SecretSpec(name="x"))), Put(object=service(web("b")), base=7)
    )
    assert refusal.code == "version_conflict"
    assert "version 1" in refusal.text
    assert "version 7" in refusal.text
    assert_refused(snapshot, Put(object=service(web("b"))), code="version_conflict", naming="version 1")


def test_names_are_unique_regardless_of_case() -> None:
    snapshot = after((Put(object=service(web())),))
    assert_refused(
        snapshot, Put(object=Service(id="s2", spec=web(name="WEB"))), code="name_conflict", naming="s1"
    )
    assert snapshot.get_by_name(Kind.SERVICE, "Web") == snapshot.services["s1"]


def test_removed_name_can_be_reused_in_the_same_change_set() -> None:
    snapshot = after(
        (Put(object=service(web())),),
        (Remove(kind=Kind.SERVICE, id="s1"), Put(object=Service(id="s2", spec=web()))),
    )
    assert snapshot.get_by_name(Kind.SERVICE, "web") == snapshot.services["s2"]


def test_task_cannot_return_to_an_earlier_state_or_change_its_node() -> None:
    running = TaskStatus(state=TaskState.RUNNING)
    snapshot = after(
        (Put(object=service(web())),),
        (Put(object=task(status=running, node_id="n1", desired_state=TaskState.SHUTDOWN)),),
    )
    assert_refused(
        snapshot,
        TaskChange(id="t1", status=TaskStatus(state=TaskState.STARTING)),
        code="invalid_transition",
        naming="starting",
    )
    assert_refused(
        snapshot,
        TaskChange(id="t1", desired_state=TaskState.RUNNING),
        code="invalid_transition",
        naming="running",
    )
    assert_refused(snapshot, TaskChange(id="t1", node_id="n2"), code="already_assigned", naming="n2")
    assert_refused(snapshot, TaskChange(id="t9", node_id="n2"), code="not_found")


def test_task_with_an_unknown_template_is_rejected() -> None:
    snapshot = after((Put(object=service(web())),))
    assert_refused(snapshot, Put(object=task(template_version=5)), code="template_not_found")


def test_secret_or_network_in_use_cannot_be_removed() -> None:
    spec = web(secrets=("x",))
    spec = ServiceSpec(
        name="web",
        task_template=TaskSpec(container_spec=spec.task_template.container_spec, networks=(NETWORK,)),
    )
    snapshot = after(
        (
            Put(object=Secret(id="x", spec=SecretSpec(name="x"))),
            Put(object=Network(id="n", spec=NetworkSpec(name="n"))),
        ),
        (Put(object=service(spec)),),
    )
    assert_refused(snapshot, Remove(kind=Kind.SECRET, id="x"), code="in_use")
    assert_refused(snapshot, Remove(kind=Kind.NETWORK, id="n"), code="in_use")
    assert list(snapshot.users_of(Kind.SECRET, "x")) == ["s1"]
    gone = after((Remove(kind=Kind.SERVICE, id="s1"), Remove(kind=Kind.SECRET, id="x")), snapshot=snapshot)
    assert "x" not in gone.secrets


NETWORK = NetworkAttachmentConfig(target="n")


def test_expect_rejects_a_missing_or_changed_object() -> None:
    snapshot = after((Put(object=Secret(id="x", spec=SecretSpec(name="x"))),))
    assert_refused(snapshot, Expect(kind=Kind.SECRET, id="y"), Put(object=service(web())), code="not_found")
    assert_refused(
        snapshot, Expect(kind=Kind.SECRET, id="x", base=3), code="version_conflict", naming="version 3"
    )
    after((Expect(kind=Kind.SECRET, id="x"), Put(object=service(web(secrets=("x",))))), snapshot=snapshot)


def test_ingress_port_cannot_be_claimed_by_a_second_service() -> None:
    port, host = (
        PortConfig(protocol="tcp", published_port=80),
        PortConfig(protocol="tcp", published_port=80, publish_mode="host"),
    )
    snapshot = after((ExpectPorts(service_id="s1", ports=(port,)), Put(object=service(web(ports=(port,))))))
    assert_refused(snapshot, ExpectPorts(service_id="s2", ports=(port,)), code="port_conflict", naming="s1")
    assert_refused(snapshot, ExpectPorts(service_id="s2", ports=(host,)), code="port_conflict", naming="s1")
    assert snapshot.ingress_port_owners[("tcp", 80)] == "s1"
    after((ExpectPorts(service_id="s1", ports=(port,)),), snapshot=snapshot)


def test_host_ports_may_be_shared_but_not_with_ingress() -> None:
    port, host = (
        PortConfig(protocol="tcp", published_port=80),
        PortConfig(protocol="tcp", published_port=80, publish_mode="host"),
    )
    snapshot = after((Put(object=service(web(ports=(host,)))),))
    after((ExpectPorts(service_id="s2", ports=(host,)),), snapshot=snapshot)
    assert_refused(snapshot, ExpectPorts(service_id="s2", ports=(port,)), code="port_conflict")


def test_volume_round_trips_through_a_snapshot_and_rejects_a_stale_update() -> None:
    snapshot = after((Put(object=Volume(id="data", primary_node="n1")),))
    fenced = StaleCopy(node_id="n1", since=5, name="data-old")
    move = VolumeMove(id="v1", target="n3", phase=MovePhase.SWITCHING)
    snapshot = after(
        (
            Put(
                object=Volume(
                    id="data",
                    primary_node="n2",
                    stale_copies=(fenced,),
                    move=move,
                    backup=VolumeBackup(id="b1", at=7),
                ),
                base=1,
            ),
        ),
        snapshot=snapshot,
    )
    assert_refused(
        snapshot,
        Put(object=Volume(id="data", primary_node="n3"), base=1),
        code="version_conflict",
        naming="version 2",
    )
    restored = SnapshotRestorer()
    for frame in encode(snapshot):
        restored.feed(frame)
    assert restored.finish().volumes == snapshot.volumes
    assert snapshot.volumes["data"].stale_copies == (fenced,)
    assert not after((Remove(kind=Kind.VOLUME, id="data", base=2),), snapshot=snapshot).volumes


def test_cluster_object_can_be_updated_but_not_replaced_or_removed() -> None:
    snapshot = after((Put(object=Cluster(id="c1")),))
    assert_refused(snapshot, Put(object=Cluster(id="c2"), base=1), code="cluster_mismatch", naming="c2")
    assert_refused(snapshot, Remove(kind=Kind.CLUSTER, id="c1"), code="not_removable")
    assert snapshot.cluster is not None
    assert snapshot.cluster.spec_version == 1
    snapshot = after((Put(object=Cluster(id="c1", feature_level=2), base=1),), snapshot=snapshot)
    assert snapshot.cluster is not None
    assert snapshot.cluster.spec_version == 1
    snapshot = after((Put(object=Cluster(id="c1", spec=ClusterSpec(name="x")), base=2),), snapshot=snapshot)
    assert snapshot.cluster is not None
    assert snapshot.cluster.spec_version == 3


def test_new_job_iteration_sets_the_last_execution_time() -> None:
    snapshot = after((Put(object=service(web(), job_status=JobStatus())),))
    snapshot = after(
        (
            Put(
                object=service(
                    web(), job_status=JobStatus(last_execution=1000), update_status=UpdateStatus()
                ),
                base=1,
            ),
        ),
        snapshot=snapshot,
    )
    assert snapshot.services["s1"].job_status == JobStatus(last_execution=1000)
    assert snapshot.services["s1"].update_status == UpdateStatus(started_at=2000)
    snapshot = after(
        (Put(object=service(web(), job_status=JobStatus(job_iteration=1)), base=2),), snapshot=snapshot
    )
    assert snapshot.services["s1"].job_status == JobStatus(job_iteration=1, last_execution=3000)


def test_recent_request_ids_are_tracked_up_to_a_limit() -> None:
    snapshot = after(
        (RecordRequest(request_id="r1", object_id="s1"), RecordRequest(request_id="r1", object_id="s2"))
    )
    assert snapshot.lookup_request("r1") == "s1"
    snapshot = after(
        tuple(
            RecordRequest(request_id=f"q{number}", object_id="s") for number in range(MAX_TRACKED_REQUESTS)
        ),
        snapshot=snapshot,
    )
    assert snapshot.lookup_request("r1") is None
    assert snapshot.lookup_request("q0") == "s"
    assert len(snapshot.requests) == MAX_TRACKED_REQUESTS == len(snapshot.request_order)


def test_changes_since_lists_changed_objects_or_returns_none_beyond_its_history() -> None:
    first = after((Put(object=service(web())),))
    second = after(
        (Put(object=task()), Put(object=Secret(id="x", spec=SecretSpec(name="x")))),
        (Remove(kind=Kind.SECRET, id="x"),),
        snapshot=first,
    )
    found = second.changes_since(first)
    assert found is not None
    assert (found.services, found.tasks, found.secrets, found.cluster) == (frozenset(), {"t1"}, {"x"}, False)
    assert not second.changes_since(second)
    assert first.changes_since(second) is None
    many = after(
        *(
            (TaskChange(id="t1", status=TaskStatus(message=str(number))),)
            for number in range(MAX_HISTORY_ENTRIES)
        ),
        snapshot=second,
    )
    assert many.changes_since(first) is None
    assert many.changes_since(second) is not None
