"""Health checks for cluster backups, their verification, and an inactive restored cluster. No I/O."""

from collections.abc import Iterator

from cluster.api.cluster_backups import PENDING_RESTORE_NODE, ClusterRestore
from cluster.api.states import Kind
from manager.controlapi.cluster_backups import get_repository_access
from manager.diagnostics.checks.backups import has_missed_two_runs
from manager.diagnostics.checks.problem import Problem, Remediation, format_name_list
from manager.store.snapshot import Snapshot
from manager.volumes.cluster_backups.coverage import get_enabled_backups

_RUN = Remediation(
    code="back_up_cluster", text="Fix the cause, then back up again", command="shoal cluster backup run"
)
_VERIFY = Remediation(
    code="verify_backups",
    text="Repair or replace the repository, then verify it again",
    command="shoal cluster backup verify",
)
_ENABLE = Remediation(
    code="update_recovery_file",
    text="Write a current recovery file",
    command="shoal cluster backup enable REPOSITORY --credentials FILE --recovery-file FILE",
)
_RESUME = Remediation(
    code="resume_restore", text="Follow or continue the restore", command="shoal cluster restore FILE"
)
_ACTIVATE = Remediation(
    code="activate_cluster",
    text="Once the original cluster is shut down, activate this one",
    command="shoal cluster activate",
)


def check_cluster_backups(snapshot: Snapshot, now: int) -> Iterator[Problem]:
    if (restore := snapshot.cluster_restore) is not None:
        yield _check_restore(snapshot, restore)
        return
    if (backups := get_enabled_backups(snapshot)) is None:
        return
    access = get_repository_access(snapshot)
    if access is None or access.digest != backups.access_digest:
        reason = "the backup repository or its credentials have changed since the file was written"
        yield _make_problem("recovery-file", "the recovery file is outdated", reason, _ENABLE)
    if access is None:
        return
    result, verification = backups.result, backups.verification_result
    if result is not None and result.error:
        yield _make_problem(
            "cluster-backup-failed", "the last cluster backup is incomplete", result.error, _RUN
        )
    elif has_missed_two_runs(backups.schedule, backups.complete_as_of or backups.started_at, now):
        reason = "two scheduled backups have come due since the last complete one"
        yield _make_problem("cluster-backup-old", "the cluster has no recent backup", reason, _RUN)
    elif result is not None and result.stderr:
        yield _make_problem(
            "backups-stay", "expired cluster backups could not be removed", result.stderr, None
        )
    if verification is not None and verification.error:
        yield _make_problem(
            "verification-failed", "the backups failed their verification", verification.error, _VERIFY
        )


def _check_restore(snapshot: Snapshot, restore: ClusterRestore) -> Problem:
    volumes = (
        name for name, volume in snapshot.volumes.items() if volume.primary_node == PENDING_RESTORE_NODE
    )
    missing = sorted((*volumes, *restore.pending_images))
    if restore.holds_tasks or missing:
        reason = f"not restored yet: {format_name_list(missing)}" if missing else "tasks have not started yet"
        if restore.holds_tasks and len(snapshot.nodes) < restore.expected_nodes:
            reason = f"only {len(snapshot.nodes)} of {restore.expected_nodes} nodes have joined"
        return _make_problem(
            "cluster-restoring", "the restore of this cluster is unfinished", reason, _RESUME
        )
    reason = (
        "scheduled jobs, Git syncs, image updates, certificate renewals, DNS failover, alerts and backups "
        "are paused"
    )
    return _make_problem("cluster-inactive", "this restored cluster is not active", reason, _ACTIVATE)


def _make_problem(type_key: str, title: str, reason: str, remediation: Remediation | None) -> Problem:
    return Problem(
        type_key=type_key, kind=Kind.CLUSTER, ids=(), title=title, reason=reason, remediation=remediation
    )
