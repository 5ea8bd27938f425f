"""Where the daemon listens, on what systemd gives it and on what it binds by itself."""

import socket
from collections.abc import Mapping
from pathlib import Path

from node_agent.config import Config
from node_agent.docker_api.http.listeners import BACKLOG
from node_agent.listeners.sockets import open_sockets


def opened(config: Config, given: Mapping[str, socket.socket]) -> list[socket.socket]:
    """Return the sockets of the API, and close the others."""
    sockets = open_sockets(config, given)
    for other in sockets.console:
        other.sock.close()
    return [listening.sock for listening in sockets.api]


def test_clients_find_the_daemon_though_the_file_of_systemds_socket_is_gone(tmp_path: Path) -> None:
    """A daemon of an earlier version removed it on Python 3.13.

    Containers that mounted the socket still have it.
    """
    path = tmp_path / "api.sock"
    config = Config(hosts=(f"unix://{path}",), exec_root=str(tmp_path))
    with socket.socket(socket.AF_UNIX) as held:
        held.bind(str(path))
        held.listen(BACKLOG)
        assert opened(config, {str(path): held}) == [held]
        path.unlink()
        for _ in range(2):  # the daemon's own file is dead at its next start
            first, second = opened(config, {str(path): held})
            with second, socket.socket(socket.AF_UNIX) as client:
                assert first is held
                client.connect(str(path))
                second.accept()[0].close()
