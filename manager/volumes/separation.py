"""Finds out whether a node's copy of a volume is separate from the live data.

The same path or volume name on two nodes can be one directory, for example on NFS. Nothing may delete or
overwrite such a "copy". Most answers follow from the nodes' mount tables. Otherwise, the node with the live
data briefly creates a marker file, and the other node looks for it.
"""

from collections.abc import Sequence
from contextlib import AbstractAsyncContextManager
from typing import NamedTuple, Protocol

from manager.data.mount_index import iter_naming_tasks
from manager.data.volumes import format_node_name
from manager.store.snapshot import Snapshot
from shoal_common.api.errors import FailedPrecondition, ShoalError
from shoal_common.api.ids import Id
from shoal_common.api.storage.sticky_paths import describe_volume, is_host_path, is_subpath
from shoal_common.api.storage.volume_transfer import DataLocation
from shoal_common.api.storage.volumes import Separation
from shoal_common.text.suggestion import Suggestion


class Locator(Protocol):
    """Both methods raise Unavailable, or FailedPrecondition if the node can't answer."""

    async def locate(self, node_id: Id, name: str, markers: Sequence[str] = ()) -> DataLocation: ...

    def mark(self, node_id: Id, name: str) -> AbstractAsyncContextManager[Sequence[str]]:
        """Keep marker files in the volume for the duration of the block, and yield their names."""


class Comparison(NamedTuple):
    separation: Separation
    live_node: Id = ""
    reason: str = ""
    """Why the separation is unknown."""


def find_live_nodes(snapshot: Snapshot, name: str, node_id: Id) -> Sequence[Id]:
    """Return the other nodes whose data of this name is in use: the primary, or else those of its tasks."""
    volume = snapshot.volumes.get(name)
    if volume is not None and volume.primary_node:
        return () if volume.primary_node == node_id else (volume.primary_node,)
    nodes = {
        task.node_id
        for task in iter_naming_tasks(snapshot, name)
        if task.is_desired and not task.state.is_terminal
    }
    return sorted(nodes - {"", node_id})


async def compare_copy(nodes: Locator, snapshot: Snapshot, name: str, node_id: Id) -> Comparison:
    """Compare a node's copy with the live data. Raises Unavailable if that node is unreachable."""
    live_nodes = find_live_nodes(snapshot, name, node_id)
    try:
        copy = await nodes.locate(node_id, name) if live_nodes else DataLocation()
    except FailedPrecondition as error:
        return Comparison(Separation.UNKNOWN, live_nodes[0], str(error))
    for live_node in live_nodes if copy.places else ():
        try:
            if await _is_shared(nodes, name, copy, node_id, live_node):
                return Comparison(Separation.SHARED, live_node)
        except ShoalError as error:
            return Comparison(Separation.UNKNOWN, live_node, str(error))
    return Comparison(Separation.SEPARATE)


async def _is_shared(nodes: Locator, name: str, copy: DataLocation, node_id: Id, live_node: Id) -> bool:
    """Raises ShoalError if there is no certain answer."""
    try:
        live = await nodes.locate(live_node, name)
        if not live.places:
            raise FailedPrecondition(
                "the live data is missing, or has mount options", code="volume_may_be_shared"
            )
    except ShoalError:
        # An engine's own directory on a local disk is private, whereas a host path may be exported.
        if copy.is_local and not is_host_path(name):
            return False
        raise
    if any(is_subpath(a, b) or is_subpath(b, a) for a in copy.places for b in live.places):
        return True
    if copy.is_local and live.is_local:
        return False
    async with nodes.mark(live_node, name) as markers:
        if (await nodes.locate(node_id, name, markers)).has_marker:
            return True
        # A broken connection removes the markers, and their absence then proves nothing.
        if not (await nodes.locate(live_node, name, markers)).has_marker:
            raise FailedPrecondition("the comparison was interrupted", code="volume_may_be_shared")
    if copy.is_opaque and live.is_opaque:
        raise FailedPrecondition("their filesystems may show changes late", code="volume_may_be_shared")
    return False


def check_separate(snapshot: Snapshot, name: str, node_id: Id, comparison: Comparison) -> None:
    """Raise FailedPrecondition unless the copy may be deleted or overwritten."""
    node, live_node = (format_node_name(snapshot, one) for one in (node_id, comparison.live_node))
    if comparison.separation is Separation.SHARED:
        raise FailedPrecondition(
            f"{describe_volume(name)} on {node} is not a separate copy: it shares its storage with the live "
            f"data on {live_node}. To run the tasks on another node, stop them and use "
            f"`{Suggestion('volume set-primary')}`",
            code="volume_is_shared",
            volume=name,
            node=node,
        )
    if comparison.separation is Separation.UNKNOWN:
        raise FailedPrecondition(
            f"cannot tell whether {describe_volume(name)} on {node} is separate from the live data on "
            f"{live_node}: {comparison.reason}. Try again once that is resolved. If you know that it is "
            f"separate, delete it on {node} yourself first",
            code="volume_may_be_shared",
            volume=name,
            node=node,
        )
