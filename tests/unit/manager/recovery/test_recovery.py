"""Of a swarm that lost its quorum everything stays but the other managers, who are workers and down until
they come back.
"""

import pytest
from msgspec.structs import replace

from manager.diagnostics.checks.cluster.nodes import check_nodes
from manager.dispatcher.nodes import announced_absences, plan_node_updates
from manager.queries.availability.unconfirmed_tasks import AWAITING_RECONNECT_MESSAGE
from manager.raft.bootstrap import bootstrap
from manager.raft.core.configuration import Configuration, Member, MemberId
from manager.recovery.recovery import (
    build_manager_report,
    explain_unsafe_recovery,
    force_new_cluster,
    get_peer_managers,
    is_fenced,
    plan_forced_recovery,
    plan_unfence,
    replay_log,
    should_fence,
)
from manager.store.snapshot import EMPTY_SNAPSHOT, Snapshot
from shoal_common.api.changes import ChangeSet, Put, encode_entry
from shoal_common.api.contracts import ManagerReport, ObjectSummary
from shoal_common.api.errors import FailedPrecondition
from shoal_common.api.ids import Id, id_from_bytes
from shoal_common.api.objects import Node, NodeStatus, RaftMember, Secret, Volume
from shoal_common.api.operations.recoveries import LastChange
from shoal_common.api.specs import NodeSpec, SecretSpec
from shoal_common.api.states import Availability, Kind, NodeState, Role
from shoal_common.api.storage.volumes import StaleCopy, VolumeMove
from testkit.assertions import GoldenTable, mentions, raises_code
from testkit.fakes.memory_raft import MemoryStorage
from testkit.snapshots import apply_changes, new_cluster

GOLDEN = GoldenTable("quorum_messages")
CLUSTER, ME, LOST, DEMOTED, WORKER, NEW = (id_from_bytes(bytes([number]) * 16) for number in range(1, 7))


def node(
    node_id: Id, role: Role, *, addr: str = "", availability: Availability = Availability.ACTIVE
) -> Node:
    return Node(
        id=node_id,
        spec=NodeSpec(role=role, availability=availability),
        status=NodeStatus(state=NodeState.READY, addr="10.0.0.9"),
        certified_role=role,
        member=RaftMember(addr=addr) if addr else None,
    )


OBJECTS = (
    new_cluster(id=CLUSTER),
    node(ME, Role.MANAGER, addr="10.0.0.1:2377", availability=Availability.DRAIN),
    node(LOST, Role.MANAGER, addr="10.0.0.2:2377"),
    node(DEMOTED, Role.WORKER, addr="10.0.0.3:2377"),
    node(WORKER, Role.WORKER),
    Secret(id=id_from_bytes(b"secret-id-bytes!"), spec=SecretSpec(name="password", data=b"hunter2")),
)
FOUNDED = encode_entry(ChangeSet(at=1, changes=tuple(Put(object=one) for one in OBJECTS)))


def storage() -> MemoryStorage:
    disk = MemoryStorage()
    bootstrap(
        disk,
        [
            Member(id=MemberId(ME), address="10.0.0.1:2377"),
            Member(id=MemberId(LOST), address="10.0.0.2:2377"),
        ],
        [FOUNDED],
    )
    return disk


def after(snapshot: Snapshot, me: Id, addr: str) -> Snapshot:
    changes = plan_forced_recovery(snapshot, local_id=me, addr=addr, data_path_addr="10.0.0.7", at=2)
    return apply_changes(snapshot, *changes, at=2)


def test_the_others_lose_their_place_and_are_fenced() -> None:
    then = after(replay_log(storage()), ME, "10.0.0.1:2377")
    for lost in (LOST, DEMOTED):
        row = then.nodes[lost]
        assert (row.member, row.spec.role, row.status.message) == (
            None,
            Role.WORKER,
            AWAITING_RECONNECT_MESSAGE,
        )
    assert then.nodes[LOST].certified_role is Role.MANAGER, (
        "its certificate still says so, with which it can get another one"
    )
    assert then.cluster is not None
    assert set(then.cluster.fenced) == {LOST, DEMOTED}


