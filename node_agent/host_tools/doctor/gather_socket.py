"""Inspection of the default Docker socket path.

Requests are only sent if the path belongs to Shoal, because an unrelated process may be listening on it.
"""

import os
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any
from urllib.parse import quote

from node_agent.config import Config
from node_agent.docker_socket.controller import read_takeover
from node_agent.docker_socket.symlink import SocketSymlink
from node_agent.host_tools.doctor.facts import EngineFacts, SocketFacts
from node_agent.host_tools.http_client import REQUEST_ERRORS, call_api, container_name, is_shoal
from shoal_common.kernel.mountinfo import parse_mountinfo
from worker.engines.discovery import DEFAULT_ENGINE_SOCKETS

_SERVICE_NAME_LABEL = "com.docker.swarm.service.name"


def inspect_docker_socket(
    config: Config, engine: EngineFacts, path: str = DEFAULT_ENGINE_SOCKETS[0]
) -> SocketFacts:
    """Determine what is listening on the Docker socket path. `path` is the default, used if Shoal has not
    taken over a path.
    """
    grant = read_takeover(config.data)
    location = SocketSymlink(Path(path if grant is None else grant.path), config.socket_path)
    is_served = any(
        is_same_run_path(host.removeprefix("unix://"), str(location.path)) for host in config.hosts
    )
    is_ours = is_served or location.is_installed
    is_responding = is_ours and is_shoal(str(location.path))

    containers, services = [], set()
    if is_responding and not is_served and engine.address and not engine.problem:
        for container in _find_stale_socket_containers(engine, location):
            if _SERVICE_NAME_LABEL in container["Labels"]:
                services.add(container["Labels"][_SERVICE_NAME_LABEL])
            else:
                containers.append(container_name(container))
    return SocketFacts(
        path=str(location.path),
        is_granted=grant is not None,
        is_ours=is_ours,
        is_served=is_served,
        is_responding=is_responding,
        exists=os.path.lexists(location.path),
        is_engine_socket=_is_same_file(str(location.path), engine.address),
        moved_path=str(location.moved_path) if os.path.lexists(location.moved_path) else "",
        containers=tuple(containers),
        services=tuple(sorted(services)),
    )


def is_same_run_path(path: str, other: str) -> bool:
    """Return True if the paths are equal, treating /var/run as /run (a symlink on systemd hosts)."""
    return path.replace("/var/run/", "/run/") == other.replace("/var/run/", "/run/")


def _is_same_file(path: str, engine: str) -> bool:
    try:
        return os.path.samefile(path, engine)
    except OSError:
        return False


def _find_stale_socket_containers(
    engine: EngineFacts, location: SocketSymlink
) -> Iterator[Mapping[str, Any]]:
    """Yield running containers that mounted the path before its socket was replaced.

    They keep the previous socket until they restart.
    """
    socket = os.path.realpath(location.path)
    try:
        for container in call_api(engine.url, "/containers/json"):
            targets = [
                mount["Destination"]
                for mount in container["Mounts"]
                if is_same_run_path(mount.get("Source", ""), str(location.path))
            ]
            if not targets:
                continue
            pid = call_api(engine.url, f"/containers/{quote(container['Id'])}/json")["State"]["Pid"]
            if has_stale_socket_mount(
                Path(f"/proc/{pid}/mountinfo").read_text(errors="replace"), targets, socket
            ):
                yield container
    except REQUEST_ERRORS:  # the engine or a container just exited
        return


def has_stale_socket_mount(mountinfo: str, targets: Sequence[str], socket: str) -> bool:
    """Return True if `mountinfo` shows a socket other than `socket` mounted at one of the targets."""
    names = {os.path.basename(target) for target in targets}
    for mount in parse_mountinfo(mountinfo):
        # Compare base names only, because /var/run may also be a symlink inside the container.
        is_target = os.path.basename(mount.mount_point) in names
        if is_target and os.path.basename(mount.root) != os.path.basename(socket):
            return True
    return False
