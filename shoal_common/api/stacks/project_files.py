"""Wire types and digests for uploading the files that a Compose project mounts.

A tree's entries are divided into buckets by path, and each file into blocks. The client sends the digests of
all buckets, then the entries of those that differ from the previous upload, then the blocks that the node
lacks. Every request is complete in itself, so nodes keep no session. An upload to a volume in use takes
effect only with its revision; see `shoal_common.api.storage.file_deliveries`.
"""

import hashlib
import re
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import IO, Annotated, Literal

import msgspec

from shoal_common.api.errors import InvalidArgument
from shoal_common.api.images.images import directory_image_repository
from shoal_common.api.storage.file_deliveries import Digest
from shoal_common.api.values import Value

MAX_TREE_BYTES = 10 * 10**9
MAX_TREE_ENTRIES = 250_000
MAX_HISTORY_BYTES = 10**9
"""For each volume, the size of the earlier file contents that its node keeps for rollbacks."""
MAX_LISTING_BYTES = 128 * 1024 * 1024
MAX_LISTING_VALUES = 40 * MAX_TREE_ENTRIES
"""Four of the largest trees, at ten values for each entry."""
BLOCK_SIZE = 256 * 1024
_DIGEST_SIZE = 16
_BUCKETS = 1024

OWNED, TRACKED, IGNORED, BINARY, HELD = 1, 2, 4, 8, 16
"""Flags of an entry: it belongs to the owner of the checkout; Git tracks it; Git ignores it; it is not text;
it is a database or unreadable, and must not be copied into an existing volume.
"""
GROUP_CHOSEN = 32
"""A flag: someone gave the entry to another group than the checkout's, with write access."""
UNWANTED_NAMES = frozenset({b".git", b".DS_Store", b"Thumbs.db"})
"""These differ between checkouts without any edit, so they are uploaded only as a mount's source."""
_DATABASE_MARKERS = frozenset(
    {
        *(b"PG_VERSION", b"ibdata1", b"aria_log_control", b"mysql.ibd", b"WiredTiger"),
        *(b"appendonly.aof.manifest", b"node.lock", b"schema.DAT", b"influxd.bolt", b"chunks_head"),
        *(b"preprocessed_configs", b"replication-offset-checkpoint", b".minio.sys", b"raft_state.json"),
    }
)
"""Names that identify their directory as a database."""
_PATH = re.compile(rb"(?:(?!\.\.?/)[^/\0]{1,255}/)+")

_Id = Annotated[int, msgspec.Meta(ge=0, lt=2**32 - 1)]


