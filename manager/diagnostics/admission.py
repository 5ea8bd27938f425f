"""Asks the control API whether it would accept a remedy, so that no check repeats its rules. Pure."""

from msgspec.structs import replace

from manager.controlapi.control import admit
from manager.store.snapshot import Snapshot
from shoal_common.api.commands import Command, RemoveNode, SetVolumePrimary, UpdateNode
from shoal_common.api.errors import ShoalError
from shoal_common.api.ids import Id
from shoal_common.api.objects import Node
from shoal_common.api.states import Role


def is_admitted(snapshot: Snapshot, command: Command) -> bool:
    try:
        admit(snapshot, command)
    except ShoalError:
        return False
    return True


def can_change_role(snapshot: Snapshot, node: Node, role: Role) -> bool:
    command = UpdateNode(request_id="", id=node.id, version=node.version, spec=replace(node.spec, role=role))
    return node.spec.role is not role and is_admitted(snapshot, command)


def can_remove_node(snapshot: Snapshot, node: Node, *, force: bool) -> bool:
    return is_admitted(snapshot, RemoveNode(id=node.id, force=force))


def can_set_primary(snapshot: Snapshot, volume: str, node_id: Id) -> bool:
    """An empty `node_id` stands for `volume forget`."""
    return is_admitted(snapshot, SetVolumePrimary(request_id="", name=volume, node_id=node_id))
