"""Task, node and update states. Task states only move forward, which `Task.advance` enforces."""

import enum
from functools import cached_property


class TaskState(enum.IntEnum):
    """Task lifecycle state (Docker API v1.51, TaskState).

    The values are ordered, with gaps reserved for future states.
    """

    NEW = 0
    PENDING = 64
    ASSIGNED = 192
    ACCEPTED = 256
    PREPARING = 320
    READY = 384
    STARTING = 448
    RUNNING = 512
    COMPLETE = 576
    SHUTDOWN = 640
    FAILED = 704
    REJECTED = 768
    REMOVE = 800
    ORPHANED = 832

    @cached_property
    def api_name(self) -> str:
        """The state's name in the Docker API."""
        return self.name.lower()

    @property
    def is_terminal(self) -> bool:
        """True if the task's container is not running and will never run again."""
        return self > _LAST_LIVE_STATE


_LAST_LIVE_STATE = TaskState.RUNNING


class InvalidTransition(Exception):
    """A task's state would move backward. This always indicates a bug in Shoal."""


class Role(enum.StrEnum):
    """The role in a node's certificate, which determines the RPC methods it may call."""

    WORKER = "worker"
    MANAGER = "manager"


class Availability(enum.StrEnum):
    ACTIVE = "active"
    PAUSE = "pause"
    DRAIN = "drain"


class NodeState(enum.StrEnum):
    UNKNOWN = "unknown"
    DOWN = "down"
    READY = "ready"
    DISCONNECTED = "disconnected"


class NodeMembership(enum.StrEnum):
    PENDING = "pending"
    ACCEPTED = "accepted"


class UpdateState(enum.StrEnum):
    """`UpdateStatus.State` of a service (Docker API v1.51)."""

    UPDATING = "updating"
    PAUSED = "paused"
    COMPLETED = "completed"
    ROLLBACK_STARTED = "rollback_started"
    ROLLBACK_PAUSED = "rollback_paused"
    ROLLBACK_COMPLETED = "rollback_completed"


class Kind(enum.StrEnum):
    """Object kind. Identifies a store table, and is the `Type` of events."""

    CLUSTER = "cluster"
    NODE = "node"
    SERVICE = "service"
    TASK = "task"
    NETWORK = "network"
    SECRET = "secret"
    CONFIG = "config"
    STACK = "stack"
    VOLUME = "volume"
    CERTIFICATE = "certificate"
    REVISION = "revision"
    DEPLOYMENT = "deployment"
    ENVIRONMENT = "environment"
    CLAIM = "claim"
    COPY = "copy"


NODE_TOO_OLD_MESSAGE = "refused because its version of Shoal is too old"
"""Status message of a node whose sessions the leader refuses."""
NODE_LEFT_MESSAGE = "node left the swarm"
"""Status message of a node that left voluntarily.

Do not reword it: it is persisted, and nodes of all versions compare against it.
"""