class Entry(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A file, directory or symlink."""

    path: bytes
    """Relative to the tree. Empty for its root."""
    kind: Literal["file", "directory", "link", "other"] = "directory"
    mode: Annotated[int, msgspec.Meta(ge=0, le=0o7777)] = 0o755
    uid: _Id = 0
    gid: _Id = 0
    size: Annotated[int, msgspec.Meta(ge=0)] = 0
    mtime: Annotated[int, msgspec.Meta(ge=0, lt=2**40)] = 0
    content: bytes = b""
    """The concatenated digests of a file's blocks, or a link's target."""
    flags: int = 0

    @property
    def blocks(self) -> list[bytes]:
        content = self.content if self.kind == "file" else b""
        return [content[at : at + _DIGEST_SIZE] for at in range(0, len(content), _DIGEST_SIZE)]

    @property
    def owner(self) -> tuple[int, int] | None:
        """None stands for whoever owns the checkout, which differs between computers."""
        return None if self.flags & OWNED else (self.uid, self.gid)

    @property
    def is_revisioned(self) -> bool:
        """True if a rollback restores it."""
        return not self.flags & (IGNORED | HELD)

    def has_same_content(self, other: Entry) -> bool:
        return (self.kind, self.size, self.content) == (other.kind, other.size, other.content)


Entries = Mapping[bytes, Entry]
Signature = Callable[[Entry], tuple[object, ...]]


class Listing(Value, frozen=True, kw_only=True):
    """A local tree, to compare with a volume or an image."""

    buckets: dict[int, str] = {}
    """Digests of the buckets that have entries."""
    entries: tuple[Entry, ...] = ()
    """All entries of some buckets."""
    volume: str = ""
    """The volume to update. Empty for immutable content."""
    base_image: str = ""
    """For immutable content, the deployed version."""
    checkout: Annotated[str, msgspec.Meta(max_length=32)] = ""
    """Identifies the local copy of the project."""
    mount_points: tuple[bytes, ...] = ()
    """Paths that must exist in the volume."""
    selected: tuple[bytes, ...] | None = None
    """The mount points of the selected services, by default all. Nothing outside them changes."""
    excluded: tuple[bytes, ...] = ()
    """Paths whose deployed version stays, apart from any selected ones inside them."""
    hidden: tuple[bytes, ...] = ()
    """For immutable content, paths that releases before 1.2 uploaded although no container needs them."""
    umask: int = 0
    """For immutable content, the permission bits that releases before 1.2 left out for this checkout."""
    is_confirmed: bool = False
    """True if the user allows the changes in `Comparison.protected`."""
    overwritten: tuple[bytes, ...] = ()
    """Paths at which the user discards whatever a container did."""
    mode: Literal["apply", "stage", "overlay"] = "apply"
    """Change the volume at once, or with a revision, or only add mount points for a one-off container."""

    def build_filter(self) -> Callable[[bytes], bool]:
        """Return a function that tells whether the upload may change a path of the volume."""
        selected = self.mount_points if self.selected is None else self.selected
        rules = dict.fromkeys(self.excluded, False) | dict.fromkeys(selected, True)

        def is_selected(path: bytes) -> bool:
            while path and path not in rules:
                path = get_parent(path)
            return rules.get(path, False)

        return is_selected


class Overlay(Value, frozen=True, kw_only=True):
    """The mounts that show a checkout's files to a one-off container. See `worker.project_files.overlay`."""

    copied: tuple[Entry, ...] = ()
    shared: tuple[Entry, ...] = ()
    """Children of copied directories that are mounted from the volume."""


class Comparison(Value, frozen=True, kw_only=True):
    """What an upload would do, or has done."""

    unknown_buckets: tuple[int, ...] = ()
    """Repeat the request with the entries of these buckets. No other field is set."""
    is_current: bool = False
    """True if no upload is needed."""
    blocks: tuple[bytes, ...] = ()
    """Digests of the blocks to upload."""
    image: str = ""
    copied: int = 0
    replaced: tuple[bytes, ...] = ()
    deleted: tuple[bytes, ...] = ()
    added: tuple[bytes, ...] = ()
    chmodded: tuple[bytes, ...] = ()
    """Paths that only get another mode or owner."""
    conflicts: tuple[bytes, ...] = ()
    blocked: tuple[bytes, ...] = ()
    """The conflicts in edits to files that Git tracks. The deployment must not proceed."""
    protected: tuple[bytes, ...] = ()
    """Files that stay as they are unless the user confirms their replacement or deletion."""
    irreversible: tuple[bytes, ...] = ()
    """Replaced or deleted files that are too large to keep for a rollback."""
    held: tuple[bytes, ...] = ()
    """Local databases that no earlier comparison has reported."""
    needs_revision: bool = False
    """False if the upload changes nothing but the node's bookkeeping."""
    version: Digest = ""
    upload: Digest = ""
    previous: Digest = ""
    """See `TreeUpdate` for these three."""
    overlay: Overlay = Overlay()
    kept: tuple[bytes, ...] = ()
    """Files that the checkout lacks, but may not delete. Each is reported once."""
    error: str = ""
    """Why the volume could not be compared."""
    code: str = ""
    can_retry: bool = False


def is_database_directory(
    contains: Callable[[bytes], object], list_names: Callable[[], Iterable[bytes]]
) -> bool:
    """Return True if a directory holds a database, given two ways to look at its names.

    Only LevelDB, which has no fixed name that identifies it, requires a listing.
    """
    return any(map(contains, _DATABASE_MARKERS)) or (
        bool(contains(b"CURRENT")) and any(name.startswith(b"MANIFEST-") for name in list_names())
    )


def get_parent(path: bytes) -> bytes:
    return path.rpartition(b"/")[0]


def iter_ancestors(path: bytes) -> Iterator[bytes]:
    """Yield the directories above a path, ending with the root."""
    while path:
        path = get_parent(path)
        yield path


# -- digests -------------------------------------------------------------------------------------------------
def hash_block(data: bytes) -> bytes:
    return hashlib.sha256(data).digest()[:_DIGEST_SIZE]


def read_blocks(file: IO[bytes], size: int) -> Iterator[bytes]:
    """Yield the first `size` bytes, so that a file which keeps growing has an end."""
    for offset in range(0, size, BLOCK_SIZE):
        yield file.read(min(BLOCK_SIZE, size - offset))


def sign_writable(entry: Entry) -> tuple[object, ...]:
    """Return what must be equal for an entry of a volume to be unchanged."""
    return entry.path, entry.kind, entry.content, entry.mode, entry.owner, entry.flags


def sign_immutable(entry: Entry) -> tuple[object, ...]:
    """Return what must be equal for read-only content to be unchanged.

    Omits what differs between checkouts of one commit: times, the group's write bit, and the checkout's owner
    unless only that user has access.
    """
    is_public = entry.mode >> 6 & 0o5 == entry.mode & 0o5
    owner = entry.owner if is_public else (entry.uid, entry.gid)
    return entry.path, entry.kind, entry.content, entry.mode & ~0o020, owner


def get_bucket(path: bytes) -> int:
    return zlib.crc32(path) % _BUCKETS


def hash_buckets(entries: Iterable[Entry], sign: Signature) -> dict[int, str]:
    buckets: dict[int, list[bytes]] = {}
    for entry in entries:
        buckets.setdefault(get_bucket(entry.path), []).append(msgspec.json.encode(sign(entry)))
    return {number: hash_block(b"".join(sorted(items))).hex() for number, items in buckets.items()}


def name_content_image(project: str, buckets: Mapping[int, str]) -> str:
    digest = hashlib.sha256(msgspec.json.encode((project, sorted(buckets.items())))).hexdigest()
    return f"{directory_image_repository(project)}:{digest[:24]}"


# -- listings ------------------------------------------------------------------------------------------------
def complete_listing(listing: Listing, base: Entries, sign: Signature) -> tuple[Entries, tuple[int, ...]]:
    """Return the client's entries, or else the buckets that it has yet to send. Raises InvalidArgument."""
    sent = {get_bucket(entry.path) for entry in listing.entries}
    omitted = listing.buckets.keys() - sent
    entries = {path: entry for path, entry in base.items() if get_bucket(path) in omitted}
    if listing.selected is not None:
        is_selected = listing.build_filter()
        above = {parent for path in listing.selected for parent in iter_ancestors(path)}
        above |= {*listing.excluded}.intersection(listing.mount_points)
        entries = {path: entry for path, entry in entries.items() if path in above or is_selected(path)}
    entries |= {entry.path: entry for entry in listing.entries}
    digests = hash_buckets(entries.values(), sign)
    if any(digests[number] != listing.buckets.get(number) for number in sent):
        raise _invalid("the entries do not match their digests")
    if unknown := [number for number in omitted if digests.get(number) != listing.buckets[number]]:
        return {}, tuple(unknown)
    if len(entries) > MAX_TREE_ENTRIES or sum(entry.size for entry in entries.values()) > MAX_TREE_BYTES:
        raise _invalid("the tree is too large")
    for path in (*(entry.path for entry in listing.entries), *listing.mount_points):
        if path and (len(path) >= 4096 or not _PATH.fullmatch(path + b"/")):
            raise _invalid(f"{path!r} is not a normalized relative path")
    for path, entry in entries.items():
        parent = entries.get(get_parent(path))
        if parent is None or parent.kind != "directory":
            raise _invalid(f"{path!r} is not in a directory")
        if entry.kind == "other" or (entry.kind == "link" and (not entry.content or b"\0" in entry.content)):
            raise _invalid(f"{path!r} is not a file, directory or symlink")
    return entries, ()


def _invalid(problem: str) -> InvalidArgument:
    return InvalidArgument(f"invalid file listing: {problem}", code="invalid_listing")
