"""Selection of the secret and config versions that a service spec references. Pure.

A spec pins one version of each, so a replacement task gets the version in its template, and rolling back a
spec also rolls back its data. A service tracks the latest version. After rolling back from a version, it
skips that version and waits for a newer one, for the same data to be entered again, or for the next deploy of
its stack.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping

from msgspec.structs import replace

from manager.store.secret_history import get_version_data
from manager.store.snapshot import Snapshot
from shoal_common.api.errors import Conflict
from shoal_common.api.ids import Id
from shoal_common.api.objects import Config, Secret, Service
from shoal_common.api.secret_references import ConfigReference, FileReference, SecretReference
from shoal_common.api.specs import ServiceSpec, TaskSpec
from shoal_common.api.states import Kind


def get_file_references(spec: TaskSpec) -> tuple[FileReference, ...]:
    """Return the spec's secret and config references."""
    return (*spec.container.secrets, *spec.container.configs)


def resolve_file_reference(snapshot: Snapshot, reference: FileReference) -> Secret | Config | None:
    if reference.kind is Kind.SECRET:
        return snapshot.secrets.get(reference.file_id)
    return snapshot.configs.get(reference.file_id)


def find_outdated_references(snapshot: Snapshot, spec: TaskSpec) -> Iterator[tuple[FileReference, int]]:
    """Yield (reference, latest version) for each reference to an outdated version."""
    for reference in get_file_references(spec):
        file = resolve_file_reference(snapshot, reference)
        if file is not None and file.versions.number > reference.data_version:
            yield reference, file.versions.number


def with_data_versions(spec: TaskSpec, versions: Mapping[Id, int]) -> TaskSpec:
    """Return the spec with the given versions set. All other references get version 1."""
    container = spec.container_spec
    if container is None:
        return spec
    secrets = tuple(_with_version(secret, versions) for secret in container.secrets)
    configs = tuple(_with_version(config, versions) for config in container.configs)
    if secrets == container.secrets and configs == container.configs:
        return spec
    return replace(spec, container_spec=replace(container, secrets=secrets, configs=configs))


def _with_version[Reference: (SecretReference, ConfigReference)](
    reference: Reference, versions: Mapping[Id, int]
) -> Reference:
    return replace(reference, data_version=versions.get(reference.file_id, 1))


def with_latest_versions(snapshot: Snapshot, spec: ServiceSpec, before: Service | None = None) -> ServiceSpec:
    """Return the spec with the secret and config versions that the service should use.

    `before` is the service prior to the update. Versions in `spec` are ignored, because clients either omit
    them or echo back what they read.
    """
    current: Mapping[Id, int] = {}
    skipped: Mapping[Id, int] = {}
    if before is not None:
        current, skipped = _get_current_versions(before), before.skipped_data_versions
    versions = {}
    for reference in get_file_references(spec.task_template):
        file_id, file = reference.file_id, resolve_file_reference(snapshot, reference)
        latest = 1 if file is None else file.versions.number
        if latest > skipped.get(file_id, 0):
            versions[file_id] = latest
        else:
            versions[file_id] = current.get(file_id, latest)  # rolled back from the latest version
    return replace(spec, task_template=with_data_versions(spec.task_template, versions))


def _get_current_versions(service: Service) -> dict[Id, int]:
    references = get_file_references(service.spec.task_template)
    return {reference.file_id: reference.data_version for reference in references}


def resolve_hot_reload_option(snapshot: Snapshot, before: Service, spec: ServiceSpec) -> tuple[str, ...]:
    """Return the hot reload option that was requested along with the new versions in `spec`."""
    current = {(file.file_id, file.data_version) for file in get_file_references(before.spec.task_template)}
    options = set()
    for reference in get_file_references(spec.task_template):
        if (reference.file_id, reference.data_version) not in current:
            file = resolve_file_reference(snapshot, reference)
            options.add(() if file is None else file.versions.in_place)
    if not options:
        return before.files_in_place
    # If the versions request different options, replace the tasks instead.
    return options.pop() if len(options) == 1 else ()


