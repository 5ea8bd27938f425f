"""A node accepts only a package that matches the leader's checksum, and managers serve nothing else."""

import hashlib
import itertools

import pytest

from node_agent.upgrade.storage import CHUNK_SIZE, UpgradeStorage
from shoal_common.aio.clock import SystemClock
from shoal_common.api.contracts import PackageRequest
from shoal_common.api.errors import NotFound, Unavailable
from shoal_common.rpc.client import RpcError
from testkit.assertions import raises_code

CONTENT = b"x" * (CHUNK_SIZE + 1)
SHA256 = hashlib.sha256(CONTENT).hexdigest()


async def test_missing_and_damaged_copies_are_skipped(tmp_path):
    nodes = {}
    for name in ("empty", "damaged", "good", "worker"):
        (tmp_path / name).mkdir()
        nodes[name] = UpgradeStorage(tmp_path / name, SystemClock())
    await nodes["damaged"].save_package(SHA256, CONTENT[1:])
    await nodes["good"].save_package(SHA256, CONTENT)
    worker = nodes["worker"]

    def read(name, request):
        return nodes[name].read(None, request)

    with raises_code(Unavailable, "package_unavailable"):
        await worker.download(SHA256, ["empty", "damaged"], read)
    assert not worker.directory.exists()
    await worker.download(SHA256, ["empty", "damaged", "good"], read)
    assert worker.get_package_path(SHA256).read_bytes() == CONTENT


async def test_a_download_survives_timeouts_but_gives_up_on_an_unreachable_manager(tmp_path, monkeypatch):
    monkeypatch.setattr("node_agent.upgrade.storage.RETRY_DELAY", 0)
    for name in ("manager", "worker"):
        (tmp_path / name).mkdir()
    manager, worker = (UpgradeStorage(tmp_path / name, SystemClock()) for name in ("manager", "worker"))
    await manager.save_package(SHA256, CONTENT)
    calls = itertools.count()

    async def read(name, request):
        if name == "down" or next(calls) % 2 == 0:
            raise RpcError("timed out", reason="timeout")
        return await manager.read(None, request)

    with raises_code(Unavailable, "package_unavailable"):
        await worker.download(SHA256, ["down"], read)
    await worker.download(SHA256, ["down", "busy"], read)
    assert worker.get_package_path(SHA256).read_bytes() == CONTENT


async def test_only_a_checksum_names_a_package(tmp_path):
    storage = UpgradeStorage(tmp_path, SystemClock())
    storage.directory.mkdir()
    (tmp_path / "other.tar").write_bytes(CONTENT)
    with pytest.raises(NotFound):
        await storage.read(None, PackageRequest(sha256="../other"))
