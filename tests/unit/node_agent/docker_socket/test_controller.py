"""What was given to us stays ours until it is given back, even if the engine replaces it."""

import fcntl
import os
import socket
from collections.abc import AsyncIterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from node_agent.config import Config
from node_agent.docker_socket.controller import (
    DockerSocketController,
    SocketTakeover,
    enable_takeover,
    read_takeover,
    release_takeover,
)
from node_agent.docker_socket.symlink import SocketSymlink
from node_agent.docker_socket.systemd import SystemdDropIn
from shoal_common.aio.clock import ManualClock
from shoal_common.aio.supervise import background
from testkit.assertions import mentions


class Host:
    """A folder with our socket, the path of Docker's clients, and a daemon that keeps it."""

    def __init__(self, folder: Path, daemons: ExitStack) -> None:
        self.path, self.clock, self._daemons = folder / "docker.sock", ManualClock(), daemons
        self.config = Config(data_root=str(folder), hosts=(f"unix://{folder}/shoal.sock",))
        self.place = SocketSymlink(self.path, self.config.socket_path)
        self.listen(folder / "shoal.sock")

    def listen(self, path: Path) -> None:
        path.unlink(missing_ok=True)
        sock = self._daemons.enter_context(socket.socket(socket.AF_UNIX))
        sock.bind(str(path))
        sock.listen(100)


@pytest.fixture
async def host(tmp_path: Path) -> AsyncIterator[Host]:
    with ExitStack() as daemons:
        made = Host(tmp_path, daemons)
        async with background(DockerSocketController(made.config, made.clock).run):
            yield made


async def test_an_engine_that_starts_again_does_not_keep_the_path(host: Host) -> None:
    host.listen(host.path)
    enable_takeover(host.config, SocketTakeover(path=str(host.path), by_engine=True))
    assert host.place.is_installed
    await host.clock.advance(3)
    host.listen(host.path)
    assert not host.place.is_installed
    await host.clock.advance(0.5)
    assert host.place.is_installed


async def test_what_was_made_just_now_is_left_to_its_maker(host: Host) -> None:
    host.listen(host.path)
    enable_takeover(host.config, SocketTakeover(path=str(host.path), by_engine=True))
    await host.clock.advance(3)
    host.listen(host.path)
    await host.clock.advance(0.2)
    assert not host.place.is_installed


async def test_an_engine_finds_its_path_free_when_it_starts(host: Host) -> None:
    host.listen(host.path)
    enable_takeover(host.config, SocketTakeover(path=str(host.path), by_engine=True))
    host.path.unlink()  # as dockerd does when it ends
    await host.clock.advance(5)
    assert not host.path.is_symlink()


@pytest.mark.parametrize("gone", [True, False])
async def test_where_no_engine_comes_the_path_is_ours_from_the_start(host: Host, gone: bool) -> None:
    enable_takeover(host.config, SocketTakeover(path=str(host.path), by_engine=False))
    if gone:
        host.path.unlink()  # as a reboot does
    await host.clock.advance(3)
    assert host.place.is_installed


async def test_what_was_given_back_is_not_taken_again(host: Host) -> None:
    host.listen(host.path)
    enable_takeover(host.config, SocketTakeover(path=str(host.path), by_engine=True))
    await host.clock.advance(3)
    release_takeover(host.config, host.path, SystemdDropIn(host.path.parent, has_systemd=False))
    await host.clock.advance(5)
    host.listen(host.path)
    await host.clock.advance(5)
    assert (host.place.is_installed, read_takeover(host.config.data)) == (False, None)


async def test_what_cannot_be_taken_is_said_once(host: Host, caplog: pytest.LogCaptureFixture) -> None:
    enable_takeover(host.config, SocketTakeover(path=str(host.path), by_engine=True))
    host.path.mkdir()
    await host.clock.advance(60)
    [message] = caplog.messages
    assert mentions(message, host.path, "not a socket")


async def test_the_daemon_does_not_wait_for_a_command_that_hangs(host: Host) -> None:
    host.listen(host.path)
    enable_takeover(host.config, SocketTakeover(path=str(host.path), by_engine=True))
    host.listen(host.path)
    busy = os.open(host.config.data, os.O_RDONLY)
    fcntl.flock(busy, fcntl.LOCK_EX)
    await host.clock.advance(5)
    assert not host.place.is_installed
    os.close(busy)
    await host.clock.advance(1)
    assert host.place.is_installed
