"""Compares local trees with the cluster, and uploads the difference.

`shoal_common.api.stacks.project_files` describes the protocol. Comparing writes nothing, and covers all trees
at once.
"""

from __future__ import annotations

import os
import posixpath
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field

import msgspec
from msgspec.structs import replace

from shoal.client.connection.client import Query
from shoal.client.context import ClientContext
from shoal.client.errors import ApiError, CliError
from shoal.client.util.humanize import format_decimal_size
from shoal.deploy.git_query import (
    Unknown,
)
from shoal.deploy.project.files.scan import LocalTree, iter_blocks
from shoal.deploy.project.files.sources import Bind, Source
from shoal.deploy.project.files.state import format_files_path
from shoal_common.api.stacks.project_files import BLOCK_SIZE, Comparison, Entries, Listing, get_bucket

_MAX_EAGER_ENTRIES = 50
"""A tree this small is listed in the first request, which saves a round trip if it has changed."""
_MAX_ATTEMPTS = 4
_PROGRESS_INTERVAL = 2.0


@dataclass(eq=False)
class Transfer:
    """A local tree on its way to a volume or an image."""

    source: Source
    tree: LocalTree
    entries: Entries
    listing: Listing
    mounts: Mapping[Bind, bytes] = field(default_factory=dict)
    """The selected services' mounts, each with its path in the tree."""
    comparison: Comparison = field(default_factory=Comparison)
    needs_claim: bool = False
    """True if the cluster must record the path of a volume from 1.0.0."""
    is_in_git: bool = False
    git_failure: Unknown | None = None
    unfetched: Sequence[bytes] = ()
    """See `GitTree.unfetched`."""
    narrowed: Entries = field(default_factory=dict)
    """See `GitTree.narrowed`."""
    recovery_files: Sequence[bytes] = ()
    has_crlf: bool = False
    kept: Sequence[bytes] = ()
    """The deployed paths that stay although the checkout lacks them."""

    @property
    def is_seed(self) -> bool:
        return self.tree.is_writable and not self.tree.is_live

    @property
    def is_pending(self) -> bool:
        return (self.needs_claim or not self.comparison.is_current) and not self.comparison.error

    def measure(self) -> int:
        """Return the number of bytes to upload."""
        wanted = {*self.comparison.blocks}
        sizes = {
            block: min(BLOCK_SIZE, entry.size - number * BLOCK_SIZE)
            for entry in (self.entries.values() if wanted else ())
            for number, block in enumerate(entry.blocks)
            if block in wanted
        }
        return sum(sizes.values())

    def find_path(self, name: str) -> bytes | None:
        """Return the tree's path for a path in the project, or None if that is outside the tree."""
        name, root = posixpath.normpath(name), posixpath.normpath(self.source.path)
        if name == root:
            return self.tree.file_name
        relative = posixpath.relpath(f"/project/{name}", f"/project/{root}")
        return None if self.tree.file_name or relative.partition("/")[0] == ".." else os.fsencode(relative)

    def name_paths(self, paths: Iterable[bytes]) -> Iterator[str]:
        for path in paths:
            is_root = self.tree.file_name or not path
            yield (
                self.source.label
                if is_root
                else os.path.join(self.source.label, path.decode(errors="replace"))
            )


def compare(context: ClientContext, project: str, transfers: Sequence[Transfer]) -> None:
    """Set each transfer's comparison, and complete its listing as far as the node requires."""
    for transfer in transfers:
        entries = transfer.entries.values()
        has_base = transfer.tree.is_live or transfer.listing.base_image
        if not has_base or len(entries) <= _MAX_EAGER_ENTRIES:
            transfer.listing = replace(transfer.listing, entries=tuple(entries))
        if transfer.is_seed:
            blocks = tuple({block for entry in entries for block in entry.blocks})
            transfer.comparison = Comparison(
                blocks=blocks,
                copied=sum(e.kind != "directory" for e in entries),
                added=tuple(transfer.entries),
            )
    pending = [transfer for transfer in transfers if not transfer.is_seed]
    for attempt in range(_MAX_ATTEMPTS):
        if not pending:
            return
        listings = msgspec.to_builtins([transfer.listing for transfer in pending])
        response = context.client.post(f"{format_files_path(project)}/compare", listings)
        for transfer, comparison in zip(pending, msgspec.convert(response, list[Comparison]), strict=True):
            transfer.comparison = comparison
        pending = [transfer for transfer in pending if transfer.comparison.unknown_buckets]
        for transfer in pending:
            # A second request for buckets means that someone else is uploading. A full listing always works.
            buckets = {*(transfer.listing.buckets if attempt else transfer.comparison.unknown_buckets)}
            sent = tuple(entry for path, entry in transfer.entries.items() if get_bucket(path) in buckets)
            transfer.listing = replace(transfer.listing, entries=sent)
    raise CliError("the daemon did not accept the list of the project's files")


def upload(context: ClientContext, project: str, transfer: Transfer, node_id: str = "") -> None:
    """Send a compared transfer, and store the result as its comparison. `node_id` is for a new volume."""
    claim = transfer.source.path if transfer.is_seed or transfer.needs_claim else ""
    query = {"volume": transfer.listing.volume, "path": claim, "node": node_id}
    result = _send(context, project, transfer, query, _MAX_ATTEMPTS)
    transfer.comparison, transfer.needs_claim = replace(result, is_current=True), False


def _send(
    context: ClientContext, project: str, transfer: Transfer, query: Query, attempts: int
) -> Comparison:
    try:
        body = _encode_upload(context, transfer)
        with context.client.stream(format_files_path(project), query, method="POST", body=body) as response:
            return msgspec.json.decode(response.read(), type=Comparison)
    except ApiError as error:
        if not error.has_code("upload_outdated") or attempts == 1:
            raise
    compare(context, project, [transfer])
    return _send(context, project, transfer, query, attempts - 1)


def _encode_upload(context: ClientContext, transfer: Transfer) -> Iterator[bytes]:
    label, total = transfer.source.label, transfer.measure()
    if total:
        context.report_progress(f"Uploading {label} ({format_decimal_size(total)})")
    buffer = bytearray(msgspec.json.encode(transfer.listing) + b"\n")
    sent, reported_at = 0, time.monotonic()
    for block in iter_blocks(transfer.tree, transfer.entries, transfer.comparison.blocks):
        if len(buffer) >= BLOCK_SIZE:
            yield bytes(buffer)
            buffer.clear()
        buffer += len(block).to_bytes(4) + block
        sent += len(block)
        if time.monotonic() - reported_at >= _PROGRESS_INTERVAL:
            reported_at = time.monotonic()
            context.report_progress(f"Uploading {label}: {100 * sent // total}%")
    yield bytes(buffer)
