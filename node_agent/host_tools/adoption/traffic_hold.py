"""The `hold` and `release` steps: delay clients during the cutover instead of failing their connections.

Input: `{"Engine": "unix:///var/run/docker.sock", "Ports": [8080], "Drain": 2, "Freeze": true, "Seconds":
30}`.

- Local and remote SYN packets to `Ports` are dropped. Clients retransmit after 1, 3 and 7 seconds.
- Open connections get up to `Drain` seconds to close.
- With `Freeze`, tasks are then frozen, so that they do not see DNS fail while the engine is down.

A watchdog process releases the hold after `Seconds`. The port entries also expire in the kernel.
"""

import os
import subprocess
import sys
import time
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from ipaddress import ip_address
from pathlib import Path
from typing import Any

import msgspec

from node_agent.config import Config
from node_agent.host_tools.adoption import freezer
from node_agent.host_tools.adoption.container_records import TASK_LABEL
from node_agent.host_tools.http_client import REQUEST_ERRORS, call_api
from node_agent.state.durable import write_file
from shoal_common.api.errors import FailedPrecondition, Unavailable
from shoal_common.api.values import Value
from shoal_common.system.python import build_python_command, build_python_environment
from worker.data_plane.kernel.connections import TcpSocket, count_inbound_connections, list_tcp_sockets
from worker.data_plane.kernel.nft import NftError, open_ruleset

Json = Mapping[str, Any]
TABLE = "inet shoal_moving"
_INGRESS = "ingress"
_LOCAL_NETWORK_ID_LENGTH = 64
"""Engine-local networks have 64-character IDs, while swarm networks have shorter ones."""
_POLL_INTERVAL = 0.05


