"""Test rig for a Raft group whose members run as subprocesses.

Tests can start, kill, pause and resume members, and send commands to them.
"""

import asyncio
import json
import os
import signal
import sys
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import msgspec

from manager.ca.authority import CAKeyPair, create_root_ca, issue_node_certificate
from shoal_common.api.states import Role
from shoal_common.rpc.identity import Identity, create_csr, generate_private_key
from testkit.consensus.raft_member_process import MemberConfig
from testkit.ports import free_manager_address
from testkit.waits import WAIT_TIMEOUT

ROOT = Path(__file__).resolve().parents[2]
CLUSTER = "lab"


class MemberCommandError(Exception):
    """A command failed, or the member is not running."""

    def __init__(self, kind: str, text: str) -> None:
        super().__init__(f"{kind}: {text}")
        self.kind = kind


class MemberProcess:
    """Handle for one member's data directory and subprocess."""

    def __init__(self, file: MemberConfig, path: Path) -> None:
        self.file = file
        self.id = file.id
        self._path = path
        self._process: asyncio.subprocess.Process | None = None
        self._pending: dict[int, asyncio.Future[Any]] = {}
        self._listener: asyncio.Task[None] | None = None
        self._last_request_id = 0

    @property
    def is_up(self) -> bool:
        return self._process is not None and self._process.returncode is None

    async def start(self) -> None:
        self._path.write_bytes(msgspec.json.encode(self.file))
        log = self._path.with_suffix(".log").open("ab")
        try:
            self._process = await asyncio.create_subprocess_exec(
                sys.executable, "-m", "testkit.consensus.raft_member_process", str(self._path), cwd=ROOT, stdin=asyncio.subprocess.PIPE,
                stdout=asyncio.subprocess.PIPE, stderr=log, limit=64 * 1024 * 1024,
            )  # fmt: skip
        finally:
            log.close()
        self._listener = asyncio.get_running_loop().create_task(self._read_responses())

    async def _read_responses(self) -> None:
        assert self._process is not None
        assert self._process.stdout is not None
        while line := await self._process.stdout.readline():
            response = json.loads(line)
            future = self._pending.pop(response["id"], None)
            if future is not None and not future.done():
                if "error" in response:
                    future.set_exception(MemberCommandError(response["error"], response["text"]))
                else:
                    future.set_result(response["ok"])
        for future in self._pending.values():
            if not future.done():
                future.set_exception(MemberCommandError("Died", self.tail()))
        self._pending.clear()

    def tail(self) -> str:
        """Return the last lines of the member's log."""
        return "\n".join(self._path.with_suffix(".log").read_text(errors="replace").splitlines()[-15:])

    async def tell(self, verb: str, *, timeout: float = WAIT_TIMEOUT, **arguments: Any) -> Any:
        if self._process is None or self._process.stdin is None:
            raise MemberCommandError("Died", "it is not running")
        self._last_request_id += 1
        request_id = self._last_request_id
        future = self._pending[request_id] = asyncio.get_running_loop().create_future()
        self._process.stdin.write(json.dumps({"id": request_id, "do": verb, **arguments}).encode() + b"\n")
        async with asyncio.timeout(timeout):
            return await future

    def signal(self, signum: signal.Signals) -> None:
        if self._process is not None and self._process.returncode is None:
            os.kill(self._process.pid, signum)

    async def kill(self) -> None:
        """Kill the member with SIGKILL."""
        self.signal(signal.SIGKILL)
        if self._process is not None:
            await self._process.wait()
            self._process = None
        if self._listener is not None:
            await self._listener
            self._listener = None


class MemberGroup:
    """A Raft group on the local machine."""

    def __init__(self, directory: Path, link: str, count: int, *, snapshot_entries: int) -> None:
        self._directory = directory
        self._link = link
        self._key = os.urandom(32).hex()
        self._root = create_root_ca(generate_private_key(), cluster_id=CLUSTER, now=time.time(), serial=1)
        self._snapshot_entries = snapshot_entries
        addresses = [self._allocate_address(number) for number in range(1, count + 1)]
        self.members = [
            self._create_member(number, address, addresses) for number, address in enumerate(addresses, 1)
        ]

    def _allocate_address(self, number: int) -> str:
        if self._link == "unix":
            return str(self._directory / f"m{number}.sock")
        return free_manager_address()

    def _create_member(self, number: int, address: str, initial_addresses: list[str]) -> MemberProcess:
        name = f"m{number}"
        config = MemberConfig(
            id=name, address=address, folder=str(self._directory / name), link=self._link, founders=initial_addresses, key=self._key,
            snapshot_entries=self._snapshot_entries, identity=_issue_identity(self._root, name) if self._link == "grpc" else None,
        )  # fmt: skip
        return MemberProcess(config, self._directory / f"{name}.json")

    def joiner(self) -> MemberProcess:
        """Add and return an unstarted member with an empty data directory."""
        number = len(self.members) + 1
        self.members.append(self._create_member(number, self._allocate_address(number), []))
        return self.members[-1]

    async def start(self) -> None:
        for member in self.members:
            await member.start()

    async def leader(self, *, within: float = WAIT_TIMEOUT) -> MemberProcess:
        """Wait for and return a leader that has applied all previously committed entries."""
        async with asyncio.timeout(within):
            while True:
                for member in self.members:
                    if member.is_up:
                        try:
                            if (await member.tell("status", timeout=5))["established"]:
                                return member
                        except MemberCommandError, TimeoutError:
                            continue
                await asyncio.sleep(0.02)

    async def until(
        self, predicate: Callable[[list[dict[str, Any]]], bool], *, within: float = WAIT_TIMEOUT
    ) -> None:
        """Poll until `predicate` is true for the statuses of the running members."""
        async with asyncio.timeout(within):
            while not predicate([await member.tell("status") for member in self.members if member.is_up]):
                await asyncio.sleep(0.05)

    async def stop(self) -> None:
        for member in self.members:
            await member.kill()


def _issue_identity(root: CAKeyPair, name: str) -> Identity:
    key = generate_private_key()
    certificate = issue_node_certificate(
        root,
        create_csr(key),
        node_id=name,
        role=Role.MANAGER,
        cluster_id=CLUSTER,
        now=time.time(),
        lifetime=86400,
        serial=2,
    )
    return Identity(key=key, certificate=certificate, roots=root.certificate)


@asynccontextmanager
async def members(
    directory: Path, *, link: str, count: int, snapshot_entries: int = 10_000
) -> AsyncIterator[MemberGroup]:
    group = MemberGroup(directory, link, count, snapshot_entries=snapshot_entries)
    try:
        await group.start()
        yield group
    finally:
        await group.stop()
