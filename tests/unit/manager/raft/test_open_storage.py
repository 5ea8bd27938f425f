"""A verifier process that starts early checks the log like any other, and is never mistaken for damage."""

import resource
import subprocess

import pytest

from manager.raft.core.entries import HardState
from manager.raft.errors import StorageUnverified, WrongKey
from manager.raft.open_storage import STARTED_LINE, WRONG_KEY_STATUS, StorageVerifier, open_storage
from shoal_common.system.raft_storage import StorageCorrupted

KEY = bytes(range(32))


def create_log(path):
    storage = open_storage(path, key=KEY, cluster="c")
    storage.write(HardState(term=1), [], 0)
    storage.sync()
    storage.close()


def test_prestarted_verifier_checks_the_log_as_it_is_when_opened(tmp_path):
    verifier = StorageVerifier(tmp_path)
    verifier.prestart()
    create_log(tmp_path)
    (process,) = verifier._prestarted
    with pytest.raises(WrongKey):
        open_storage(tmp_path, key=bytes(32), cluster="c", verifier=verifier)
    assert process.returncode == WRONG_KEY_STATUS


def test_prestarted_verifier_that_was_killed_is_replaced(tmp_path):
    create_log(tmp_path)
    verifier = StorageVerifier(tmp_path)
    verifier.prestart()
    (process,) = verifier._prestarted
    process.kill()
    process.wait()
    open_storage(tmp_path, key=KEY, cluster="c", verifier=verifier).close()


def test_working_directory_is_not_imported(tmp_path, monkeypatch):
    create_log(tmp_path / "raft")
    for name in ("manager", "msgspec", "sitecustomize"):
        (tmp_path / f"{name}.py").write_text("open('imported', 'w')")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONPATH", ".")
    open_storage(tmp_path / "raft", key=KEY, cluster="c").close()
    assert not (tmp_path / "imported").exists()


def test_verifier_without_memory_does_not_report_corruption(tmp_path):
    create_log(tmp_path)
    verifier = StorageVerifier(tmp_path)
    verifier.prestart()
    resource.prlimit(verifier._prestarted[0].pid, resource.RLIMIT_AS, (1 << 30, 1 << 30))
    with pytest.raises(StorageUnverified):
        open_storage(tmp_path, key=KEY, cluster="c", map_size=2 << 30, verifier=verifier)


@pytest.mark.parametrize(
    ("script", "error"),
    [
        ("echo ImportError; exit 1", StorageUnverified),
        ("kill -SEGV $$", StorageUnverified),
        (f"echo {STARTED_LINE}; kill -KILL $$", StorageUnverified),
        (f"echo {STARTED_LINE}; echo MemoryError; exit 1", StorageUnverified),
        (f"echo {STARTED_LINE}; kill -BUS $$", StorageCorrupted),
    ],
)
def test_only_a_crash_while_reading_is_corruption(tmp_path, script, error):
    create_log(tmp_path)
    verifier = StorageVerifier(tmp_path)
    command = ("sh", "-c", f"ulimit -c 0; cat >/dev/null; {script}")
    verifier._prestarted.append(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
    with pytest.raises(error):
        open_storage(tmp_path, key=KEY, cluster="c", verifier=verifier)
