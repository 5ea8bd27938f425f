"""Measures the daemons in the same state each time: the initial roles and leader, and no tasks.

Memory and open files follow a node's role and tasks, so samples of different states are not comparable.
"""

import os
import re
import signal
import time
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from docker_api.resources.event_log import MAX_TASK_EVENTS
from integration.chaos import workloads
from integration.chaos.growth import Usage
from integration.chaos.healing import Healing, NotConverged, wait_for_none
from integration.chaos.history import Invariant
from integration.chaos.measured_daemon import get_report_path
from integration.chaos.world import World
from manager.store.snapshot import MAX_TRACKED_REQUESTS
from node_agent.process.memory import RELEASE_INTERVAL
from testkit.api_client import get, send_request
from testkit.cluster_rig import Daemon
from testkit.waits import wait_until

_MANAGERS = ("m1", "m2", "m3")
_LEADER = "m1"
_SNAPSHOT_INTERVAL = 200
"""By default, a manager keeps 10,000 log entries in memory, which take a run about an hour to write."""
_TASKS = 100
_EVENTS_PER_TASK = 4
"""A lower bound for a task that is created, stays pending and is removed."""


def warm_up(world: World) -> None:
    """Fill the bounded buffers and load the lazily imported modules, which would look like a leak.

    Workers take part as managers, because they may be promoted later and keep both afterward.
    """
    user = world.user
    user.require("swarm", "update", "--snapshot-interval", str(_SNAPSHOT_INTERVAL))
    _set_managers(world, list(world.cluster.daemons))
    for name in world.cluster.daemons:
        world.deploy_stack(node=name)
        user.run("service", "scale", "--detach", f"{workloads.STACK}_api=2", node=name)
    world.is_stack_edited = True
    user.require(
        *("service", "create", "--detach", "--no-resolve-image", "--name", "warm-up", "--replicas", "0"),
        *("--constraint", "node.hostname==nowhere", workloads.IMAGE),
    )
    for _ in range(MAX_TASK_EVENTS // (_TASKS * _EVENTS_PER_TASK)):
        for replicas in (_TASKS, 0):
            user.require("service", "scale", "--detach", f"warm-up={replicas}")
    user.require("service", "rm", "warm-up")
    # The store remembers more requests than audit records or events.
    leader = world.cluster.daemons[world.leader]
    with ThreadPoolExecutor(16) as pool:
        list(pool.map(partial(_create_and_remove_config, leader), range(MAX_TRACKED_REQUESTS // 2)))


def _create_and_remove_config(manager: Daemon, number: int) -> None:
    for method, path, body in (
        ("POST", "/configs/create", {"Name": f"warm-up-{number}", "Data": "eA=="}),
        ("DELETE", f"/configs/warm-up-{number}", None),
    ):
        if (response := send_request(manager, method, path, body)).status >= 300:
            raise RuntimeError(f"{method} {path} failed: {response.body}")


def measure_at_rest(world: World) -> Mapping[str, Usage]:
    """Return each daemon's lowest usage during one period of its garbage collection and heap trimming.

    The services are scaled to zero rather than removed, so that whatever accumulates for them stays.
    """
    user, daemons = world.user, world.cluster.daemons
    _set_managers(world, _MANAGERS)
    replicas = {
        name: mode["Replicas"]
        for name, service in user.list_services().items()
        if (mode := service["Spec"]["Mode"].get("Replicated"))
    }
    user.require("service", "scale", "--detach", *(f"{name}=0" for name in replicas))
    if obstacles := wait_for_none(world, lambda: _list_containers(world) or _replace_leader(world)):
        world.history.report(Invariant.CONVERGENCE, f"the cluster is not at rest: {'; '.join(obstacles)}")
        raise NotConverged
    world.history.record("the cluster is at rest")
    samples: dict[str, list[Usage]] = {name: [] for name in daemons}
    deadline = time.monotonic() + RELEASE_INTERVAL + 10
    while time.monotonic() < deadline:
        time.sleep(1)
        for name, daemon in daemons.items():
            samples[name].append(_measure(daemon))
    user.require("service", "scale", "--detach", *(f"{name}={count}" for name, count in replicas.items()))
    Healing(world).run()
    return {name: Usage(*map(min, zip(*rows, strict=True))) for name, rows in samples.items()}


def _set_managers(world: World, managers: Sequence[str]) -> None:
    """Promote before demoting, so that there are never fewer than three managers."""
    for command, names in (
        ("promote", set(managers) - set(world.user.managers)),
        ("demote", set(world.user.managers) - set(managers)),
    ):
        if names:
            world.user.require("node", command, *sorted(names))
            Healing(world).run()


def _list_containers(world: World) -> Sequence[str]:
    return [
        f"{container['Names'][0]} is running on {name}"
        for name, daemon in world.cluster.daemons.items()
        for container in get(daemon.engine_socket, "/containers/json")
    ]


def _replace_leader(world: World) -> Sequence[str]:
    """Force an election if the wrong manager leads, by pausing it. No command transfers leadership."""
    world.observe()
    if (leader := world.leader) == _LEADER:
        return ()
    pid = world.cluster.daemons[leader].pid
    os.kill(pid, signal.SIGSTOP)
    try:
        time.sleep(4)
    finally:
        os.kill(pid, signal.SIGCONT)
    return [f"{leader} is the leader"]


def _measure(daemon: Daemon) -> Usage:
    report = get_report_path(daemon.pid)
    report.unlink(missing_ok=True)
    os.kill(daemon.pid, signal.SIGUSR1)
    wait_until(report.exists, what=f"{daemon.name} reports its heap")
    malloc, blocks = map(int, report.read_text().split())
    (resident,) = re.findall(r"RssAnon:\s*(\d+)", Path(f"/proc/{daemon.pid}/status").read_text())
    files = len(os.listdir(f"/proc/{daemon.pid}/fd"))
    return Usage(round(int(resident) / 2**10, 1), round(malloc / 2**20, 1), blocks, files)