def test_no_volume_is_copied_or_removed_until_somebody_says_so() -> None:
    """Moves may have gone on since: the target of one, and what was an old copy then, may have the newest
    data.
    """
    copies = (StaleCopy(node_id=WORKER, until=7), StaleCopy(node_id=LOST))
    moving = Volume(
        id="data",
        primary_node=ME,
        has_data=True,
        stale_copies=copies,
        move=VolumeMove(id="m1", target=WORKER),
    )
    then = after(apply_changes(replay_log(storage()), Put(object=moving)), ME, "10.0.0.1:2377").volumes[
        "data"
    ]
    assert (then.primary_node, then.move, {copy.until for copy in then.stale_copies}) == (ME, None, {0})
    assert then.last_move is not None
    assert then.last_move.error


def test_the_addresses_of_the_lost_managers_are_stored() -> None:
    cluster = after(replay_log(storage()), ME, "10.0.0.1:2377").cluster
    assert cluster is not None
    assert cluster.recoveries[0].excluded_managers == {LOST: "10.0.0.2:2377", DEMOTED: "10.0.0.3:2377"}


def test_workers_secrets_and_our_own_settings_stay_as_they_are() -> None:
    snapshot = replay_log(storage())
    then = after(snapshot, ME, "10.0.0.7:2377")
    assert then.nodes[WORKER].spec == snapshot.nodes[WORKER].spec
    assert then.secrets == snapshot.secrets
    mine = then.nodes[ME]
    assert (mine.spec.availability, mine.member, mine.data_path_addr) == (
        Availability.DRAIN,
        RaftMember(addr="10.0.0.7:2377"),
        "10.0.0.7",
    )


def test_a_manager_that_was_down_before_is_not_waited_for() -> None:
    snapshot = replay_log(storage())
    lost = replace(snapshot.nodes[LOST], status=NodeStatus(state=NodeState.DOWN))
    snapshot = apply_changes(snapshot, Put(object=lost, base=lost.version), at=2)
    row = after(snapshot, ME, "10.0.0.1:2377").nodes[LOST]
    assert (row.status.state, row.status.restart_window) == (NodeState.DOWN, 0)
    assert "forced" in row.status.message


@pytest.mark.parametrize(("address", "seconds"), [("10.0.0.1:2377", 60), ("10.0.0.7:2377", 600)])
def test_nodes_are_waited_for_longer_where_they_do_not_look(address: str, seconds: int) -> None:
    """Their tasks still run, and may not be started beside them."""
    then = after(replay_log(storage()), ME, address)
    assert announced_absences(then) == dict.fromkeys((LOST, DEMOTED, WORKER), seconds)
    [waiting] = [trouble for trouble in check_nodes(then) if WORKER in trouble.ids]
    assert mentions(waiting.reason, f"{seconds // 60} min")


def test_an_old_state_waits_for_an_operator_and_says_so_until_all_nodes_are_back() -> None:
    """Nodes may have another CA by now, or follow another manager: only `shoald recover` on their hosts can
    tell.
    """
    snapshot = replay_log(storage())
    then = apply_changes(
        snapshot,
        *plan_forced_recovery(
            snapshot, local_id=ME, addr="10.0.0.1:2377", data_path_addr="", at=2, is_stale=True
        ),
        at=2,
    )
    assert set(announced_absences(then).values()) == {600}
    lost = apply_changes(then, *plan_node_updates(then, {}, [WORKER]), at=3)
    for state in (then, lost):
        [trouble] = [trouble for trouble in check_nodes(state) if WORKER in trouble.ids]
        assert AWAITING_RECONNECT_MESSAGE in trouble.reason
        assert trouble.remediation is not None
        assert trouble.remediation.command == "shoald recover"


def test_a_new_machine_takes_over_and_all_managers_of_before_are_lost() -> None:
    then = after(replay_log(storage()), NEW, "10.0.0.7:2377")
    assert (then.nodes[NEW].spec.role, then.nodes[NEW].certified_role) == (Role.MANAGER, Role.MANAGER)
    assert then.cluster is not None
    assert set(then.cluster.fenced) == {ME, LOST, DEMOTED}


def test_a_manager_that_is_forced_after_it_was_fenced_is_so_no_more() -> None:
    then = after(after(replay_log(storage()), NEW, "10.0.0.7:2377"), ME, "10.0.0.1:2377")
    assert then.cluster is not None
    assert set(then.cluster.fenced) == {NEW, LOST, DEMOTED}


