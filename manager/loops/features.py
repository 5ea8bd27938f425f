"""Feature gating for rolling upgrades: keeps entries that an older manager cannot apply out of the log.

The leader raises the cluster's feature level once every manager announces a higher one, and proposes nothing
above that level. The level never decreases, because the log may contain entries that require it. From then
on, older managers cannot join (see manager.leader.membership), and stop if they find such an entry in their
log.
"""

from collections.abc import Callable, Sequence

from msgspec.structs import replace

from manager.store.kinds import kind_of
from manager.store.proposer import Proposer
from manager.store.snapshot import Snapshot
from manager.store.store import Store
from shoal_common.api.changes import Change, Put
from shoal_common.api.commands import (
    AsUser,
    AttributedCommand,
    Command,
    RemoveStack,
    UpdateCluster,
    UpdateNode,
    UpdateService,
)
from shoal_common.api.errors import FeatureLevelTooLow, NotFound
from shoal_common.api.feature_gates import feature_for_changes, feature_for_command
from shoal_common.api.features import FEATURE_LEVEL, STACK_FILES, Feature
from shoal_common.api.ids import Id
from shoal_common.api.objects import Node, Object
from shoal_common.api.operations.upgrades import InstallationState
from shoal_common.api.reports import NodeDescription
from shoal_common.api.states import NodeState, Role


# -- raising the level ---------------------------------------------------------------------------------------
def list_managers(snapshot: Snapshot) -> list[Node]:
    """Return all managers, including nodes that are being promoted.

    A node that has not announced a feature level has the minimum level.
    """
    return [
        node for node in snapshot.nodes.values() if node.member is not None or node.spec.role is Role.MANAGER
    ]


DescriptionLookup = Callable[[Id], NodeDescription | None]
"""Returns the description from a node's current session, or None if it has no session."""


def plan_feature_level(snapshot: Snapshot, get_description: DescriptionLookup) -> Sequence[Put]:
    """Return the change that raises the feature level to the lowest level announced by the managers.

    Waits for managers without a session unless they are down, because they may reconnect with a different
    version. Also waits for a manager on trial, whose host may still restore the previous version.
    """
    cluster, levels = snapshot.cluster, []
    for node in list_managers(snapshot):
        description = get_description(node.id)
        if description is None:
            # Not all nodes have registered with a new leader yet.
            if node.status.state is not NodeState.DOWN:
                return ()
            description = node.description
        if description.installation.state is InstallationState.TRIAL:
            return ()
        levels.append(description.feature_level)
    if cluster is None or not levels or min(levels) <= cluster.feature_level:
        return ()
    return (Put(object=replace(cluster, feature_level=min(levels)), base=cluster.version),)


# -- enforcing the level -------------------------------------------------------------------------------------
def check_changes(snapshot: Snapshot, changes: Sequence[Change]) -> None:
    """Raise NotYet, listing the managers to upgrade, if the changes exceed the feature level.

    Features that an object already uses do not block other changes to it.
    """
    if snapshot.feature_level >= FEATURE_LEVEL:  # fast path, except during an upgrade
        return
    _require_feature(
        snapshot,
        feature_for_changes([change for change in changes if not _needs_no_new_feature(snapshot, change)]),
    )


def check_command(snapshot: Snapshot, command: Command) -> None:
    """Raise NotYet for a command that an older leader would only partly support.

    `stack rm` first removes the stack file. Below the feature level for stack files none can exist, so that
    command raises NotFound instead.
    """
    if isinstance(command, RemoveStack) and snapshot.feature_level < STACK_FILES.level:
        raise NotFound(
            f"no stack file is stored for stack {command.name}", kind="stack_file", name=command.name
        )
    if snapshot.feature_level < FEATURE_LEVEL:
        _require_feature(snapshot, feature_for_command(command, _get_target_object(snapshot, command)))


def _get_target_object(snapshot: Snapshot, command: Command) -> Object | None:
    """Return the object that a command modifies, if its kind can have feature-gated labels."""
    match command:
        case AttributedCommand(command=inner) | AsUser(command=inner):
            return _get_target_object(snapshot, inner)
        case UpdateService(id=id):
            return snapshot.services.get(id)
        case UpdateNode(id=id):
            return snapshot.nodes.get(id)
        case UpdateCluster():
            return snapshot.cluster
        case _:
            return None


def _needs_no_new_feature(snapshot: Snapshot, change: Change) -> bool:
    """Return True if the change requires no feature beyond the one that the stored object already uses."""
    if not isinstance(change, Put):
        return False
    before = snapshot.get(kind_of(change.object), change.object.id)
    return before is not None and feature_for_changes([Put(object=before)]) == feature_for_changes([change])


def _require_feature(snapshot: Snapshot, feature: Feature | None) -> None:
    """Raise NotYet if the feature is above the cluster's level."""
    if feature is None or feature.level <= snapshot.feature_level:
        return
    outdated = sorted(
        node.called for node in list_managers(snapshot) if node.description.feature_level < feature.level
    )
    hint = f"Upgrade {', '.join(outdated)}" if outdated else "Wait a moment"
    requirement = f"feature level {feature.level} is required on all managers for {feature.name}"
    raise FeatureLevelTooLow(
        f"{requirement}, but the swarm is at level {snapshot.feature_level}. {hint}, then try again",
        level=snapshot.feature_level,
        required_level=feature.level,
        nodes=outdated,
    )


class GatedProposer:
    """Proposer for leader controllers that rejects changes above the cluster's feature level."""

    def __init__(self, proposer: Proposer, store: Store) -> None:
        self._proposer = proposer
        self._store = store

    async def propose(self, changes: Sequence[Change]) -> int:
        check_changes(self._store.snapshot, changes)
        return await self._proposer.propose(changes)
