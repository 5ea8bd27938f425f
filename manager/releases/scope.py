"""The scope of a service's release: who asked for its rollback, and what else changed with it. Pure."""

from msgspec.structs import replace

from manager.queries.availability.readiness_checks import has_check
from manager.queries.lifecycle.dependencies import HEALTHY, find_all_dependencies
from manager.queries.lifecycle.downgrades import explain_downgrade
from manager.queries.services.builds import has_new_build, has_same_build
from manager.queries.services.image_versions import is_automatic_update
from manager.queries.services.references import ROLLBACK
from manager.queries.services.secret_versions import get_file_references, with_data_versions
from manager.queries.services.verdicts import list_failures
from manager.queries.stacks.revisions import find_service_revision, is_revisioned, unpack_content
from manager.releases.outages import has_data
from manager.store.snapshot import Snapshot
from shoal_common.api.objects import PastSpec, Service
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.services.hooks import pre_start_job_name
from shoal_common.api.services.verdicts import Severity
from shoal_common.api.specs import STACK_LABEL, ServiceMode, ServiceSpec
from shoal_common.api.stacks.deployments import DeploymentSource, DeploymentState, Revision
from shoal_common.api.states import TaskState


def find_open_revision(snapshot: Snapshot, service: Service) -> Revision | None:
    """Return the stack's current revision, if a failure of the service can still fail it."""
    if (revision := snapshot.current_revision(service.spec.labels.get(STACK_LABEL, ""))) is None:
        return None
    deployment = snapshot.deployments[revision.id]
    if deployment.state is DeploymentState.RUNNING:
        return revision if service.spec.name in deployment.services else None
    is_open = deployment.state is DeploymentState.SUCCESSFUL and service.id in deployment.probation
    return revision if is_open else None


def is_rollback_requested(snapshot: Snapshot, service: Service) -> bool:
    """Return False if only the web defaults ask for the rollback of the service's release."""
    name, revisions = service.spec.name, snapshot.revisions_of(service.spec.labels.get(STACK_LABEL, ""))
    deploys = [item for item in revisions if item.options.source is not DeploymentSource.DRIFT]
    own = [item for item in deploys if name in (*item.summary.created, *item.summary.updated)] or deploys
    if not own or name not in own[-1].options.default_failure_actions:
        return True
    revision = find_open_revision(snapshot, service)
    has_flag = revision is not None and revision.options.rollback_on_failure
    return has_flag or is_automatic_update(service) or service.canaries is not None


def is_repeating_late_failure(snapshot: Snapshot, service: Service) -> bool:
    """Return True while a deployment tries a version again whose tasks have failed a release."""
    revision = find_open_revision(snapshot, service)
    if revision is None or snapshot.deployments[revision.id].state is not DeploymentState.RUNNING:
        return False
    if revision.options.rollback_to or service.spec.name in revision.summary.files:
        return False
    return any(item.severity is Severity.CONFIRMED and not item.site for item in list_failures(service))


def list_other_changes(snapshot: Snapshot, service: Service) -> list[str]:
    """Return the services, jobs and hooks whose changes or runs the service's own rollback would not undo.

    They count from the end of the version that it would restore, which can be several failed releases ago.
    """
    target = (service.previous_spec or service.spec).task_template
    past = next((past for past in service.history if past.spec.task_template == target), None)
    group = [service, *list_followers(snapshot, service)]
    own = {member.spec.name for member in group}
    changes = {pre_start_job_name(member.spec.name) for member in group if member.extensions.pre_start}
    for revision in snapshot.revisions_of(service.spec.labels.get(STACK_LABEL, "")):
        if past is None or _is_later(revision, past):
            summary = revision.summary
            changes |= {*summary.created, *summary.updated, *summary.removed} - own
            changes.update(list_jobs(snapshot, revision), (f"the files of {name}" for name in summary.files))
    return sorted(changes)


def _is_later(revision: Revision, past: PastSpec) -> bool:
    if revision.options.source is DeploymentSource.DRIFT:
        return revision.changed_at >= past.at
    # A revision's new secret or config can reach the service after the commit.
    has_replaced = revision.version > past.version and past.spec.name in revision.summary.updated
    return revision.created_at >= past.at or (has_replaced and past.spec.name not in revision.summary.files)


def list_jobs(snapshot: Snapshot, revision: Revision) -> list[str]:
    """Return the jobs and pre-start hooks that the revision ran. Any of them may be a migration."""
    services = filter(None, map(snapshot.services.get, snapshot.deployments[revision.id].services.values()))
    return sorted(
        pre_start_job_name(service.spec.name) if service.extensions.pre_start else service.spec.name
        for service in services
        if service.extensions.pre_start or (service.runs is None and _is_one_shot(snapshot, service))
    )


