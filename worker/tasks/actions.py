"""Task lifecycle actions, which `lifecycle` selects and the runner executes.

Every action is safe to repeat: a daemon that crashes during one selects it again after restarting.
"""

import msgspec

from shoal_common.api.reports import Standby
from shoal_common.api.states import TaskState
from shoal_common.api.values import Value


class Report(Value, frozen=True, kw_only=True, tag="report"):
    """Report the task's status to the managers."""

    state: TaskState
    message: str = ""
    err: str = ""
    exit_code: int = 0
    ready: bool = True
    """Whether the task can receive traffic."""
    standby: Standby | None = None
    is_node_fault: bool = msgspec.field(default=False, name="Refused")
    """Whether the failure is specific to this node, so that another node may succeed."""
    end_cause: str = ""


# -- startup -------------------------------------------------------------------------------------------------
class Pull(Value, frozen=True, kw_only=True, tag="pull"):
    """Ensure that the image is present on this node."""


class Create(Value, frozen=True, kw_only=True, tag="create"):
    """Write the task's secrets and configs, prepare its networks, and create its container."""


class Start(Value, frozen=True, kw_only=True, tag="start"):
    """Start the container. Containers are never restarted: a new task replaces one that has exited."""


# -- running -------------------------------------------------------------------------------------------------
class Attach(Value, frozen=True, kw_only=True, tag="attach"):
    """Attach the running process to its networks, after a container start or a daemon restart."""

    pid: int


class AdoptVolumes(Value, frozen=True, kw_only=True, tag="adopt-volumes"):
    """Preserve and report the anonymous volumes of a replica created by a build before 1.0."""


class ProbeHealth(Value, frozen=True, kw_only=True, tag="probe-health"):
    """Run the container's health check ahead of the engine's first check."""


class PostStart(Value, frozen=True, kw_only=True, tag="post-start"):
    """Run the post-start hooks. A failed hook fails the task."""


class WaitForPorts(Value, frozen=True, kw_only=True, tag="listen"):
    """Wait until the task listens on its published ports, then mark it ready."""


class ProbeReadiness(Value, frozen=True, kw_only=True, tag="probe"):
    """Run the readiness probe when it is due."""


class ReloadFiles(Value, frozen=True, kw_only=True, tag="files"):
    """Hot reload the running task's secrets and configs."""


# -- shutdown ------------------------------------------------------------------------------------------------
class AwaitExit(Value, frozen=True, kw_only=True, tag="hear"):
    """Poll the engine, with a timeout, for the exit code of a process that has exited."""


class AwaitRestart(Value, frozen=True, kw_only=True, tag="await-restart"):
    """Wait briefly for a container that an operator stopped to start again."""


class SetFinalState(Value, frozen=True, kw_only=True, tag="doom"):
    """Record the task's final state, to be reported once the container has stopped."""

    state: TaskState
    err: str
    end_cause: str = ""


class Deregister(Value, frozen=True, kw_only=True, tag="withdraw"):
    """Stop routing new connections from this node to the task."""


class WaitForPropagation(Value, frozen=True, kw_only=True, tag="settle"):
    """Wait until all ready nodes have stopped routing new connections to the task."""


class Drain(Value, frozen=True, kw_only=True, tag="drain"):
    """Wait for open connections to close."""


class PreStop(Value, frozen=True, kw_only=True, tag="pre-stop"):
    """Run the pre-stop hooks. Failures do not block the stop."""

    timeout: int = msgspec.field(name="Within")
    """Nanoseconds before the hooks are killed."""


class Stop(Value, frozen=True, kw_only=True, tag="stop"):
    """Send the stop signal, then SIGKILL after the grace period."""

    grace: int
    """Grace period in nanoseconds."""
    signal: str = ""


class Cleanup(Value, frozen=True, kw_only=True, tag="clean"):
    """Release the task's networks, secrets and configs."""


class RemoveContainer(Value, frozen=True, kw_only=True, tag="remove"):
    """Remove the container. This deletes its logs, so it is deferred until the task is removed."""


class DeleteRecord(Value, frozen=True, kw_only=True, tag="forget"):
    """Delete the task record, after all other resources have been released."""


class Wait(Value, frozen=True, kw_only=True, tag="nothing"):
    """Wait for a state change."""


Action = (
    Report
    | Pull
    | Create
    | Start
    | Attach
    | AdoptVolumes
    | ProbeHealth
    | PostStart
    | WaitForPorts
    | ProbeReadiness
    | ReloadFiles
    | AwaitExit
    | AwaitRestart
    | SetFinalState
    | Deregister
    | WaitForPropagation
    | Drain
    | PreStop
    | Stop
    | Cleanup
    | RemoveContainer
    | DeleteRecord
    | Wait
)
