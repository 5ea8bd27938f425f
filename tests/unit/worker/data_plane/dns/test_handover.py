"""A DNS server process is replaced without a gap, and keeps serving if its successor cannot start."""

import asyncio
import os
import signal
import socket
import struct
from contextlib import ExitStack
from pathlib import Path

import dns.message
import pytest

from shoal_common.aio.helper_process import HelperUnavailable
from testkit.waits import WAIT_TIMEOUT, eventually
from worker.data_plane.dns.client import DnsServerClient
from worker.data_plane.dns.handover import create_listener, take_over
from worker.data_plane.plan.zone import NetworkZone, Zone

GATEWAY = f"127.2.{os.getpid() >> 8 & 255}.{os.getpid() & 255}"
ZONE = Zone(networks={"net": NetworkZone(network_id="net", name="net", gateway=GATEWAY)})


@pytest.mark.parametrize("kind", [socket.SOCK_DGRAM, socket.SOCK_STREAM])
def test_successor_gets_every_new_client_before_and_after_the_predecessor_closes(kind):
    with ExitStack() as stack:
        old = stack.enter_context(create_listener(kind))
        old.bind((GATEWAY, 0))
        if kind == socket.SOCK_STREAM:
            old.listen()
        address, new = old.getsockname(), stack.enter_context(take_over(old.dup()))
        new.settimeout(WAIT_TIMEOUT)
        for number in range(40):
            if number == 20:
                old.close()
            client = stack.enter_context(socket.socket(type=kind))
            client.connect(address)
            client.send(b"?")
            receiver = stack.enter_context(new.accept()[0]) if kind == socket.SOCK_STREAM else new
            assert receiver.recv(1) == b"?"


def build_client(directory: Path, **settings: str) -> DnsServerClient:
    client = DnsServerClient(control=directory / "dns.sock", namespace=None, resolv_conf=directory / "none")
    vars(client._process).update(_start_timeout=WAIT_TIMEOUT, **settings)
    return client


def find_pid(directory: Path) -> int:
    with socket.socket(socket.AF_UNIX) as sock:
        sock.connect(str(directory / "dns.sock"))
        return struct.unpack("3i", sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))[0]


def assert_answers(port: int) -> None:
    with socket.socket(type=socket.SOCK_DGRAM) as sock:
        sock.settimeout(WAIT_TIMEOUT)
        query = dns.message.make_query("web", "A")
        sock.sendto(query.to_wire(), (GATEWAY, port))
        assert query.is_response(dns.message.from_wire(sock.recv(512)))


async def wait_for_exit(pid: int) -> None:
    async def has_exited() -> bool:
        return not Path(f"/proc/{pid}/exe").exists()  # noqa: ASYNC240

    await eventually(has_exited, what="the server has exited")


@pytest.mark.slow
@pytest.mark.root
async def test_server_answers_until_a_successor_works(tmp_path):
    old = build_client(tmp_path, _build="old")
    broken, new = build_client(tmp_path, _module="missing"), build_client(tmp_path)
    try:
        await old.update(ZONE)
        await old.close()
        first = find_pid(tmp_path)
        with pytest.raises(HelperUnavailable):
            await broken.update(ZONE)
        assert_answers(old.port)

        assert (await new.update(ZONE), new.port) == ({}, old.port)
        os.kill(first, signal.SIGSTOP)
        assert_answers(new.port)
        second = find_pid(tmp_path)
    finally:
        await new.stop()
    await asyncio.gather(wait_for_exit(first), wait_for_exit(second))


@pytest.mark.slow
@pytest.mark.root
@pytest.mark.parametrize("restarts", [True, False])
async def test_predecessor_does_not_outlive_a_killed_successor(tmp_path, restarts):
    old, new = build_client(tmp_path, _build="old"), build_client(tmp_path)
    await old.update(ZONE)
    await old.close()
    first = find_pid(tmp_path)
    try:
        await new.update(ZONE)
        os.kill(find_pid(tmp_path), signal.SIGKILL)
        await new.wait_for_exit()
        await new.close()
        if restarts:
            assert (await new.update(ZONE), new.port) == ({}, old.port)
    finally:
        await new.stop()
    await wait_for_exit(first)