def list_followers(snapshot: Snapshot, service: Service) -> list[Service]:
    """Return the services that must roll back with this one, because one revision moved them to its build."""
    revision = find_service_revision(snapshot, service, service.state_version)
    if revision is None or not has_new_build(service):
        return []
    return [
        other
        for _, other in sorted(snapshot.services_of_stack(revision.stack).items())
        if other.id != service.id
        and other.state_version == revision.version
        and has_new_build(other)
        and has_same_build(other, service)
        and _allows_rollback(other, revision)
        and not _is_one_shot(snapshot, other)
        and not explain_downgrade(snapshot, other, other.previous_spec, [service])
    ]


def may_be_upgrading_data(snapshot: Snapshot, revision: Revision) -> bool:
    """Return True if the revision gave a new image to a service with data, such as a database.

    Such a service converts its data when it starts, and its previous image may be unable to read the result.
    """
    return any(
        service.state_version == revision.version
        and service.job_status is None
        and has_new_build(service)
        and has_data(snapshot, service)
        for service in snapshot.services_of_stack(revision.stack).values()
    )


def may_await_backend(snapshot: Snapshot, revision: Revision, service: Service) -> bool:
    """Return True if the revision replaced a stateless dependency, and nothing shows that it has started."""
    dependencies = find_all_dependencies(snapshot, service).values()
    # The managers know of an image's own health check only through this condition.
    checked = {
        item.service
        for other in (service, *dependencies)
        for item in other.extensions.depends_on
        if item.condition == HEALTHY
    }
    return any(
        task.is_desired and not task.status.open_ports
        for other in dependencies
        if other.state_version == revision.version and other.job_status is None
        if not (other.spec.name in checked or has_check(other) or has_data(snapshot, other))
        for task, _ in snapshot.sample_tasks(other.id)
    )


def _allows_rollback(service: Service, revision: Revision) -> bool:
    config = service.spec.update_config
    is_default = service.spec.name in revision.options.default_failure_actions
    return config is None or is_default or config.failure_action == ROLLBACK


def _is_one_shot(snapshot: Snapshot, service: Service) -> bool:
    """Return True for a job, or a service that has done its work, which a rollback would run again."""
    if service.runs is not None and service.runs.schedule is not None:
        return False  # no change of its spec starts a run
    tasks = [task for task, _ in snapshot.sample_tasks(service.id)]
    has_finished = any(task.state is TaskState.COMPLETE for task in tasks) and not any(
        task.is_desired for task in tasks
    )
    return service.job_status is not None or has_finished


def find_origin(snapshot: Snapshot, service: Service, version: int) -> Revision | None:
    """Return the last deploy up to the index `version` that changed the service."""
    for revision in reversed(snapshot.revisions_of(service.spec.labels.get(STACK_LABEL, ""))):
        is_deploy = revision.version <= version and revision.options.source is not DeploymentSource.DRIFT
        if is_deploy and service.spec.name in (*revision.summary.created, *revision.summary.updated):
            return revision
    return None


def list_later_changes(snapshot: Snapshot, revision: Revision) -> list[str]:
    """Return the services that someone has created, modified or removed since the revision."""
    services = snapshot.services_of_stack(revision.stack).values()
    changed = unpack_content(revision).services.keys() - {service.spec.name for service in services}
    changed.update(
        item.spec.name for item in services if is_revisioned(item) and was_modified(item, revision)
    )
    return sorted(changed)


def has_left_revision(snapshot: Snapshot, revision: Revision) -> bool:
    """Return True if a service has been changed since the revision, or has rolled itself back."""
    services = snapshot.services_of_stack(revision.stack).values()
    # Only the orchestrator's own rollback clears the previous spec.
    has_reverted = any(
        item.previous_spec is None and item.state_version > revision.version for item in services
    )
    return has_reverted or bool(list_later_changes(snapshot, revision))


def was_modified(service: Service, revision: Revision) -> bool:
    """Return True if the service has changed since the deploy, other than automatically or by scaling."""
    if service.state_version <= revision.version:
        return False
    states = [(service.spec, service.extensions)]
    # Only the orchestrator's own rollback clears the previous spec.
    if service.previous_spec is None and service.update_status is not None:
        states.clear()
    for past in service.history:
        if past.version <= revision.version:
            deployed = strip_automatic_changes(past.spec, past.extensions)
            return any(
                strip_automatic_changes(replace(spec, mode=past.spec.mode), extensions) != deployed
                or _has_newer_files(spec, revision)
                for spec, extensions in states
            )
        states.append((past.spec, past.extensions))
    return True  # created since, or modified so often that the history has no record of the deploy


def strip_automatic_changes(spec: ServiceSpec, extensions: Extensions) -> tuple[ServiceSpec, Extensions]:
    """Remove the differences caused by restarts, autoscaling and new secret and config versions."""
    template = replace(with_data_versions(spec.task_template, {}), force_update=0)
    mode = spec.mode if extensions.autoscale is None else ServiceMode()
    return replace(spec, task_template=template, mode=mode), extensions


def _has_newer_files(spec: ServiceSpec, revision: Revision) -> bool:
    deployed = {file.id: file.number for file in revision.files}
    return any(
        reference.data_version > deployed.get(reference.file_id, reference.data_version)
        for reference in get_file_references(spec.task_template)
    )
