"""Converts secrets and configs to assignments.

Tasks on one node may use different versions of a secret, so each version is sent as a separate object with
its own ID. Version 1 uses the plain ID.
"""

from collections.abc import Iterable, Mapping

from msgspec.structs import replace

from manager.queries.services.secret_versions import get_file_references
from manager.store.secret_history import get_version_data
from manager.store.snapshot import DataKey, Snapshot
from shoal_common.api.assignment import AssignedConfig, AssignedSecret
from shoal_common.api.ids import Id
from shoal_common.api.objects import Config, Secret
from shoal_common.api.secret_references import FileReference
from shoal_common.api.specs import TaskSpec


def reference_key(reference: FileReference) -> DataKey:
    return reference.file_id, reference.data_version


def versioned_id(key: DataKey) -> Id:
    file_id, version = key
    # Object IDs contain no dots, so this cannot collide.
    return file_id if version == 1 else f"{file_id}.{version}"


def with_versioned_ids(spec: TaskSpec) -> TaskSpec:
    """Rewrite the spec's secret and config references to use per-version IDs."""
    container = spec.container_spec
    # Common case. Returning the same object keeps comparisons cheap.
    if container is None or all(reference.data_version == 1 for reference in get_file_references(spec)):
        return spec
    secrets = tuple(
        replace(reference, secret_id=versioned_id(reference_key(reference)), data_version=1)
        for reference in container.secrets
    )
    configs = tuple(
        replace(reference, config_id=versioned_id(reference_key(reference)), data_version=1)
        for reference in container.configs
    )
    return replace(spec, container_spec=replace(container, secrets=secrets, configs=configs))


def existing_secrets(snapshot: Snapshot, keys: Iterable[DataKey]) -> frozenset[DataKey]:
    """Return the keys whose secret version exists. The node rejects a task whose secret is missing."""
    return _filter_existing(snapshot, snapshot.secrets, keys)


def existing_configs(snapshot: Snapshot, keys: Iterable[DataKey]) -> frozenset[DataKey]:
    return _filter_existing(snapshot, snapshot.configs, keys)


def _filter_existing(
    snapshot: Snapshot, files: Mapping[Id, Secret | Config], keys: Iterable[DataKey]
) -> frozenset[DataKey]:
    existing = set()
    for file_id, version in keys:
        file = files.get(file_id)
        if file is not None and get_version_data(snapshot, file, version) is not None:
            existing.add((file_id, version))
    return frozenset(existing)


def to_assigned_secret(snapshot: Snapshot, key: DataKey) -> AssignedSecret:
    secret = snapshot.secrets[key[0]]
    return AssignedSecret(
        id=versioned_id(key),
        version=secret.version,
        name=secret.spec.name,
        data=get_version_data(snapshot, secret, key[1]) or b"",
        templated=secret.spec.templating is not None,
    )


def to_assigned_config(snapshot: Snapshot, key: DataKey) -> AssignedConfig:
    config = snapshot.configs[key[0]]
    return AssignedConfig(
        id=versioned_id(key),
        version=config.version,
        name=config.spec.name,
        data=get_version_data(snapshot, config, key[1]) or b"",
        templated=config.spec.templating is not None,
    )
