"""The set of tasks, secrets, configs and networks assigned to this node. No I/O.

A complete message replaces the whole set. An incremental message applies to exactly one version. On a
mismatch, the node opens a new session, which starts with a complete message.
"""

from collections.abc import Iterable, Mapping

from msgspec.structs import replace

from shoal_common.api.assignment import AssignedConfig, AssignedSecret, AssignedTask, Assignments
from shoal_common.api.ids import Id
from shoal_common.api.network.endpoint import OverlayNetwork
from shoal_common.api.values import Value


class AssignmentVersionMismatch(Exception):
    """An incremental message does not apply to the local version. The session must be reopened."""

    def __init__(self, *, local_version: int, applies_to: int) -> None:
        """`applies_to` is the base version of the incremental message."""
        super().__init__(
            f"assignment update applies to version {applies_to}, but the local version is {local_version}; "
            "opening a new session"
        )
        self.local_version, self.applies_to = local_version, applies_to


class AssignmentSet(Value, frozen=True, kw_only=True):
    """The node's assignments at one version."""

    version: int = 0
    synced: bool = False
    """True once a complete message has been received since the daemon started.

    Until then, a task missing from the set may still be assigned, so nothing is removed.
    """
    recovery: int = 0
    """See `Assignments.recovery`."""
    tasks: Mapping[Id, AssignedTask] = {}
    secrets: Mapping[Id, AssignedSecret] = {}
    configs: Mapping[Id, AssignedConfig] = {}
    networks: Mapping[Id, OverlayNetwork] = {}
    parts: tuple[Assignments, ...] = ()
    """Buffered parts of a partially received message."""


def apply_assignments(current: AssignmentSet, message: Assignments) -> AssignmentSet:
    """Return the set with the message applied. Raises AssignmentVersionMismatch."""
    if current.parts and (current.parts[0].version, current.parts[0].complete) != (
        message.version,
        message.complete,
    ):
        current = replace(current, parts=())  # the sender restarted from the first part

    first = current.parts[0] if current.parts else message
    # Incremental updates require a complete set received since the daemon started.
    is_applicable = first.complete or (current.synced and first.applies_to == current.version)
    if not is_applicable:
        raise AssignmentVersionMismatch(
            local_version=current.version if current.synced else 0, applies_to=first.applies_to
        )

    parts = (*current.parts, message)
    if message.more:
        return replace(current, parts=parts)
    # A complete message lists every assignment, so start from an empty set.
    if first.complete:
        base = AssignmentSet(synced=True, recovery=first.recovery)
    else:
        base = current
    return _merge_parts(base, parts, version=message.version)


def _merge_parts(current: AssignmentSet, parts: tuple[Assignments, ...], *, version: int) -> AssignmentSet:
    """Return the set with all parts of a message applied.

    Removals are applied last, because any part can refer to any object. Unused networks are dropped here,
    since managers send no removals for them.
    """
    tasks, secrets, configs = dict(current.tasks), dict(current.secrets), dict(current.configs)
    networks = dict(current.networks)
    for part in parts:
        tasks.update((task.id, task) for task in part.tasks)
        secrets.update((secret.id, secret) for secret in part.secrets)
        configs.update((config.id, config) for config in part.configs)
        networks.update((network.network_id, network) for network in part.networks)

    for part in parts:
        _discard_ids(tasks, part.removed_tasks)
        _discard_ids(secrets, part.removed_secrets)
        _discard_ids(configs, part.removed_configs)
    used = {attachment.network_id for task in tasks.values() for attachment in task.attachments}
    _discard_ids(networks, networks.keys() - used)

    return AssignmentSet(
        version=version,
        synced=True,
        recovery=current.recovery,
        tasks=tasks,
        secrets=secrets,
        configs=configs,
        networks=networks,
    )


def _discard_ids[T](table: dict[Id, T], ids: Iterable[Id]) -> None:
    for object_id in ids:
        table.pop(object_id, None)
