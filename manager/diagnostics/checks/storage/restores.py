"""Names a restore in the problems that follow it, because a rollback would not undo it. No I/O."""

from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from manager.data.volumes import service_mounts_volume
from manager.diagnostics.problem import Problem, Remediation, format_name_list
from manager.queries.backups.backup_revisions import describe_changes_since
from manager.store.snapshot import Snapshot
from shoal_common.api.objects import Service, Volume
from shoal_common.api.specs import SECOND, STACK_LABEL
from shoal_common.api.stacks.deployments import DeploymentState
from shoal_common.text.suggestion import Suggestion

RECENT_RESTORE_PERIOD = 3600 * SECOND
_SYMPTOMS = (
    *("high_error_rate", "requests_hanging"),
    *("crash_loop", "task_failed", "task_not_ready", "port_not_listening"),
)


def name_restores(snapshot: Snapshot, problems: Sequence[Problem], now: int) -> Iterator[Problem]:
    """Add the restore to each failure of an application whose latest change it was."""
    restored = [volume for volume in snapshot.volumes.values() if _is_recently_restored(volume, now)]
    for problem in problems:
        is_symptom = restored and problem.code in _SYMPTOMS and problem.ids and not problem.is_note
        service = snapshot.services.get(problem.ids[0]) if is_symptom else None
        volumes = [] if service is None else _find_last_restore(snapshot, service, restored)
        if service is None or not volumes or not _can_undo(snapshot, volumes[0].previous_files[-1].at):
            yield problem
            continue
        times = {volume.id: volume.previous_files[-1].backup_at for volume in volumes}
        facts = (
            f"the data in {format_name_list([*times])} was restored within the last hour",
            *describe_changes_since(snapshot, times),
        )
        remediation = Remediation(
            code="undo_restore",
            text="If the restored data is the cause, make the settings match it, or undo the restore",
            command=_suggest_undo(service, volumes),
            details={"volumes": [*times]},
        )
        yield replace(problem, context="; ".join(facts), remediation=remediation)


def _is_recently_restored(volume: Volume, now: int) -> bool:
    if not volume.previous_files:
        return False
    files = volume.previous_files[-1]
    return files.backup_at != 0 and now - files.at < RECENT_RESTORE_PERIOD


def _can_undo(snapshot: Snapshot, at: int) -> bool:
    """A restore is undone as a whole, so each of its volumes must be idle and beside the replaced files."""
    return all(
        volume.restore is None and volume.move is None and files.node_id == volume.primary_node
        for volume in snapshot.volumes.values()
        for files in volume.previous_files
        if files.at == at
    )


def _find_last_restore(snapshot: Snapshot, service: Service, restored: Sequence[Volume]) -> list[Volume]:
    """Return the volumes of the last restore in the service's stack, unless a release explains more."""
    stack = service.spec.labels.get(STACK_LABEL, "")
    peers = [other for other in snapshot.services.values() if other.spec.labels.get(STACK_LABEL) == stack]
    own = [
        volume
        for volume in restored
        if any(service_mounts_volume(snapshot, user, volume.id) for user in (service, *peers))
    ]
    at = max((volume.previous_files[-1].at for volume in own), default=0)
    if service.created_at > at or (service.update_status and service.update_status.started_at > at):
        return []
    if (revision := snapshot.current_revision(stack)) is not None:
        deployment = snapshot.deployments[revision.id]
        had_failed = deployment.state is DeploymentState.FAILED and deployment.finished_at < at
        if had_failed or revision.created_at > at:
            return []
    return sorted((volume for volume in own if volume.previous_files[-1].at == at), key=lambda one: one.id)


def _suggest_undo(service: Service, volumes: Sequence[Volume]) -> Suggestion:
    name, *others = {volume.previous_files[-1].service_name for volume in volumes}
    if others:
        return Suggestion("project restore --undo", project=service.spec.labels.get(STACK_LABEL, ""))
    if name:
        return Suggestion("service restore --undo", name)
    return Suggestion("volume restore --backup former", volumes[0].id)
