"""An upload in a temporary file: a listing on one line, then blocks, each after its length in four bytes.

Nothing is applied until the upload has arrived, so an interrupted one changes nothing. Blocks are found by
their digests, which also verifies them. All methods block.
"""

import os
import tempfile
from collections.abc import Iterable, Iterator

import msgspec

from shoal_common.api.errors import Conflict, InvalidArgument
from shoal_common.api.stacks.project_files import BLOCK_SIZE, MAX_LISTING_BYTES, Entry, Listing, hash_block


class UploadOutdated(Conflict):
    """The upload omits something that the node no longer has. The client must compare again."""

    code = "upload_outdated"

    def __init__(self) -> None:
        super().__init__("the files in the cluster changed during the upload. Rerun the command")


class Spool:
    def __init__(self, directory: str) -> None:
        self._file = tempfile.TemporaryFile(dir=directory)  # noqa: SIM115 - see `close`
        self._blocks: dict[bytes, tuple[int, int]] = {}
        """Offset and length, by digest."""

    def close(self) -> None:
        self._file.close()

    def write(self, data: bytes) -> None:
        self._file.write(data)

    def parse(self) -> Listing:
        """Index the received blocks, and return the listing. Raises InvalidArgument."""
        self._file.seek(0)
        try:
            listing = msgspec.json.decode(self._file.readline(MAX_LISTING_BYTES), type=Listing)
        except msgspec.DecodeError as error:
            raise InvalidArgument(f"invalid file listing: {error}", code="invalid_listing") from error
        while header := self._file.read(4):
            offset, size = self._file.tell(), int.from_bytes(header)
            if not 0 < size <= BLOCK_SIZE or len(data := self._file.read(size)) < size:
                raise InvalidArgument("invalid upload: a block has the wrong length", code="invalid_listing")
            self._blocks[hash_block(data)] = (offset, size)
        return listing

    def find_missing(self, entries: Iterable[Entry]) -> set[bytes]:
        return {block for entry in entries for block in entry.blocks if block not in self._blocks}

    def add(self, blocks: Iterable[bytes], missing: set[bytes]) -> None:
        """Store the blocks of a previous version whose digests are `missing`, and update that set."""
        for data in blocks:
            if (digest := hash_block(data)) in missing:
                missing.remove(digest)
                self._blocks[digest] = (self._file.seek(0, os.SEEK_END), self._file.write(data))

    def check_complete(self, entries: Iterable[Entry]) -> None:
        for entry in entries:
            if self.find_missing([entry]):
                raise UploadOutdated
            if sum(self._blocks[block][1] for block in entry.blocks) != entry.size:
                raise InvalidArgument(f"{entry.path!r} has the wrong size", code="invalid_listing")

    def read(self, entry: Entry) -> Iterator[bytes]:
        for block in entry.blocks:
            offset, size = self._blocks[block]
            self._file.seek(offset)
            yield self._file.read(size)
