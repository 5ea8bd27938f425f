"""Planning for secret and config version rollout and garbage collection. Pure.

A new version is applied as a regular service update. It uses the service's update config, and a rollback
restores the old version along with the previous spec.
"""

from collections.abc import Iterable, Iterator

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from manager.orchestrator.canaries import update_canary_state
from manager.queries.lifecycle.working_version import with_rollback_target
from manager.queries.services.secret_versions import (
    get_file_references,
    resolve_file_reference,
    resolve_hot_reload_option,
    with_data_versions,
    with_latest_versions,
)
from manager.secrets.secret_consumers import iter_fallback_versions
from manager.store.snapshot import DataKey, Snapshot
from shoal_common.api.changes import Change, Expect, PruneDataVersions, Put
from shoal_common.api.ids import Id
from shoal_common.api.objects import Config, Secret, Service
from shoal_common.api.specs import ServiceSpec
from shoal_common.api.states import Kind, UpdateState
from shoal_common.api.update_codes import get_update_failure

MAX_BYTES_PER_PASS = 512 * 1024
"""Soft limit on the encoded size of the services in one change set. The last service may exceed it."""
_UNFINISHED_STATES = (UpdateState.UPDATING, UpdateState.PAUSED, UpdateState.ROLLBACK_PAUSED)
_encoder = msgspec.msgpack.Encoder()


class VersionRolloutResult(Struct, frozen=True, gc=False):
    changes: list[Change]
    deferred: list[Id]
    """Services that did not fit in this change set."""


def plan_version_rollout(snapshot: Snapshot, services: Iterable[Id]) -> VersionRolloutResult:
    """Plan updates that move the given services to the latest secret and config versions."""
    result = VersionRolloutResult([], [])
    remaining_bytes = MAX_BYTES_PER_PASS
    for service_id in services:
        service = snapshot.services.get(service_id)
        updated = None if service is None else _update_service(snapshot, service)
        if service is None or updated is None:
            continue
        if remaining_bytes <= 0:
            result.deferred.append(service_id)
            continue
        updated = replace(updated, history=())  # the history is maintained by apply
        remaining_bytes -= len(_encoder.encode(updated))
        # Unreferenced versions can be deleted at any time, so require that this one is still the latest.
        for kind, file in _iter_adopted_files(snapshot, updated):
            result.changes.append(Expect(kind=kind, id=file.id, base=file.version))
        result.changes.append(Put(object=updated, base=service.version))
    return result


def _update_service(snapshot: Snapshot, service: Service) -> Service | None:
    """Return the service updated to the latest secret and config versions.

    Returns None if it already uses those versions or was rolled back from them.
    """
    spec = with_latest_versions(snapshot, service.spec, service)
    if spec == service.spec:
        return None
    updated = replace(
        service,
        spec=spec,
        files_in_place=resolve_hot_reload_option(snapshot, service, spec),
        client_version=service.client_version or service.spec_version,
    )
    if not _has_unfinished_update(service):  # an unfinished update keeps its original rollback target
        updated = with_rollback_target(snapshot, service, replace(updated, update_status=None))
    elif _replaces_failed_data(service, spec):
        updated = replace(updated, update_status=None)
    return update_canary_state(snapshot, service, updated)


def _replaces_failed_data(service: Service, spec: ServiceSpec) -> bool:
    """Return True if a failure paused a rollout of nothing but new data, and `spec` replaces that data.

    Any other update stays paused, or each rotation would take down another replica.
    """
    status, previous = service.update_status, service.previous_spec
    if status is None or previous is None or not get_update_failure(status).code:
        return False
    old, failed = previous.task_template, service.spec.task_template
    suspects = set(get_file_references(failed)) - set(get_file_references(old))
    return with_data_versions(old, {}) == with_data_versions(failed, {}) and not suspects.issubset(
        get_file_references(spec.task_template)
    )


def _has_unfinished_update(service: Service) -> bool:
    """Return True if the service has an unfinished update.

    Canaries awaiting promotion do not count, because they restart with the new version.
    """
    if service.update_status is None or (
        service.canaries is not None and service.canaries.awaiting_promotion
    ):
        return False
    return service.update_status.state in _UNFINISHED_STATES


def _iter_adopted_files(snapshot: Snapshot, service: Service) -> Iterator[tuple[Kind, Secret | Config]]:
    """Yield the updated secrets and configs whose latest version the service references.

    The caller makes the change set conditional on these objects being unchanged.
    """
    for reference in get_file_references(service.spec.task_template):
        file = resolve_file_reference(snapshot, reference)
        if file is not None and file.versions.number == reference.data_version > 1:
            yield reference.kind, file


# -- garbage collection --------------------------------------------------------------------------------------
def plan_version_gc(snapshot: Snapshot) -> list[Change]:
    """Plan the deletion of old versions that no service, task, service history or revision references.

    This is safe because an unreferenced version can never be referenced again.
    """
    files = [(Kind.SECRET, secret) for secret in _filter_with_history(snapshot.secrets.values())]
    files += [(Kind.CONFIG, config) for config in _filter_with_history(snapshot.configs.values())]
    if not files:
        return []
    referenced = {*_iter_referenced_versions(snapshot), *iter_fallback_versions(snapshot)}
    changes: list[Change] = []
    for kind, file in files:
        numbers = (version.number for version in file.versions.earlier)
        unused = tuple(number for number in numbers if (file.id, number) not in referenced)
        if unused:
            changes.append(PruneDataVersions(kind=kind, id=file.id, numbers=unused))
    return changes


def _filter_with_history(files: Iterable[Secret | Config]) -> list[Secret | Config]:
    return sorted((file for file in files if file.versions.earlier), key=lambda file: file.id)


def _iter_referenced_versions(snapshot: Snapshot) -> Iterator[DataKey]:
    for stack_revision in snapshot.revisions.values():
        yield from ((file.id, file.number) for file in stack_revision.files)
    specs = [template.spec for template in snapshot.templates.values()]
    for service in snapshot.services.values():
        specs.append(service.spec.task_template)
        specs += [revision.spec.task_template for revision in service.history]
        if service.previous_spec is not None:
            specs.append(service.previous_spec.task_template)
    for spec in specs:
        for reference in get_file_references(spec):
            yield reference.file_id, reference.data_version
