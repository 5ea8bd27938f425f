"""Admission of secret and config creation, updates and removal. Pure.

Both are mounted into tasks as files. Secrets have half the size limit of configs, and their data is never
returned to clients.

Docker allows only label updates. Shoal can also replace the data under the same name, but only if the request
carries a `Renewal`, so accidental data changes by stock clients are still rejected. Previous data is retained
as numbered versions for rollback.
"""

from collections.abc import Iterator

from msgspec.structs import replace

from manager.controlapi.admission import (
    Admission,
    admit_removal,
    admit_update,
    check_labels,
    check_secret_or_config_name,
)
from manager.controlapi.references import check_not_needed_for_rollback
from manager.controlapi.services.secret_variables import check_variable_users
from manager.controlapi.specs.validate_extensions import check_hot_reload
from manager.controlapi.specs.validate_web import check_middlewares
from manager.controlapi.stacks.revisions import list_stack_services
from manager.queries.services.secret_versions import find_held_back_services, stop_skipping
from manager.secrets.secret_consumers import SecretConsumer, iter_secret_consumers, validate_secret_data
from manager.store.kinds import kind_of
from manager.store.secret_history import get_version_data
from manager.store.snapshot import Snapshot
from manager.web.routes import get_traefik_config_names
from shoal_common.api.changes import Put
from shoal_common.api.commands import (
    CreateConfig,
    CreateSecret,
    RemoveConfig,
    RemoveSecret,
    Renewal,
    UpdateConfigObject,
    UpdateSecret,
)
from shoal_common.api.errors import (
    Conflict,
    ConflictingFields,
    FailedPrecondition,
    InvalidArgument,
    InvalidValue,
    NotFound,
    NotSupported,
    OutOfSequence,
)
from shoal_common.api.ids import Id
from shoal_common.api.objects import Config, Secret
from shoal_common.api.services.secret_versions import DataVersions
from shoal_common.api.specs import ConfigSpec, DriverConfig, SecretSpec
from shoal_common.api.stacks.deployments import PROTECT_REVISIONS_LABEL, DeploymentSource
from shoal_common.api.states import Kind
from shoal_common.text.suggestion import Suggestion

DATA_SIZE_LIMITS = {Kind.SECRET: 500 * 1024, Kind.CONFIG: 1000 * 1024}
"""In bytes."""


def create(snapshot: Snapshot, command: CreateSecret | CreateConfig) -> Admission:
    spec = command.spec
    file: Secret | Config
    if isinstance(command, CreateSecret):
        file = Secret(id=command.id, spec=command.spec)
    else:
        file = Config(id=command.id, spec=command.spec)
    kind = kind_of(file)
    check_secret_or_config_name(spec.name)
    check_labels(spec.labels)
    driver = _get_driver(spec)
    if driver is not None:
        raise NotSupported(
            f"secret drivers are not supported: {driver.name!r} cannot be used",
            code="unsupported_field",
            field="Driver",
        )
    _check_size(kind, spec.data)
    if spec.templating is not None and spec.templating.name not in ("", "golang"):
        raise InvalidValue(
            f"template driver {spec.templating.name!r} is not supported. Use golang",
            "Templating.Name",
            spec.templating.name,
        )
    if snapshot.get_by_name(kind, spec.name) is not None:
        raise Conflict(f"{kind} {spec.name} already exists", code="already_exists", kind=kind, name=spec.name)
    validate_secret_data(_find_secret_consumers(snapshot, kind, spec.name), spec.data)
    return Admission(id=command.id, changes=(Put(object=file),))


def update(snapshot: Snapshot, kind: Kind, command: UpdateSecret | UpdateConfigObject) -> Admission:
    """Update the labels of a secret or config, and also its data if `command.renewal` is set.

    An empty name or empty data means "unchanged", because clients resubmit specs with the secret data
    redacted.
    """
    before = after = _require_secret_or_config(snapshot, kind, command.id)
    requested, name = command.spec, before.spec.name
    if command.version < before.version:
        raise OutOfSequence(f"{kind} {name}")
    check_labels(requested.labels)
    if command.renewal is not None:
        # Apply the renewal first, so that the immutability check below sees the new data.
        after = _apply_renewal(snapshot, before, requested.data, command.renewal)
        _check_size(kind, after.spec.data)
        if after is not before:
            validate_secret_data(_find_secret_consumers(snapshot, kind, name), after.spec.data)
            if isinstance(after, Secret):
                check_variable_users(snapshot, after)
            if _is_middleware_config(snapshot, kind, name):
                # Invalid middlewares would block the routes that use them.
                check_middlewares(name, after.spec.data)
    is_same_data = requested.data in (b"", after.spec.data) and _get_driver(requested) == _get_driver(
        after.spec
    )
    if requested.name not in ("", name) or not is_same_data:
        hint = (
            f"`{Suggestion(f'{kind} update', name, 'FILE')}`, or set `x-shoal: {{rotate: true}}` in a stack "
            "file"
        )
        raise InvalidArgument(
            f"only updates to Labels are allowed. To replace the data, run {hint}",
            code="immutable_field",
            field="Data" if requested.name in ("", name) else "Name",
        )
    is_repeated = command.renewal is not None and after is before
    after = replace(after, spec=replace(after.spec, labels=requested.labels))
    admission = admit_update(before, after, command.request_id)
    if not is_repeated:
        return admission
    # Like new data, the current data reaches the services that were rolled back from it.
    releases = (
        Put(object=replace(stop_skipping(service, {before.id}), history=()), base=service.version)
        for service, _ in find_held_back_services(snapshot, kind, before.id)
    )
    return replace(admission, changes=(*admission.changes, *releases))


