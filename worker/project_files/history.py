"""The uploads and earlier versions of a volume's files, in a directory next to it. All methods block.

Every object is named after its content and never changes. Moves and replica syncs copy the directory along
with the volume, and a restored volume finds the record that describes it.

    records/    what had been uploaded at some time. A revision refers to one as its version
    uploads/    listings that wait for their deployment
    blocks/     the contents of those uploads, and of the files that a delivery replaced or deleted
"""

import os
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path

from shoal_common.api.stacks.project_files import Entry, hash_block
from worker.project_files.directory import sync_files
from worker.project_files.spool import UploadOutdated

MAX_RECORD_BYTES = 64 * 1024 * 1024
"""For the records that no revision uses. They serve restores from older backups."""
UPLOAD_LIFETIME = 3600
"""Seconds that an upload waits for its deployment."""
RECORDS, UPLOADS, BLOCKS = "records", "uploads", "blocks"
_DELIVERED = ".delivered"


class History:
    def __init__(self, volume_path: str) -> None:
        self.directory = Path(volume_path).with_name("shoal-history")
        self._unsynced: list[Path] = []

    def load(self, kind: str, digest: str) -> bytes | None:
        """Return None for an object that is missing or damaged."""
        for name in (digest, digest + _DELIVERED) if digest else ():
            with suppress(FileNotFoundError):
                data = (self.directory / kind / name).read_bytes()
                return data if hash_block(data).hex() == digest else None
        return None

    def add(self, kind: str, data: bytes) -> str:
        """Store an object and return its digest. It is durable after `flush`."""
        digest = hash_block(data).hex()
        path = self.directory / kind / digest
        if path.exists() and path.read_bytes() == data:
            path.touch()
            return digest
        self.directory.mkdir(mode=0o700, exist_ok=True)
        path.parent.mkdir(exist_ok=True)
        try:
            path.write_bytes(data)
        except OSError:
            path.unlink(missing_ok=True)
            raise
        self._unsynced.append(path)
        return digest

    def flush(self) -> None:
        sync_files(self._unsynced)
        self._unsynced.clear()

    def has_blocks(self, entry: Entry, others: Collection[bytes] = ()) -> bool:
        """Return True if each of the file's blocks is intact, or is among `others`."""
        return all(block in others or self.load(BLOCKS, block.hex()) is not None for block in entry.blocks)

    def read(self, entry: Entry) -> Iterator[bytes]:
        for block in entry.blocks:
            if (data := self.load(BLOCKS, block.hex())) is None:
                raise UploadOutdated
            yield data

    # -- garbage collection ----------------------------------------------------------------------------------
    def mark_delivered(self, upload: str) -> None:
        """Release the upload's blocks. Its listing stays, because a new leader may repeat the delivery."""
        with suppress(FileNotFoundError):
            (self.directory / UPLOADS / upload).rename(self.directory / UPLOADS / (upload + _DELIVERED))

    def expire_uploads(self, now: float) -> list[str]:
        """Delete the old uploads, and return those that still wait."""
        waiting = []
        for item in self._list(UPLOADS):
            if item.stat().st_mtime < now - UPLOAD_LIFETIME:
                os.unlink(item)
            elif not item.name.endswith(_DELIVERED):
                waiting.append(item.name)
        return waiting

    def expire_records(self, needed: Collection[str]) -> None:
        size = 0
        for item in sorted(self._list(RECORDS), key=lambda item: -item.stat().st_mtime_ns):
            size += 0 if item.name in needed else item.stat().st_size
            if size > MAX_RECORD_BYTES and item.name not in needed:
                os.unlink(item)

    def expire_blocks(self, needed: Iterable[bytes], wanted: Iterable[bytes], limit: int) -> None:
        """Keep the `needed` blocks, and as many of the first `wanted` ones as fit into `limit` bytes."""
        stored = {item.name: item for item in self._list(BLOCKS)}
        for block in wanted if stored else ():
            if (item := stored.get(block.hex())) is not None and item.stat().st_size <= limit:
                limit -= stored.pop(block.hex()).stat().st_size
        for block in needed:
            stored.pop(block.hex(), None)
        for item in stored.values():
            os.unlink(item)

    def _list(self, kind: str) -> Sequence[os.DirEntry[str]]:
        with suppress(FileNotFoundError), os.scandir(self.directory / kind) as items:
            return [*items]
        return ()

    # -- the versions that revisions use ---------------------------------------------------------------------
    def load_retained(self) -> list[str]:
        with suppress(FileNotFoundError):
            return (self.directory / "retained").read_text().split()
        return []

    def save_retained(self, versions: Iterable[str]) -> None:
        self.directory.mkdir(mode=0o700, exist_ok=True)
        (self.directory / "retained.new").write_text("\n".join(versions))
        sync_files([self.directory / "retained.new"])
        (self.directory / "retained.new").rename(self.directory / "retained")
