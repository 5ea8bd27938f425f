"""The path of Docker's clients is ours or the engine's, and nothing is left of it when it was given back."""

import os
import socket
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, suppress
from pathlib import Path
from threading import Event, Thread

import pytest

from node_agent.docker_socket.symlink import SocketSymlink, probe_listener
from worker.engines.docker.address import parse_engine_address

Listen = Callable[[str], Path]


@pytest.fixture
def listen(tmp_path: Path) -> Iterator[Listen]:
    """Makes a socket as a daemon does, in the place of what was there."""
    with ExitStack() as stack:

        def made(name: str) -> Path:
            (tmp_path / name).unlink(missing_ok=True)
            sock = stack.enter_context(socket.socket(socket.AF_UNIX))
            sock.bind(str(tmp_path / name))
            sock.listen(8)
            return tmp_path / name

        yield made


def files(folder: Path) -> Mapping[str, tuple[int, int, str]]:
    """All that is there: inode, mode, and where a link leads."""
    found = {path.name: (path, path.lstat()) for path in folder.iterdir()}
    return {
        name: (is_.st_ino, is_.st_mode, os.readlink(path) if path.is_symlink() else "")
        for name, (path, is_) in found.items()
    }


def bound(path: Path) -> str:
    """Under which name the socket that is found at a path was made."""
    found = probe_listener(path)
    assert found is not None
    return Path(found.bound_path).name


def test_clients_find_us_and_we_find_the_engine_until_it_is_as_before(tmp_path: Path, listen: Listen) -> None:
    path, ours = listen("docker.sock"), listen("shoal.sock")
    address, place, before = (
        parse_engine_address(f"unix://{path}"),
        SocketSymlink(path, str(ours)),
        files(tmp_path),
    )
    place.install()
    place.install()
    assert (place.is_installed, bound(path), bound(Path(address.socket))) == (
        True,
        "shoal.sock",
        "docker.sock",
    )
    place.uninstall()
    assert (place.is_installed, address.socket, files(tmp_path)) == (False, str(path), before)


def test_an_engine_that_made_its_socket_anew_makes_room_again(tmp_path: Path, listen: Listen) -> None:
    path, ours = listen("docker.sock"), listen("shoal.sock")
    place = SocketSymlink(path, str(ours))
    place.install()
    before = files(tmp_path)["docker-engine.sock"]
    listen("docker.sock")
    assert parse_engine_address(f"unix://{path}").socket == str(path)
    place.install()
    assert (bound(path), files(tmp_path)["docker-engine.sock"] != before) == ("shoal.sock", True)
    place.uninstall()
    assert set(files(tmp_path)) == {"docker.sock", "shoal.sock"}


def test_the_engine_is_not_lost_when_our_own_socket_moves(tmp_path: Path, listen: Listen) -> None:
    path = listen("docker.sock")
    before = files(tmp_path)
    for name in ("shoal.sock", "later.sock"):
        SocketSymlink(path, str(listen(name))).install()
        assert (bound(path), bound(tmp_path / "docker-engine.sock")) == (name, "docker.sock")
        (tmp_path / name).unlink()
    SocketSymlink(path, str(tmp_path / "latest.sock")).uninstall()
    assert files(tmp_path) == before


def test_what_a_crash_left_half_done_is_no_hindrance(tmp_path: Path, listen: Listen) -> None:
    path, ours = listen("docker.sock"), listen("shoal.sock")
    place, before = SocketSymlink(path, str(ours)), files(tmp_path)
    os.link(path, place.moved_path)
    os.link(path, tmp_path / ".docker.sock.new")
    place.install()
    assert (bound(path), bound(place.moved_path)) == ("shoal.sock", "docker.sock")
    place.uninstall()
    assert files(tmp_path) == before


def test_a_link_to_podman_comes_back_as_the_link_that_it_was(tmp_path: Path, listen: Listen) -> None:
    ours = listen("shoal.sock")
    (tmp_path / "docker.sock").symlink_to(listen("podman.sock").name)
    place, before = SocketSymlink(tmp_path / "docker.sock", str(ours)), files(tmp_path)
    place.install()
    assert bound(place.path) == "shoal.sock"
    place.uninstall()
    assert files(tmp_path) == before


def test_a_path_that_was_free_is_free_again_and_an_engine_beside_it_stays(
    tmp_path: Path, listen: Listen
) -> None:
    listen("docker-engine.sock")
    place, before = SocketSymlink(tmp_path / "docker.sock", str(listen("shoal.sock"))), files(tmp_path)
    place.install()
    assert bound(place.path) == "shoal.sock"
    place.uninstall()
    assert files(tmp_path) == before


def test_without_a_daemon_of_ours_the_engine_keeps_the_path(tmp_path: Path, listen: Listen) -> None:
    place = SocketSymlink(listen("docker.sock"), str(tmp_path / "shoal.sock"))
    before = files(tmp_path)
    place.install()
    assert files(tmp_path) == before


def test_a_file_or_folder_is_not_replaced(tmp_path: Path, listen: Listen) -> None:
    ours = listen("shoal.sock")
    (tmp_path / "docker.sock").mkdir()
    with pytest.raises(FileExistsError, match="is not a socket"):
        SocketSymlink(tmp_path / "docker.sock", str(ours)).install()


def test_an_engine_that_hangs_gets_its_path_back(tmp_path: Path, listen: Listen) -> None:
    place, before = SocketSymlink(listen("docker.sock"), str(listen("shoal.sock"))), files(tmp_path)
    with ExitStack() as callers:
        with suppress(BlockingIOError):
            while True:  # until it takes no more
                caller = callers.enter_context(socket.socket(socket.AF_UNIX))
                caller.setblocking(False)
                caller.connect(str(place.path))
        place.install()
        assert place.is_installed
        place.uninstall()
    assert files(tmp_path) == before


def test_clients_find_one_of_both_at_every_moment(tmp_path: Path, listen: Listen) -> None:
    path, ours, over, lost = listen("docker.sock"), listen("shoal.sock"), Event(), list[int]()

    def knock() -> None:
        while not over.is_set():
            if probe_listener(path) is None:
                lost.append(1)

    place, client = SocketSymlink(path, str(ours)), Thread(target=knock)
    client.start()
    for _ in range(100):
        place.install()
        place.uninstall()
    over.set()
    client.join()
    assert not lost
