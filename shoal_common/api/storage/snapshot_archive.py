r"""Cluster snapshot file format, written by `snapshot save` and read by `shoald restore`.

    SHOAL SNAPSHOT 1 \n
    manifest, one line of JSON \n
    (length, 4 bytes, big-endian  frame)*  0000
    SHA-256 of everything above

Frames use the store's encoding (`manager.store.frames`). The digest detects truncation and corruption. The
file contains all of the cluster's secrets in plaintext, including the CA key: anyone who can read it controls
the cluster.
"""

import hashlib
import json
from collections.abc import Callable, Iterable, Iterator
from typing import Any, NamedTuple

from shoal_common.api.errors import InvalidArgument

MAGIC = b"SHOAL SNAPSHOT 1\n"
_MAGIC_PREFIX = b"SHOAL SNAPSHOT "
_AGE_MAGIC = b"age-encryption"
_MAX_MANIFEST_SIZE = 64 * 1024
# Prevents a corrupt length from causing a multi-gigabyte read.
_MAX_FRAME_SIZE = 64 * 1024 * 1024

ReadFunction = Callable[[int], bytes]
"""Reads up to the given number of bytes and returns `b""` at EOF, like a file's `read`."""


class CorruptArchive(InvalidArgument):
    """The file is not a snapshot, or is corrupt or truncated."""

    code = "snapshot_corrupt"


class Manifest(NamedTuple):
    """Snapshot metadata, readable without the rest of the file."""

    cluster_id: str
    created: str
    """RFC 3339, UTC."""
    product: str
    """Shoal version that wrote the snapshot."""
    raft_index: int
    feature_level: int
    counts: dict[str, int]
    """Number of managers, workers, services, tasks, networks, secrets and configs."""
    has_ca_key: bool = True
    """False if the cluster uses an external CA. A restore then needs a certificate from that CA, or a new CA.
    """


def encode_archive(manifest: Manifest, frames: Iterable[bytes]) -> Iterator[bytes]:
    """Yield the archive in chunks, consuming `frames` lazily."""
    digest = hashlib.sha256()
    for chunk in _encode_body(manifest, frames):
        digest.update(chunk)
        yield chunk
    yield digest.digest()


def _encode_body(manifest: Manifest, frames: Iterable[bytes]) -> Iterator[bytes]:
    yield MAGIC
    yield json.dumps(manifest._asdict()).encode() + b"\n"
    for frame in frames:
        yield len(frame).to_bytes(4, "big")
        yield frame
    yield bytes(4)


class ArchiveReader:
    """Sequential archive reader. Parses the manifest on construction. Raises CorruptArchive."""

    def __init__(self, read: ReadFunction) -> None:
        self._read = read
        self._digest = hashlib.sha256()
        self.size = 0
        magic = self._read_exactly(len(MAGIC))
        if magic != MAGIC:
            if magic.startswith(_MAGIC_PREFIX):
                raise CorruptArchive(
                    "the snapshot was created by a newer version of Shoal. Use that version to read it",
                    code="snapshot_too_new",
                )
            if magic.startswith(_AGE_MAGIC):
                raise CorruptArchive(
                    "the snapshot is encrypted. Decrypt it with `age --decrypt --identity KEYFILE`, or "
                    "restore it with --identity",
                    code="snapshot_encrypted",
                )
            raise CorruptArchive("not a Shoal cluster snapshot", code="not_a_snapshot")
        self.manifest = self._read_manifest()

    def frames(self) -> Iterator[bytes]:
        """Yield the frames. They are not verified until the iterator is exhausted without an error."""
        # A zero length terminates the frames.
        while size := int.from_bytes(self._read_exactly(4), "big"):
            if size > _MAX_FRAME_SIZE:
                raise CorruptArchive(f"the snapshot is corrupt at byte {self.size}", offset=self.size)
            yield self._read_exactly(size)
        # The digest covers all preceding bytes, and must be followed by EOF.
        expected = self._digest.digest()
        if self._read_exactly(len(expected)) != expected or self._read(1):
            raise CorruptArchive(
                "the snapshot is corrupt: checksum mismatch", code="snapshot_checksum_mismatch"
            )

    def _read_manifest(self) -> Manifest:
        line = bytearray()
        # Read byte by byte to avoid consuming frame data.
        while (byte := self._read_exactly(1)) != b"\n":
            line += byte
            if len(line) > _MAX_MANIFEST_SIZE:
                raise CorruptArchive("the snapshot manifest is corrupt")
        try:
            return _parse_manifest(json.loads(line))
        except (ValueError, KeyError, TypeError) as error:
            raise CorruptArchive("the snapshot manifest is corrupt") from error

    def _read_exactly(self, size: int) -> bytes:
        content = self._read(size)
        # Pipes can return short reads.
        while len(content) < size:
            more = self._read(size - len(content))
            if not more:
                end = self.size + len(content)
                raise CorruptArchive(
                    f"the snapshot is truncated: unexpected end of file after {end} bytes",
                    code="snapshot_truncated",
                    size=end,
                )
            content += more
        self._digest.update(content)
        self.size += size
        return content


def _parse_manifest(data: dict[str, Any]) -> Manifest:
    """Build a Manifest from decoded JSON, ignoring fields added by newer versions."""
    return Manifest(
        cluster_id=str(data["cluster_id"]),
        created=str(data["created"]),
        product=str(data["product"]),
        raft_index=int(data["raft_index"]),
        feature_level=int(data["feature_level"]),
        counts={str(name): int(count) for name, count in data["counts"].items()},
        has_ca_key=bool(data.get("has_ca_key", True)),
    )
