"""Raft storage verifier: `python -m manager.raft.verify PATH`.

Runs as a subprocess because reading corrupted storage can crash (see `open_storage`).
"""

import struct
import sys
from pathlib import Path

import lmdb
import msgspec

from manager.raft.errors import StorageUnverified, WrongKey
from manager.raft.lmdb_pages import check_pages
from manager.raft.open_storage import CORRUPTED_STATUS, STARTED_LINE, WRONG_KEY_STATUS, VerifyRequest
from manager.raft.storage import LmdbStorage
from shoal_common.system.raft_storage import StorageCorrupted


def verify_storage(path: Path, request: VerifyRequest) -> None:
    """Verify every page and record. Raises `StorageCorrupted` or `WrongKey`."""
    check_pages(path)
    storage = LmdbStorage(
        path, key=request.key, cluster=request.cluster, map_size=request.map_size, read_only=True
    )
    try:
        storage.load()
        snapshot = storage.open_snapshot()
        if snapshot is not None:
            for number in range(snapshot.count):
                snapshot.read(number)
            snapshot.close()
    finally:
        storage.close()


def main() -> int:
    request = msgspec.msgpack.decode(sys.stdin.buffer.read(), type=VerifyRequest)
    sys.stdout.write(f"{STARTED_LINE}\n")
    sys.stdout.flush()
    try:
        verify_storage(Path(sys.argv[1]), request)
    except WrongKey:
        return WRONG_KEY_STATUS
    except StorageCorrupted as error:
        sys.stdout.write(f"{error.why}\n")
        return CORRUPTED_STATUS
    except StorageUnverified as error:
        sys.stdout.write(f"{error.why}\n")
        return 1
    except (lmdb.CorruptedError, lmdb.PageNotFoundError, struct.error) as error:
        sys.stdout.write(f"{error}\n")
        return CORRUPTED_STATUS
    return 0


if __name__ == "__main__":
    sys.exit(main())