class HoldRequest(Value, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Input of the `hold` step. See the module docstring."""

    engine: str
    ports: Sequence[int] = ()
    drain: float = 0
    freeze: bool = False
    seconds: float = 30


class HoldResult(Value, frozen=True, kw_only=True, omit_defaults=False):
    """Result of the `hold` step."""

    open: int
    """Number of connections still open after the drain timeout. They are not closed."""
    frozen: int
    """Number of frozen tasks."""


class HoldState(Value, frozen=True, kw_only=True):
    """On-disk record of an active traffic hold. Any process that finds the record after its `until` deadline
    releases the hold.
    """

    until: float
    """Deadline on the monotonic clock."""
    freezer_files: Sequence[str] = msgspec.field(default=(), name="Switches")
    processes: Sequence[int] = ()
    """PIDs of the frozen tasks."""


class HeldTask(Value, frozen=True, kw_only=True):
    """A running task of the old swarm on this host."""

    pid: int
    overlays: frozenset[str]
    """Overlay addresses, which only other tasks connect to."""
    is_on_swarm: bool
    """True if attached to a swarm network. Other tasks are unaffected by the migration."""


# -- hold and release ----------------------------------------------------------------------------------------
def hold(config: Config, payload: Json) -> HoldResult:
    """Block new connections, drain open ones and optionally freeze tasks.

    If ShoalError is raised, no ports stay blocked and no tasks stay frozen.
    """
    try:
        request = msgspec.convert(payload, type=HoldRequest)
    except msgspec.ValidationError as validation_error:
        raise FailedPrecondition(f"invalid input for step hold: {validation_error}") from validation_error
    # Release any earlier hold before overwriting its state file.
    release(config, {})
    tasks = _list_tasks(request.engine)
    processes = [task.pid for task in tasks if task.is_on_swarm] if request.freeze else []
    freezer_files = freezer.find_control_files(processes)
    _start_watchdog(config, freezer_files, processes, request.seconds)
    try:
        _apply_rules(build_hold_rules(request.ports, seconds=request.seconds))
        still_open = _drain_connections(tasks, time.monotonic() + request.drain)
        freezer.freeze(freezer_files)
    except NftError as error:
        release(config, {})
        raise Unavailable(f"cannot hold connections to published ports: {error}") from error
    return HoldResult(open=still_open, frozen=len(freezer_files))


def read_frozen_pids(config: Config) -> Sequence[int]:
    """Return the PIDs of the frozen tasks."""
    with suppress(FileNotFoundError):
        return _read_state(_state_path(config)).processes
    return ()


def thaw_tasks(config: Config) -> None:
    """Thaw the tasks, but keep blocking new connections to published ports."""
    with suppress(FileNotFoundError):
        freezer.thaw(map(Path, _read_state(_state_path(config)).freezer_files))


def release(config: Config, _: Json) -> None:
    """Release the current hold, if any."""
    file = _state_path(config)
    if file.exists():
        release_hold(file)


def release_hold(file: Path) -> None:
    """Thaw the tasks and unblock the ports. The watchdog and a command may call this concurrently."""
    with suppress(FileNotFoundError):  # already released by another process
        freezer.thaw(map(Path, _read_state(file).freezer_files))
    # Add the table first, because `delete` fails if it does not exist.
    _apply_rules(f"add table {TABLE}\ndelete table {TABLE}\n")
    file.unlink(missing_ok=True)


def _read_state(file: Path) -> HoldState:
    return msgspec.json.decode(file.read_bytes(), type=HoldState)


# -- connections ---------------------------------------------------------------------------------------------
def build_hold_rules(ports: Iterable[int], *, seconds: float) -> str:
    """Return nftables rules that drop new connections to the given ports.

    The chains run before NAT, so dropped packets create no NAT state. The port entries expire after
    `seconds`.
    """
    timeout = max(1, round(seconds))
    elements = ", ".join(f"{port} timeout {timeout}s" for port in sorted(set(ports)))
    elements = f"elements = {{ {elements} }}; " if elements else ""
    # Drop only the initial SYN, so that established connections are unaffected.
    drop = "tcp flags & (syn | ack) == syn tcp dport @ports fib daddr type local drop"
    lines = [
        f"add table {TABLE}",
        f"delete table {TABLE}",
        f"table {TABLE} {{",
        f" set ports {{ type inet_service; flags timeout; {elements}}}",
    ]
    for hook in ("prerouting", "output"):
        lines.append(f" chain {hook} {{ type filter hook {hook} priority -350; policy accept; {drop}; }}")
    return "\n".join([*lines, "}", ""])


def count_client_connections(task: HeldTask, sockets: Iterable[TcpSocket]) -> int:
    """Count the task's connections that arrived through a published port, over ingress or the host bridge."""
    sockets = list(sockets)
    addresses = {socket.address for socket in sockets} - task.overlays
    public = {address for address in addresses if not ip_address(address).is_loopback}
    return count_inbound_connections(public, sockets)


def _list_tasks(engine: str) -> Sequence[HeldTask]:
    try:
        rows = call_api(engine, "/containers/json", timeout=30)
        return [_inspect_task(engine, row) for row in rows if TASK_LABEL in row["Labels"]]
    except REQUEST_ERRORS as error:
        raise Unavailable(f"the engine at {engine} is not responding: {error}") from error


def _inspect_task(engine: str, row: Json) -> HeldTask:
    """Build a HeldTask from an entry of the engine's container list.

    Swarm networks are recognized by their short IDs. The ingress network is excluded from `overlays`, because
    it carries client connections.
    """
    networks = row["NetworkSettings"]["Networks"]
    swarm_networks = {
        name for name, network in networks.items() if len(network["NetworkID"]) != _LOCAL_NETWORK_ID_LENGTH
    }
    return HeldTask(
        pid=call_api(engine, f"/containers/{row['Id']}/json", timeout=30)["State"]["Pid"],
        overlays=frozenset(networks[name]["IPAddress"] for name in swarm_networks - {_INGRESS}),
        is_on_swarm=bool(swarm_networks),
    )


def _drain_connections(tasks: Sequence[HeldTask], deadline: float) -> int:
    """Wait until client connections close or the deadline passes. Return the number still open."""
    while True:
        still_open = sum(count_client_connections(task, list_tcp_sockets(task.pid)) for task in tasks)
        if not still_open or time.monotonic() >= deadline:
            return still_open
        time.sleep(_POLL_INTERVAL)


def _apply_rules(script: str) -> None:
    ruleset = open_ruleset(None)
    try:
        ruleset.run(script)
    finally:
        ruleset.close()


def _state_path(config: Config) -> Path:
    return config.data / "adoption" / "standstill.json"


# -- watchdog ------------------------------------------------------------------------------------------------
def _start_watchdog(
    config: Config, freezer_files: Iterable[Path], processes: Sequence[int], seconds: float
) -> None:
    """Save the hold state and start the watchdog that releases the hold on timeout.

    Call this before blocking ports or freezing tasks. The watchdog exits if `release` runs first.
    """
    file = _state_path(config)
    file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    state = HoldState(
        until=time.monotonic() + seconds,
        freezer_files=[str(path) for path in freezer_files],
        processes=processes,
    )
    write_file(file, msgspec.json.encode(state))
    devnull = subprocess.DEVNULL
    command = build_python_command("-m", "node_agent.host_tools.adoption.traffic_hold", str(file))
    subprocess.Popen(
        command,
        env=build_python_environment(os.environ),
        stdin=devnull,
        stdout=devnull,
        stderr=devnull,
        start_new_session=True,
    )


def main(file: str) -> None:
    """Run the watchdog: wait for the deadline, then release the hold."""
    with suppress(FileNotFoundError):  # already released
        while (remaining := _read_state(Path(file)).until - time.monotonic()) > 0:
            time.sleep(min(1, remaining))
        release_hold(Path(file))


if __name__ == "__main__":
    main(*sys.argv[1:])
