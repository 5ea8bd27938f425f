"""The audit log records who ran each command. It is bounded, and is included in snapshots."""

from manager.controlapi.control import admit
from manager.store.apply import apply_change_set
from manager.store.frames import SnapshotRestorer, encode
from manager.store.snapshot import EMPTY_SNAPSHOT, MAX_AUDIT_RECORDS
from shoal_common.api.access.teams import Team, TeamRole, Teams
from shoal_common.api.changes import AuditEntry, ChangeSet
from shoal_common.api.commands import AsUser, AttributedCommand, CreateSecret, RemoveSecret
from shoal_common.api.objects import Node, Secret
from shoal_common.api.specs import SecretSpec
from testkit.snapshots import apply_changes, new_cluster, snapshot_with


def test_audit_log_keeps_the_latest_entries_and_survives_a_snapshot() -> None:
    snapshot = EMPTY_SNAPSHOT
    for number in range(MAX_AUDIT_RECORDS + 3):
        snapshot, _ = apply_change_set(
            snapshot, number + 1, ChangeSet(at=number, changes=(AuditEntry(actor="ann", action=str(number)),))
        )
    assert (len(snapshot.audit_log), min(snapshot.audit_log), snapshot.audit_log_end) == (
        MAX_AUDIT_RECORDS,
        3,
        MAX_AUDIT_RECORDS + 3,
    )
    assert (snapshot.audit_log[3].action, snapshot.audit_log[3].version, snapshot.audit_log[3].at) == (
        "3",
        4,
        3,
    )
    restored = SnapshotRestorer()
    for frame in encode(snapshot):
        restored.feed(frame)
    after = restored.finish()
    assert (after.audit_log, after.audit_log_end) == (snapshot.audit_log, snapshot.audit_log_end)


def test_attributed_command_adds_one_audit_entry_to_its_change_set() -> None:
    team = Team(name="shop", stacks=("shop",), members={"ann": TeamRole.DEPLOY})
    snapshot = snapshot_with(
        new_cluster(teams=Teams(teams=(team,))),
        Node(id="n"),
        Secret(id="old", spec=SecretSpec(name="shop_old")),
    )
    create = AsUser(person="ann", command=CreateSecret(id="new", spec=SecretSpec(name="shop_key", data=b"x")))
    for command in (create, RemoveSecret(id="old")):
        admission = admit(snapshot, AttributedCommand(by="ann on m1", command=command))
        assert len([one for one in admission.changes if isinstance(one, AuditEntry)]) == 1
        snapshot = apply_changes(snapshot, *admission.changes)
        assert admit(snapshot, AttributedCommand(by="ann on m1", command=command)).changes == ()  # a retry
    assert [(deed.actor, deed.action, deed.stack) for _, deed in sorted(snapshot.audit_log.items())] == [
        ("ann on m1", "secret create shop_key", "shop"),
        ("ann on m1", "secret rm shop_old", "shop"),
    ]
