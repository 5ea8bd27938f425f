"""Usage of secret and config versions by services and tasks. Performs no I/O."""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence

from msgspec import Struct

from manager.queries.services.secret_versions import (
    find_outdated_references,
    get_file_references,
    resolve_file_reference,
)
from manager.secrets.secret_consumers import iter_secret_consumers
from manager.store.snapshot import Snapshot
from shoal_common.api.ids import Id
from shoal_common.api.objects import Config, Secret, Service, Task
from shoal_common.api.specs import TaskSpec
from shoal_common.api.states import Kind

MAX_LISTED_TASKS = 5


class VersionUsage(Struct, frozen=True, kw_only=True, gc=False):
    """Usage of one secret or config version, as shown by `shoal secret inspect`."""

    number: int
    at: int
    """Creation time of the version."""
    services: tuple[str, ...]
    """Names of the services that use this version."""
    tasks: int
    """Number of tasks that use this version or will start with it."""
    returns: tuple[str, ...]
    """Names of other services that can roll back to this version."""


def list_version_usage(snapshot: Snapshot, kind: Kind, file: Secret | Config) -> tuple[VersionUsage, ...]:
    """Return the usage of each stored version, newest first."""
    created_at = {revision.number: revision.at for revision in file.versions.earlier}
    created_at[file.versions.number] = file.versions.at or file.created_at

    service_versions = (
        _find_direct_consumers(snapshot, file.spec.name, file.versions.number) if kind is Kind.SECRET else {}
    )
    task_counts: Counter[int] = Counter()
    for service_id, service in snapshot.users_of(kind, file.id).items():
        service_versions[service.spec.name] = _get_spec_version(service.spec.task_template, file.id)
        task_counts.update(
            get_task_versions(snapshot, task).get(file.id, 0)
            for task in _iter_active_tasks(snapshot, service_id)
        )
    rollback_versions = {
        service.spec.name: set(_iter_rollback_versions(service, file.id))
        for service in snapshot.services.values()
    }

    result = []
    for number, timestamp in sorted(created_at.items(), reverse=True):
        services = sorted(name for name, version in service_versions.items() if version == number)
        rollback_services = sorted(
            name for name in rollback_versions if number in rollback_versions[name] and name not in services
        )
        result.append(
            VersionUsage(
                number=number,
                at=timestamp,
                services=tuple(services),
                tasks=task_counts[number],
                returns=tuple(rollback_services),
            )
        )
    return tuple(result)


def _find_direct_consumers(snapshot: Snapshot, secret: str, latest: int) -> dict[str, int]:
    """Map services that reference the secret in an option, such as a certificate, to its latest version."""
    consumers = (
        reader
        for reader in iter_secret_consumers(snapshot)
        if reader.kind is Kind.SERVICE and reader.secret == secret
    )
    return {snapshot.services[reader.id].spec.name: latest for reader in consumers}


def get_task_versions(snapshot: Snapshot, task: Task) -> Mapping[Id, int]:
    """Return the version of each secret and config that a task currently uses, by ID."""
    version = task.template_version
    # Hot reload in progress: the task keeps its old files until it reports the new ones.
    if not task.has_current_files:
        older = [other for other in snapshot.template_versions.get(task.service_id, ()) if other != version]
        version = task.status.files_version or max(older, default=version)
    template = snapshot.templates.get((task.service_id, version)) or snapshot.template_of(task)
    return {reference.file_id: reference.data_version for reference in get_file_references(template.spec)}


def get_versions_by_name(snapshot: Snapshot, spec: TaskSpec) -> dict[str, int]:
    """Return the spec's versions by kind and name, omitting secrets and configs with only one version."""
    versions = {}
    for reference in get_file_references(spec):
        file = resolve_file_reference(snapshot, reference)
        if file is not None and file.versions.number > 1:
            versions[f"{reference.kind} {reference.name}"] = reference.data_version
    return versions


def describe_version_changes(before: Service, after: Service) -> str:
    """Describe the secret and config version changes between two revisions of a service, if any."""
    old_versions = {
        reference.file_id: reference.data_version
        for reference in get_file_references(before.spec.task_template)
    }
    changes = []
    for reference in dict.fromkeys(get_file_references(after.spec.task_template)):
        old, new = old_versions.get(reference.file_id), reference.data_version
        if old is not None and old != new:
            changes.append(f"{reference.kind} {reference.name}: version {old} -> {new}")
    return ", ".join(changes)


def explain_version_status(snapshot: Snapshot, service: Service) -> Iterator[str]:
    """Yield diagnostics for tasks on outdated versions, versions not yet adopted, and reload errors."""
    active_tasks = sorted(
        _iter_active_tasks(snapshot, service.id), key=lambda task: (task.slot, task.node_id, task.id)
    )
    for reference in dict.fromkeys(get_file_references(service.spec.task_template)):
        outdated_tasks: dict[int, list[str]] = {}
        for task in active_tasks:
            number = get_task_versions(snapshot, task).get(reference.file_id, reference.data_version)
            if number != reference.data_version:
                outdated_tasks.setdefault(number, []).append(_task_name(service, task))
        for number, names in sorted(outdated_tasks.items()):
            yield (
                f"{reference.kind} {reference.name}: version {number} is still used by "
                f"{_format_task_list(names)}; updating to version {reference.data_version}"
            )
    for reference, latest in find_outdated_references(snapshot, service.spec.task_template):
        if service.skipped_data_versions.get(reference.file_id, 0) >= latest:
            yield (
                f"{reference.kind} {reference.name}: rolled back to version {reference.data_version}; "
                f"waiting for a version newer than {latest}"
            )
        else:
            yield f"{reference.kind} {reference.name}: update to version {latest} is pending"
    for task in active_tasks:
        if task.status.files_error:
            yield f"{_task_name(service, task)}: {task.status.files_error}"


def _task_name(service: Service, task: Task) -> str:
    return f"{service.spec.name}.{task.slot or task.node_id}"


def _format_task_list(names: Sequence[str]) -> str:
    listed = ", ".join(names[:MAX_LISTED_TASKS])
    remaining = len(names) - MAX_LISTED_TASKS
    return f"{listed} and {remaining} more" if remaining > 0 else listed


def _iter_active_tasks(snapshot: Snapshot, service_id: Id) -> Iterator[Task]:
    for task in snapshot.tasks_of(service_id).values():
        if task.is_desired and not task.state.is_terminal:
            yield task


def _get_spec_version(spec: TaskSpec, file_id: Id) -> int:
    """Return the version of a secret or config that the spec references, or 0 if it has no reference."""
    for reference in get_file_references(spec):
        if reference.file_id == file_id:
            return reference.data_version
    return 0


def _iter_rollback_versions(service: Service, file_id: Id) -> Iterator[int]:
    """Yield the versions referenced by the service's rollback targets. These must not be deleted."""
    for revision in service.history:
        yield _get_spec_version(revision.spec.task_template, file_id)
    if service.previous_spec is not None:
        yield _get_spec_version(service.previous_spec.task_template, file_id)
