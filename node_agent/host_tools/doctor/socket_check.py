"""Check for the default Docker socket path."""

from collections.abc import Iterator

from node_agent.host_tools.doctor.facts import HostFacts, SocketFacts
from node_agent.host_tools.doctor.findings import Finding, ok, warn

_SUBJECT = "docker.sock"


def check_docker_socket(facts: HostFacts) -> Iterator[Finding]:
    """Report the owner of the socket path. If it was assigned to Shoal, shoald must respond on it."""
    socket = facts.docker_socket
    if not socket.path:
        return
    # A running daemon is detected automatically, so no flags are needed.
    shoald = "shoald" if facts.daemon.pid else facts.daemon.command
    command = f"{shoald} docker-socket"
    if socket.is_served:
        yield ok(_SUBJECT, f"Shoal listens on {socket.path} through its `hosts` setting")
    elif socket.is_ours:
        yield _report_shoal_socket(socket, command)
        if socket.is_granted and socket.is_responding:
            yield from _report_stale_mounts(socket)
    else:
        yield _report_foreign_socket(socket, command)


def _report_shoal_socket(socket: SocketFacts, command: str) -> Finding:
    """Return the finding for a path that leads to Shoal's socket."""
    if not socket.is_granted:
        text = f"{socket.path} points to Shoal, but `docker-socket take` is not in effect"
        return warn(_SUBJECT, text, f"{command} give-back")
    if not socket.is_responding:
        text = f"{socket.path} is redirected to Shoal, but shoald is not responding"
        return warn(
            _SUBJECT, text, f"start shoald, or restore the engine's socket with `{command} give-back`"
        )
    engine_note = f"; the engine's socket is at {socket.moved_path}" if socket.moved_path else ""
    return ok(_SUBJECT, f"{socket.path} is redirected to Shoal{engine_note}")


def _report_foreign_socket(socket: SocketFacts, command: str) -> Finding:
    """Return the finding for a path that does not lead to Shoal's socket."""
    # The engine recreates its socket on every start.
    if socket.is_granted and socket.exists:
        text = f"{socket.path} was redirected to Shoal, but another process has replaced it"
        return warn(_SUBJECT, text, f"{command} take")
    if socket.is_granted:
        text = f"{socket.path} should be redirected to Shoal, but does not exist"
        return warn(_SUBJECT, text, "start the engine: the socket is not created until the engine is running")
    if socket.is_engine_socket:
        owner = "served by the engine"
    elif socket.exists:
        owner = "served by another daemon"
    else:
        owner = "unused"
    return ok(
        _SUBJECT, f"{socket.path} is {owner}; to redirect Docker clients to Shoal, run `{command} take`"
    )


def _report_stale_mounts(socket: SocketFacts) -> Iterator[Finding]:
    """Report containers that mounted the path before Shoal took it over."""
    names, remediations = list(socket.containers), []
    if socket.containers:
        remediations.append(f"docker restart {' '.join(socket.containers)}")
    if socket.services:
        names += [f"service {service}" for service in socket.services]
        updates = [f"shoal service update --force {service}" for service in socket.services]
        remediations.append(f"on a manager: {'; '.join(updates)}")
    if remediations:
        text = f"containers still have the previous {socket.path} socket mounted: {', '.join(names)}"
        yield warn(_SUBJECT, text, "; ".join(remediations))
