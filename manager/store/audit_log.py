"""The records that one log entry adds to the audit log. Pure.

Besides the entry's request, they describe each deployment that it starts or ends. The store derives these
itself, so that no client or controller can omit one. They outlive the revision, and never change.
"""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from manager.store.snapshot import AuditRecord
from shoal_common.api.stacks.deployments import (
    AUTOMATIC_AUTHOR,
    Deployment,
    DeploymentRecord,
    DeploymentSource,
    DeploymentState,
    Revision,
)

OUTCOME_VERBS = {
    DeploymentState.SUCCESSFUL: "succeeded",
    DeploymentState.FAILED: "failed",
    DeploymentState.SUPERSEDED: "was superseded",
}


class DeploymentChange(NamedTuple):
    revision: Revision
    before: Deployment | None
    after: Deployment


def add_deployments(
    requests: Sequence[AuditRecord], changes: Sequence[DeploymentChange]
) -> list[AuditRecord]:
    """Return the entry's records in the order of cause and effect, such as a failure before its rollback."""
    earlier, records, later = list[AuditRecord](), [*requests], list[AuditRecord]()
    for revision, before, after in changes:
        if revision.options.source is DeploymentSource.DRIFT:
            continue
        if before is None:
            start = record_start(revision)
            if records and records[-1].deployment is None:
                records[-1] = replace(records[-1], deployment=start.deployment)
            else:
                records.append(start)
            later += record_outcome(revision, after, at=after.updated_at)
        elif after.state is not DeploymentState.SUPERSEDED or before.state is DeploymentState.RUNNING:
            earlier += record_outcome(revision, after, at=after.updated_at)
    return [*earlier, *records, *later]


def record_start(revision: Revision) -> AuditRecord:
    return AuditRecord(
        version=revision.version,
        at=revision.created_at,
        actor=revision.author,
        action=f"stack deploy {revision.stack}",
        stack=revision.stack,
        deployment=_describe(revision),
    )


def record_outcome(revision: Revision, deployment: Deployment, *, at: int) -> Iterator[AuditRecord]:
    """Yield the record of the deployment's state, unless it is still running."""
    if verb := OUTCOME_VERBS.get(deployment.state):
        message = deployment.message if deployment.state is DeploymentState.FAILED else ""
        yield AuditRecord(
            version=deployment.version,
            at=at,
            actor=AUTOMATIC_AUTHOR,
            action=f"revision {revision.number} of {revision.stack} {verb}",
            stack=revision.stack,
            deployment=replace(_describe(revision), state=deployment.state, message=message, images={}),
        )


def _describe(revision: Revision) -> DeploymentRecord:
    return DeploymentRecord(
        number=revision.number,
        started_at=revision.created_at,
        summary=replace(revision.summary, files=()),
        images=revision.updated_images,
        commit=revision.origin.commit,
        rollback_to=revision.options.rollback_to,
    )
