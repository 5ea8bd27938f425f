"""The audit log, as `shoal audit` and the timeline show it. Pure."""

from operator import attrgetter

from msgspec.structs import replace

from manager.store.audit_log import record_outcome, record_start
from manager.store.snapshot import AuditRecord, Snapshot
from shoal_common.api.stacks.deployments import (
    AUTOMATIC_AUTHOR,
    MAX_NAMED_SERVICES,
    DeploymentRecord,
    DeploymentSource,
    DeploymentState,
    Revision,
    revision_id,
)
from shoal_common.text.humanize import format_names


def list_records(snapshot: Snapshot) -> list[AuditRecord]:
    """Return the records, oldest first.

    Those that 2.0 wrote don't describe their deployment, so its revision does, for as long as it is retained.
    """
    records = [record for _, record in sorted(snapshot.audit_log.items())]
    bare = {record.version: index for index, record in enumerate(records) if record.deployment is None}
    ended = {(item.stack, item.deployment.started_at) for item in records if item.deployment}
    for revision in snapshot.revisions.values():
        index, deployment = bare.get(revision.version), snapshot.deployments[revision.id]
        if index is None or revision.options.source is DeploymentSource.DRIFT:
            continue
        actor = AUTOMATIC_AUTHOR if _is_automatic(snapshot, revision) else records[index].actor
        records[index] = replace(records[index], actor=actor, deployment=record_start(revision).deployment)
        if (revision.stack, revision.created_at) not in ended:
            records += record_outcome(revision, deployment, at=deployment.finished_at)
    return sorted(records, key=attrgetter("version"))


def _is_automatic(snapshot: Snapshot, revision: Revision) -> bool:
    """2.0 committed an automatic rollback together with the failure, in the name of the release's author."""
    abandoned = snapshot.deployments.get(revision_id(revision.stack, revision.rollback_from))
    return (
        abandoned is not None
        and abandoned.finished_at == revision.created_at
        and abandoned.state is DeploymentState.FAILED
    )


def describe_deployment(record: DeploymentRecord) -> str:
    """Return what a deployment changed, or the reason for its outcome."""
    if record.is_outcome:
        return record.message
    summary, images = record.summary, record.images
    updated = [f"{name} ({images[name]})" if images.get(name) else name for name in summary.updated]
    changed = (("created", summary.created), ("updated", updated), ("removed", summary.removed))
    details = [f"{verb} {format_names(names, MAX_NAMED_SERVICES)}" for verb, names in changed if names]
    return "; ".join([*details, f"commit {record.commit[:7]}"] if record.commit else details)
