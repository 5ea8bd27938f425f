"""Namespace sharing between a sidecar and its main task on the same node. No I/O.

A container's namespaces are fixed at creation, so a sidecar starts after the main container and stops with
it. Otherwise it would keep running with no network.
"""

import enum

from msgspec.structs import replace

from shoal_common.api.services.run_options import RunOptions
from shoal_common.api.services.sidecars import IPC, NETWORK, PID
from shoal_common.api.values import Value
from worker.interfaces import CONTAINER_MODE_PREFIX, ContainerPlan, EngineNetwork, SandboxPlan


class MainState(enum.Enum):
    """Lifecycle state of a main task, as seen by its sidecars."""

    PENDING = "it has no container with networks yet"
    RUNNING = "companions can join its container"
    TERMINATED = "its container has ended, and no other follows"


class MainTask(Value, frozen=True, kw_only=True):
    """The state, container and sandbox of a sidecar's main task."""

    state: MainState
    container_id: str = ""
    sandbox: SandboxPlan = SandboxPlan()
    network_owner_id: str = ""
    """If the task is itself a sidecar, the container whose network namespace it has joined."""


def with_shared_namespaces(plan: ContainerPlan, main: MainTask, namespaces: tuple[str, ...]) -> ContainerPlan:
    """Return the plan modified to share the given namespaces with the main task's container.

    Sharing the network namespace also shares the main task's DNS configuration and egress list.
    """
    container_mode = CONTAINER_MODE_PREFIX + main.container_id
    run_options = plan.run or RunOptions()
    if PID in namespaces:
        run_options = replace(run_options, pid=container_mode)
    if IPC in namespaces:
        run_options = replace(run_options, ipc=container_mode)
    if run_options != RunOptions():
        plan = replace(plan, run=run_options)
    if NETWORK in namespaces:
        # Engines reject additional networks on a container that shares a network namespace.
        network = EngineNetwork(name=CONTAINER_MODE_PREFIX + (main.network_owner_id or main.container_id))
        plan = replace(plan, sandbox=replace(main.sandbox, networks=(network,)))
    return plan
