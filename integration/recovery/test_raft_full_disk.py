"""A disk that is really full: writing is refused with the reason, nothing that was synced is lost, and
writing continues when there is room.
"""

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from testkit.waits import WAIT_TIMEOUT

pytestmark = pytest.mark.root
ROOT = Path(__file__).resolve().parents[2]

# Each story runs in a mount namespace of its own, on a small file system.
BEGINNING = """
import json, shutil, sys
from pathlib import Path
from random import Random
from manager.raft.core.entries import Command, HardState, SnapshotMeta
from manager.raft.errors import StorageFull
from manager.raft.open_storage import open_storage

disk = Path(sys.argv[1])
ballast = disk / "ballast"

def opened():
    return open_storage(disk / "raft", key=bytes(32), cluster="c")

def leave(room):
    ballast.unlink(missing_ok=True)
    ballast.write_bytes(bytes(max(shutil.disk_usage(disk).free - room, 0)))

def sizes(reader):
    return [len(reader.read(number)) for number in range(reader.count)]
"""

WRITTEN = """
leave(2 << 20)
storage, last, said = opened(), 0, ""
while not said:
    storage.write(HardState(term=1), [Command(index=last + 1, term=1, payload=bytes(20000))], last)
    try:
        storage.sync()
    except StorageFull as full:
        said = str(full)
    else:
        last += 1
kept = storage.load().entries[-1].index
ballast.unlink()
storage.sync()
storage.close()
print(json.dumps({"said": said, "last": last, "kept": kept, "then": opened().load().entries[-1].index}))
"""

INSTALLED = """
storage, said = opened(), []
arrived = storage.begin_snapshot(SnapshotMeta(index=900, term=2))
arrived.add(b"first")
arrived.add(bytes(50000))
leave(16384)
for _ in range(2):
    try:
        storage.install_snapshot(arrived, HardState(term=2))
    except StorageFull as full:
        said.append(str(full))
ballast.unlink()
storage.install_snapshot(arrived, HardState(term=2))
storage.close()
print(json.dumps({"said": said, "sizes": sizes(opened().open_snapshot())}))
"""

SAVED = """
rng, saved, refused = Random(1), 0, 0
for _ in range(20):
    storage, last = opened(), 0
    for _ in range(6):
        indexes = range(last + 1, last + rng.randrange(50, 600))
        entries = [Command(index=index, term=1, payload=rng.randbytes(rng.randrange(2500))) for index in indexes]
        storage.write(HardState(term=1), entries, entries[-1].index)
        try:
            storage.sync()
        except StorageFull:
            ballast.unlink()
            storage.sync()
        last = entries[-1].index
        leave(4096 * rng.randrange(2, 14))
        try:
            snapshot = storage.begin_snapshot(SnapshotMeta(index=last, term=1))
            try:
                snapshot.add(b"state")
                storage.save_snapshot(snapshot, last - 10)
                saved += 1
            except StorageFull:
                snapshot.discard()
                raise
        except StorageFull:
            refused += 1
        if (reader := storage.open_snapshot()) is not None:
            reader.close()
    storage.close()
    shutil.rmtree(disk / "raft")
print(json.dumps({"saved": saved, "refused": refused}))
"""

WITHOUT_INODES = """
storage, number, said = opened(), 0, ""
try:
    while True:
        (disk / str(number)).touch()
        number += 1
except OSError:
    pass
try:
    storage.begin_snapshot(SnapshotMeta(index=1, term=1))
except StorageFull as full:
    said = str(full)
print(json.dumps({"said": said}))
"""


def told(story: str, tmp_path: Path, *, disk: str) -> dict[str, Any]:
    """What it prints at its end; `disk`: options of its file system."""
    mount = f'mount -t tmpfs -o {disk} none "{tmp_path}" && exec "$0" -c "$1" "{tmp_path}"'
    played = subprocess.run(
        ["unshare", "--mount", "sh", "-c", mount, sys.executable, BEGINNING + story],
        cwd=ROOT, env={**os.environ, "PYTHONPATH": str(ROOT)}, capture_output=True, text=True, timeout=WAIT_TIMEOUT, check=False,
    )  # fmt: skip
    assert played.returncode == 0, played.stderr
    answer: dict[str, Any] = json.loads(played.stdout)
    return answer


def test_a_full_disk_refuses_writes_and_goes_on_when_there_is_room(tmp_path: Path) -> None:
    was = told(WRITTEN, tmp_path, disk="size=3m")
    assert "Free up disk space" in was["said"]
    assert was["kept"] == was["last"] > 20
    assert was["then"] == was["last"] + 1


def test_a_snapshot_that_a_full_disk_cut_short_is_whole_once_there_is_room(tmp_path: Path) -> None:
    was = told(INSTALLED, tmp_path, disk="size=3m")
    assert len(was["said"]) == 2
    assert was["sizes"] == [5, 50000]


def test_the_snapshot_in_force_stays_however_little_room_there_is(tmp_path: Path) -> None:
    was = told(SAVED, tmp_path, disk="size=16m")
    assert was["saved"] > 20 < was["refused"]


def test_a_disk_without_inodes_is_full(tmp_path: Path) -> None:
    assert "Free up disk space" in told(WITHOUT_INODES, tmp_path, disk="size=3m,nr_inodes=40")["said"]
