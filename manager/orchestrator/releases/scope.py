"""What else belongs to a service's release: its migrations, and the services of the same build. Pure."""

import re

from manager.orchestrator.dependencies import HEALTHY, find_all_dependencies, get_pre_start_job
from manager.orchestrator.releases.outages import has_data
from manager.queries.services.image_versions import is_automatic_update
from manager.queries.services.references import ROLLBACK
from manager.queries.stacks.revisions import is_revisioned
from manager.store.snapshot import Snapshot
from shoal_common.api.objects import Service
from shoal_common.api.specs import STACK_LABEL, ServiceSpec
from shoal_common.api.stacks.deployments import Revision
from shoal_common.api.states import TaskState

_BUILD_TAG = re.compile("[0-9a-f]{12}")
"""A project tags each service's build with the ID of the image."""


def get_stack_revision(snapshot: Snapshot, service: Service) -> Revision | None:
    return snapshot.current_revision(service.spec.labels.get(STACK_LABEL, ""))


def was_restored(snapshot: Snapshot, service: Service) -> bool:
    """Return True if a stack rollback gave the service its spec, which no late failure may then undo."""
    revisions = snapshot.revisions_of(service.spec.labels.get(STACK_LABEL, ""))
    return any(item.version == service.state_version and item.options.rollback_to for item in revisions)


def is_past_migration(snapshot: Snapshot, service: Service) -> bool:
    """Return True if a rollback that only the web defaults ask for would go back past a migration."""
    revisions = reversed(snapshot.revisions_of(service.spec.labels.get(STACK_LABEL, "")))
    revision = next((item for item in revisions if item.version <= service.state_version), None)
    if revision is None or revision.options.rollback_on_failure or is_automatic_update(service):
        return False
    is_default = service.spec.name in revision.options.default_failure_actions
    return is_default and bool(list_release_migrations(snapshot, service))


def list_release_migrations(snapshot: Snapshot, service: Service) -> list[str]:
    """Return the migrations since the service's rollback target, which can be several failed releases ago."""
    target = (service.previous_spec or service.spec).task_template
    since = next((past.at for past in service.history if past.spec.task_template == target), 0)
    return list_migrations(snapshot, service, since)


def list_migrations(snapshot: Snapshot, service: Service, since: int) -> list[str]:
    """Return the jobs and pre-start hooks of the service or its build that completed after `since`."""
    stack = service.spec.labels.get(STACK_LABEL)
    related = {service.spec.name: service, **find_all_dependencies(snapshot, service)}
    builds = {get_build(service.spec), *(get_build(past.spec) for past in service.history[:1])}
    for other in snapshot.services_of_stack(stack).values() if stack else ():
        if is_revisioned(other) and get_build(other.spec) in builds:
            related[other.spec.name] = other
    jobs = (
        other if other.job_status is not None else get_pre_start_job(snapshot, other)
        for other in related.values()
    )
    return sorted(
        job.spec.name for job in jobs if job is not None and _has_completed_since(snapshot, job, since)
    )


def _has_completed_since(snapshot: Snapshot, job: Service, since: int) -> bool:
    if job.runs is not None and job.runs.schedule is not None:
        return False
    completed = snapshot.select_tasks(job.id, lambda task: task.state is TaskState.COMPLETE)
    # A task that a rollback skipped has no node.
    return any(task.node_id and task.created_at >= since for task in completed)


def list_followers(snapshot: Snapshot, service: Service) -> list[Service]:
    """Return the services that must roll back with this one, because one revision moved them to its build."""
    revisions = snapshot.revisions_of(service.spec.labels.get(STACK_LABEL, ""))
    revision = next((item for item in revisions if item.version == service.state_version), None)
    if revision is None or not _has_new_build(service):
        return []
    return [
        other
        for _, other in sorted(snapshot.services_of_stack(revision.stack).items())
        if other.id != service.id
        and other.state_version == revision.version
        and _has_new_build(other)
        and has_same_build(other, service)
        and _allows_rollback(other, revision)
        and not _is_one_shot(snapshot, other)
    ]


def may_be_upgrading_data(snapshot: Snapshot, revision: Revision) -> bool:
    """Return True if the revision gave a new image to a service with data, such as a database.

    Such a service converts its data when it starts, and its previous image may be unable to read the result.
    """
    return any(
        service.state_version == revision.version
        and service.job_status is None
        and _has_new_build(service)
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


def has_check(service: Service) -> bool:
    health = service.spec.task_template.container.healthcheck
    return service.extensions.readiness is not None or (health is not None and health.test[:1] != ("NONE",))


def has_same_build(first: Service, second: Service) -> bool:
    return get_build(first.spec) == get_build(second.spec)


def get_build(spec: ServiceSpec) -> str:
    """Return what identifies an image under any name: its digest or build tag, or else the whole name."""
    name, _, digest = spec.task_template.container.image.partition("@")
    tag = name.rpartition(":")[2]
    return digest or (tag if _BUILD_TAG.fullmatch(tag) else name)


def _has_new_build(service: Service) -> bool:
    return service.previous_spec is not None and get_build(service.previous_spec) != get_build(service.spec)


def _allows_rollback(service: Service, revision: Revision) -> bool:
    config = service.spec.update_config
    is_default = service.spec.name in revision.options.default_failure_actions
    return config is None or is_default or config.failure_action == ROLLBACK


def _is_one_shot(snapshot: Snapshot, service: Service) -> bool:
    """Return True for a job, or a service that has done its work, which a rollback would run again."""
    tasks = [task for task, _ in snapshot.sample_tasks(service.id)]
    has_finished = any(task.state is TaskState.COMPLETE for task in tasks) and not any(
        task.is_desired for task in tasks
    )
    return service.job_status is not None or has_finished