def remove(snapshot: Snapshot, kind: Kind, command: RemoveSecret | RemoveConfig) -> Admission:
    """Remove a secret or config unless it is in use or needed for a rollback."""
    file = _require_secret_or_config(snapshot, kind, command.id)
    name = file.spec.name
    consumers = [*_find_secret_consumers(snapshot, kind, name)]
    names = {service.spec.name for service in snapshot.users_of(kind, file.id).values()}
    # Include secrets used by service options rather than mounted, such as a hostname's TLS certificate.
    names |= {
        snapshot.services[consumer.id].spec.name for consumer in consumers if consumer.kind is Kind.SERVICE
    }
    users = sorted(names)
    # Check services first, because that is the only case with a Docker error message.
    if users:
        noun = "services" if len(users) > 1 else "service"
        raise InvalidArgument(
            f"{kind} '{name}' is in use by the following {noun}: {', '.join(users)}",
            code="in_use",
            kind=kind,
            name=name,
            users=users,
        )
    check_not_needed_for_rollback(snapshot, kind, file.id, name)
    if consumers:
        consumer_names = ", ".join(dict.fromkeys(consumer.owner for consumer in consumers))
        hint = f"To replace its data, run `{Suggestion('secret update', name, 'FILE')}`"
        raise InvalidArgument(
            f"secret '{name}' is in use by {consumer_names}. {hint}",
            code="used_by_cluster",
            kind=kind,
            name=name,
        )
    if _is_middleware_config(snapshot, kind, name):
        hint = f"To replace its data, run `{Suggestion('config update', name, 'FILE')}`"
        raise InvalidArgument(
            f"config '{name}' is in use by HTTP ingress for all hostnames (--traefik-files). {hint}",
            code="used_by_cluster",
            kind=kind,
            name=name,
        )
    if not command.force and snapshot.settings.get(PROTECT_REVISIONS_LABEL) == "true":
        _check_not_in_revisions(snapshot, kind, file)
    return admit_removal(kind, file.id, command.request_id)


def _check_not_in_revisions(snapshot: Snapshot, kind: Kind, file: Secret | Config) -> None:
    name = file.spec.name
    for revision in sorted(
        snapshot.revisions.values(), key=lambda revision: (revision.stack, -revision.number)
    ):
        # A stack without services is being removed.
        if (
            any(used.id == file.id for used in revision.files)
            and list_stack_services(snapshot, revision.stack)
            and not _is_deployed_only_by_docker(snapshot, revision.stack)
        ):
            raise FailedPrecondition(
                f"cannot remove {kind} '{name}': a rollback of stack {revision.stack} to revision "
                f"{revision.number} needs it. To destroy it anyway, run "
                f"`{Suggestion(f'{kind} rm --force', name)}`",
                code="needed_for_rollback",
                kind=kind,
                name=name,
            )


def _is_deployed_only_by_docker(snapshot: Snapshot, stack: str) -> bool:
    """Docker's users remove a secret once they have replaced it, and its CLI can't force that."""
    sources = {revision.options.source for revision in snapshot.revisions_of(stack)}
    return sources <= {DeploymentSource.DOCKER, DeploymentSource.DRIFT}


def _find_secret_consumers(snapshot: Snapshot, kind: Kind, name: str) -> Iterator[SecretConsumer]:
    """Yield the cluster, service and stack options that reference this secret."""
    if kind is Kind.SECRET:
        yield from iter_secret_consumers(snapshot, name)


def _is_middleware_config(snapshot: Snapshot, kind: Kind, name: str) -> bool:
    """Return True for a Traefik middleware config, the only kind that a cluster setting references."""
    return kind is Kind.CONFIG and name in get_traefik_config_names(snapshot)


def _require_secret_or_config(snapshot: Snapshot, kind: Kind, file_id: Id) -> Secret | Config:
    file = snapshot.get(kind, file_id)
    if not isinstance(file, Secret | Config):
        raise NotFound(f"{kind} {file_id} not found", kind=kind, name=file_id)
    return file


def _get_driver(spec: SecretSpec | ConfigSpec) -> DriverConfig | None:
    return spec.driver if isinstance(spec, SecretSpec) else None


def _check_size(kind: Kind, data: bytes) -> None:
    if not 0 < len(data) < DATA_SIZE_LIMITS[kind]:
        raise InvalidArgument(
            f"{kind} data must be larger than 0 and less than {DATA_SIZE_LIMITS[kind]} bytes",
            code="invalid_value",
            field="Data",
            limit=DATA_SIZE_LIMITS[kind],
        )


def _apply_renewal(
    snapshot: Snapshot, current: Secret | Config, data: bytes, renewal: Renewal
) -> Secret | Config:
    """Return the secret or config with new data, or rolled back to an earlier version.

    Returns `current` if the data is unchanged.
    """
    check_hot_reload(renewal.in_place)
    if renewal.follow_after < 0:
        raise InvalidValue("the rollout delay (followAfter) cannot be negative", "followAfter")
    name = current.spec.name
    versions: DataVersions = current.versions
    if renewal.back_to:
        if data:
            raise ConflictingFields(
                f"{name}: specify either new data or a version to roll back to, not both", ["Data", "backTo"]
            )
        previous_data = get_version_data(snapshot, current, renewal.back_to)
        if previous_data is None:
            available_versions = sorted([versions.number, *(version.number for version in versions.earlier)])
            raise NotFound(
                f"{name} has no version {renewal.back_to}. Available versions: "
                f"{', '.join(map(str, available_versions))}",
                code="version_not_found",
                name=name,
                version=renewal.back_to,
            )
        data = previous_data
    if data == current.spec.data:
        return current
    new_versions = DataVersions(
        number=versions.number + 1, in_place=renewal.in_place, follow_after=renewal.follow_after
    )
    return replace(current, spec=replace(current.spec, data=data), versions=new_versions)