def skip_newer_versions(snapshot: Snapshot, service: Service) -> Service:
    """Return the service marked to stay on its current versions and skip the newer ones that exist."""
    skipped = {
        reference.file_id: latest
        for reference, latest in find_outdated_references(snapshot, service.spec.task_template)
    }
    return replace(service, skipped_data_versions=skipped, client_version=0)


def stop_skipping(service: Service, file_ids: Collection[Id]) -> Service:
    """Return the service marked to follow the latest versions of these secrets and configs again."""
    skipped = {key: number for key, number in service.skipped_data_versions.items() if key not in file_ids}
    return replace(service, skipped_data_versions=skipped)


def list_held_back_files(snapshot: Snapshot, service: Service) -> list[FileReference]:
    """Return the references whose data differs from the latest version because of a rollback."""
    return [
        reference
        for reference, latest in find_outdated_references(snapshot, service.spec.task_template)
        if service.skipped_data_versions.get(reference.file_id, 0) >= latest
        and (file := resolve_file_reference(snapshot, reference)) is not None
        and get_version_data(snapshot, file, reference.data_version) != file.spec.data
    ]


def find_held_back_services(snapshot: Snapshot, kind: Kind, file_id: Id) -> Iterator[tuple[Service, int]]:
    """Yield each service that a rollback has left with older data of the file, and the version it uses."""
    for _, service in sorted(snapshot.users_of(kind, file_id).items()):
        versions = {item.file_id: item.data_version for item in list_held_back_files(snapshot, service)}
        if file_id in versions:
            yield service, versions[file_id]


def warn_old_secrets(snapshot: Snapshot, targets: Iterable[ServiceSpec]) -> list[str]:
    """Return a warning for each replaced secret value that a rollback to the specs would bring back."""
    return [
        f"this rollback restores an old value of secret {name} (version {version}) for "
        f"{', '.join(sorted(services))}, which may have been revoked"
        for (name, version), services in sorted(_find_old_secrets(snapshot, targets).items())
    ]


def describe_old_secrets(snapshot: Snapshot, targets: Iterable[ServiceSpec]) -> str:
    """Return the same as a clause for the advice to roll back, or ""."""
    names = ", ".join(sorted({name for name, _ in _find_old_secrets(snapshot, targets)}))
    return names and f", which restores a replaced value of secret {names}"


def _find_old_secrets(snapshot: Snapshot, targets: Iterable[ServiceSpec]) -> dict[tuple[str, int], set[str]]:
    users: dict[tuple[str, int], set[str]] = {}
    for spec in targets:
        live = snapshot.get_by_name(Kind.SERVICE, spec.name)
        in_use = _get_current_versions(live) if isinstance(live, Service) else {}
        for reference in spec.task_template.container.secrets:
            if (secret := snapshot.secrets.get(reference.file_id)) is None:
                continue
            current = get_version_data(snapshot, secret, in_use.get(secret.id, secret.versions.number))
            if get_version_data(snapshot, secret, reference.data_version) not in (current, secret.spec.data):
                users.setdefault((secret.spec.name, reference.data_version), set()).add(spec.name)
    return users


def check_no_old_secrets(snapshot: Snapshot, targets: Iterable[ServiceSpec]) -> None:
    """Raise Conflict if a rollback to the specs would bring back a replaced secret value."""
    if warnings := warn_old_secrets(snapshot, targets):
        raise Conflict("; ".join(warnings), code="old_secret")


def get_hot_reload_option(service: Service) -> tuple[str, ...]:
    """Return the service's hot reload option. Empty means that new data replaces the tasks."""
    if service.extensions.secret_env:
        return ()  # a variable can't change in a running process, and a template can put any file into one
    return service.extensions.files_in_place or service.files_in_place
