"""Health checks for cluster backups, their verification, and an inactive restored cluster. No I/O."""

from collections.abc import Iterator, Mapping

from msgspec.structs import replace

from manager.controlapi.storage.backup_repository import BACKUP_SETUP_COMMAND
from manager.controlapi.storage.cluster_backups import get_repository_access
from manager.data.copy_records import is_pending, list_backup_units
from manager.data.omissions import Omission
from manager.diagnostics.checks.storage.backups import RETRY_NOTE, has_missed_two_runs
from manager.diagnostics.problem import Problem, Remediation, format_name_list
from manager.queries.backups.copies import get_enabled_backups
from manager.store.snapshot import Snapshot
from manager.volumes.cluster_backups.copy_placement import is_unplaced
from manager.volumes.cluster_backups.coverage import (
    AT_RISK,
    can_cover_more,
    find_gaps,
    find_uncovered_data,
    list_undecided_paths,
)
from manager.volumes.cluster_backups.plan import (
    ONLY_OMITTED,
    ONLY_SUSPECT,
    describe_failures,
    list_failed_volumes,
    suggest_opt_out,
)
from shoal_common.api.states import Kind
from shoal_common.api.storage.cluster_backups import PENDING_RESTORE_NODE, ClusterRestore
from shoal_common.text.suggestion import Suggestion

_RUN = Remediation(
    code="back_up_cluster", text="Fix the cause, then back up again", command=Suggestion("cluster backup run")
)
_VERIFY = Remediation(
    code="verify_backups",
    text="Fix the cause, then verify the backups again",
    command=Suggestion("cluster backup verify"),
)
_ENABLE = Remediation(
    code="update_recovery_file",
    text="Write a current recovery file",
    command=BACKUP_SETUP_COMMAND,
)
_COVER_ALL = Remediation(
    code="cover_all_volumes",
    text="Also back up the directories of projects and databases",
    command=Suggestion("cluster backup run --cover-all"),
)
_LIST_OMISSIONS = Remediation(
    code="list_uncovered_data",
    text="Keep any data that you need in a named volume. To see the whole list, run",
    command=Suggestion("cluster backup status"),
)
_RESUME = Remediation(
    code="resume_restore", text="Follow or continue the restore", command=Suggestion("cluster restore FILE")
)
_ACTIVATE = Remediation(
    code="activate_cluster",
    text="Once the original cluster is shut down, activate this one",
    command=Suggestion("cluster activate"),
)


def check_cluster_backups(snapshot: Snapshot, now: int) -> Iterator[Problem]:
    if (restore := snapshot.cluster_restore) is not None:
        yield _check_restore(snapshot, restore)
        return
    if (backups := get_enabled_backups(snapshot)) is None:
        return
    yield from _check_coverage(snapshot)
    yield from _check_waiting_copies(snapshot)
    access = get_repository_access(snapshot)
    if access is None or access.digest != backups.access_digest:
        reason = "the backup repository or its credentials have changed since the file was written"
        yield _make_problem("recovery-file", "the recovery file is outdated", reason, _ENABLE)
    if access is None:
        return
    result, verification = backups.result, backups.verification_result
    # `backups` reports a suspect backup, with the remedy that also completes this one.
    is_suspect = result is not None and result.code == ONLY_SUSPECT
    is_omitting = result is not None and result.code == ONLY_OMITTED
    error = "" if result is None or is_suspect or is_omitting else result.error
    if error := error or "; ".join(describe_failures(snapshot, list_failed_volumes(snapshot))):
        problem = _make_problem("cluster-backup-failed", "the last cluster backup is incomplete", error, _RUN)
        yield replace(problem, context=RETRY_NOTE)
    elif is_omitting and (gaps := find_gaps(snapshot)):
        reason = f"it leaves out {format_name_list([f'{name} ({reason})' for name, reason in gaps.items()])}"
        yield _make_problem(
            "cluster-backup-failed", "the last cluster backup is incomplete", reason, _suggest_closing(gaps)
        )
    elif not (is_suspect or is_omitting) and has_missed_two_runs(
        backups.schedule, backups.complete_as_of or backups.started_at, now
    ):
        reason = "two scheduled backups have come due since the last complete one"
        yield _make_problem("cluster-backup-old", "the cluster has no recent backup", reason, _RUN)
    elif (
        result is not None
        and result.stderr
        and not any(one.retention_failure for one in list_backup_units(snapshot))
    ):
        yield _make_problem(
            "backups-stay", "expired cluster backups could not be removed", result.stderr, None
        )
    if verification is not None and verification.error:
        yield _make_problem(
            "verification-failed", "the backups failed their verification", verification.error, _VERIFY
        )


def _suggest_closing(gaps: Mapping[str, Omission]) -> Remediation:
    for name, reason in gaps.items():
        if reason in (Omission.REMOTE, Omission.SINGLE_FILE):
            text = "Back up that data in another way, and opt each volume or path out"
            return Remediation(code="opt_out_of_backups", text=text, command=suggest_opt_out(name))
        if reason is Omission.UNCONFIRMED:
            text = "Back up again once all nodes answer. If you know which one has the volume, select it"
            command = Suggestion("volume set-primary", name, "NODE")
            return Remediation(code="select_backed_up_copy", text=text, command=command)
    return _RUN


def _check_waiting_copies(snapshot: Snapshot) -> Iterator[Problem]:
    if names := sorted(copy.id for copy in snapshot.copies.values() if is_unplaced(copy)):
        remediation = Remediation(
            code="forget_copy",
            text="Add a node that can run their services, or give each copy up",
            command=Suggestion("volume forget", names[0]),
        )
        reason = f"no node is left for {format_name_list(names)}"
        yield replace(
            _make_problem("cluster-restoring", "some copies are not restored yet", reason, remediation),
            is_note=True,
        )


def _check_coverage(snapshot: Snapshot) -> Iterator[Problem]:
    at_risk = {name: reason for name, reason in find_uncovered_data(snapshot).items() if reason in AT_RISK}
    if not at_risk:
        return
    remediation = _LIST_OMISSIONS
    if can_cover_more(snapshot, at_risk):
        remediation = _COVER_ALL
    elif path := next((name for name in list_undecided_paths(snapshot) if name in at_risk), ""):
        remediation = Remediation(
            code="choose_host_paths",
            text="Add each host path that you need, and leave the others out with --skip-host-path",
            command=Suggestion("cluster backup run --host-path", path),
        )
    problem = _make_problem(
        "cluster-backup-partial",
        "cluster backups leave out data that services write",
        format_name_list([f"{name} ({reason})" for name, reason in at_risk.items()]),
        remediation,
    )
    yield replace(problem, is_note=True)


def _check_restore(snapshot: Snapshot, restore: ClusterRestore) -> Problem:
    volumes = (
        name for name, volume in snapshot.volumes.items() if volume.primary_node == PENDING_RESTORE_NODE
    )
    copies = (one.id for one in snapshot.copies.values() if is_pending(one) and not is_unplaced(one))
    missing = sorted((*volumes, *copies, *restore.pending_images))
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
    if snapshot.cluster and snapshot.cluster.teams and snapshot.cluster.teams.teams:
        reason += ". Team members need team-hosts in the managers' daemon.json, which is not restored"
    return _make_problem("cluster-inactive", "this restored cluster is not active", reason, _ACTIVATE)


def _make_problem(type_key: str, title: str, reason: str, remediation: Remediation | None) -> Problem:
    return Problem(
        type_key=type_key, kind=Kind.CLUSTER, ids=(), title=title, reason=reason, remediation=remediation
    )