def test_a_fence_stands_until_the_node_is_a_member_anew_and_is_lifted_then() -> None:
    then = after(replay_log(storage()), ME, "10.0.0.1:2377")
    assert is_fenced(then, LOST)
    assert not is_fenced(then, WORKER)
    row = then.nodes[LOST]
    lift = plan_unfence(then, LOST)
    assert lift is not None
    member = Put(object=replace(row, member=RaftMember(addr="10.0.0.2:2377")), base=row.version)
    joined = apply_changes(then, member, at=3)
    assert not is_fenced(joined, LOST)
    lifted = apply_changes(joined, lift, at=3)
    assert lifted.cluster is not None
    assert lifted.cluster.fenced == (DEMOTED,)
    assert plan_unfence(lifted, LOST) is None


def test_only_a_member_calls_another_one_fenced_and_never_a_member() -> None:
    """A member that reads its log passes the time when the other had not joined again yet. If it said so, the
    other would empty a log that counts.
    """
    then = after(replay_log(storage()), ME, "10.0.0.7:2377")
    mine, theirs = Member(id=MemberId(ME), address="a:1"), Member(id=MemberId(LOST), address="b:1")
    assert should_fence(then, Configuration(members=(mine,)), LOST, local_id=MemberId(ME))
    assert not should_fence(then, Configuration(members=(mine, theirs)), LOST, local_id=MemberId(ME))
    assert not should_fence(then, Configuration(), LOST, local_id=MemberId(ME))
    assert not should_fence(then, Configuration(members=(mine,)), WORKER, local_id=MemberId(ME))


def test_what_was_written_is_what_the_next_start_reads() -> None:
    disk = storage()
    snapshot = replay_log(disk)
    force_new_cluster(disk, snapshot, local_id=ME, addr="10.0.0.7:2377", data_path_addr="10.0.0.7", at=5)
    then = replay_log(disk)
    assert then.nodes[ME].member == RaftMember(addr="10.0.0.7:2377")
    assert then.nodes[LOST].member is None
    assert then.secrets == snapshot.secrets


def test_a_manager_that_has_nothing_yet_cannot_go_on() -> None:
    with raises_code(FailedPrecondition, "no_cluster_state"):
        plan_forced_recovery(EMPTY_SNAPSHOT, local_id=ME, addr="10.0.0.1:2377", data_path_addr="", at=2)


# -- before that, the others are asked -----------------------------------------------------------------------
PASSWORD = ObjectSummary(Kind.SECRET, id_from_bytes(b"secret-id-bytes!"), "password")
MADE_SINCE = tuple(ObjectSummary(Kind.CONFIG, id_from_bytes(name.encode() * 16), name) for name in "abcdefg")


def test_a_log_on_the_disk_says_what_it_has_and_who_else_there_was() -> None:
    disk = storage()
    snapshot = replay_log(disk)
    assert build_manager_report(disk.load(), snapshot) == ManagerReport(
        last_entry=(1, snapshot.version),
        objects=(PASSWORD,),
        managers=get_peer_managers(snapshot, ""),
        last_change=LastChange(index=snapshot.version),
    )
    assert get_peer_managers(snapshot, ME) == {LOST: "10.0.0.2:2377", DEMOTED: "10.0.0.3:2377"}


@pytest.mark.parametrize(
    ("others", "case"),
    [
        ({}, ""),
        ({"m2": ManagerReport(last_entry=(3, 9))}, ""),
        ({"m2": ManagerReport(leader="m3", last_entry=(3, 8))}, "another manager knows a leader"),
        (
            {"m2": ManagerReport(leader="m2", last_entry=(3, 12), objects=(PASSWORD, *MADE_SINCE[:2]))},
            "the leader has more objects",
        ),
        (
            {
                "m2": ManagerReport(last_entry=(3, 10)),
                "m4": ManagerReport(
                    last_entry=(4, 1), objects=(*MADE_SINCE, ObjectSummary(Kind.SERVICE, ME, "web"))
                ),
            },
            ("another manager has a newer log"),
        ),
    ],
)
def test_what_speaks_against_going_on_alone(others: dict[str, ManagerReport], case) -> None:
    reason = explain_unsafe_recovery(ManagerReport(last_entry=(3, 9), objects=(PASSWORD,)), others)
    assert bool(reason) == bool(case)
    if case:
        GOLDEN.check(f"forced cluster: {case}", reason)
