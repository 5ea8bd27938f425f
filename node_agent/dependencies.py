"""Interfaces, directories and settings that the composition root injects into a swarm node."""

from __future__ import annotations  # or defining a class would load the lazy types of its fields

from collections.abc import Awaitable, Callable
from pathlib import Path
from random import Random

from msgspec import Struct, field

from node_agent.docker_api.resources.events.event_log import EventLog
from node_agent.docker_api.resources.storage.node_files import ReusedImages
from node_agent.image_gc.engine_images import EngineImages
from node_agent.image_gc.ledger import ImageLedger
from node_agent.inventory import Inventory
from node_agent.manager_loader import ManagerLoader
from node_agent.snapshots.status import SnapshotStatus
from node_agent.state.directory import StateDirectory
from node_agent.state.mount_ledger import MountLedger
from shoal_common.aio.clock import Clock
from shoal_common.aio.loop_supervisor import Supervisor
from shoal_common.api.features import FEATURE_LEVEL
from worker.data_plane.datapath_factory import DatapathChoice
from worker.engine_proxy import OpenEngineApi
from worker.interfaces import Engine, EngineNetworks, ImageStore, StreamingExec, VolumeStore
from worker.tasks.start_gate import StartGate
from worker.volumes.freeze_tracker import FreezeTracker
lazy from manager.image_updates.controller import RegistriesFactory
lazy from manager.raft.open_storage import StorageVerifier


class NodeDependencies(Struct, frozen=True, kw_only=True):
    """Dependencies of a node while it is part of a swarm."""

    state: StateDirectory
    manager_loader: ManagerLoader
    storage_verifier: StorageVerifier | None
    engine: Engine
    images: ImageStore
    engine_images: EngineImages
    image_ledger: ImageLedger
    reused_images: ReusedImages
    networks: EngineNetworks
    volumes: VolumeStore
    mounts: MountLedger
    run_command: StreamingExec
    open_engine_api: OpenEngineApi
    """Opens this node's Engine API for requests proxied from other nodes."""
    standstills: FreezeTracker
    start_gate: StartGate
    data_plane: DatapathChoice
    inventory: Inventory
    supervisor: Supervisor
    open_registries: RegistriesFactory
    """Creates a manager's image registry client."""
    snapshot_status: SnapshotStatus
    """Status of this manager's automatic snapshots."""
    reboot_host: Callable[[], Awaitable[str]]
    """Starts a reboot, and returns an error message or an empty string."""
    clock: Clock
    rng: Random
    runtime: Path
    """Runtime directory, which may not survive a reboot."""
    socket: str
    """API socket for tasks that mount docker.sock. If empty, they get the engine's socket."""
    key_rotation_interval: float
    """Seconds between key rotations for encrypted networks, while this node is the leader."""
    events: EventLog = field(default_factory=EventLog)
    """Cluster events, recorded while this node is a manager."""
    feature_level: int = FEATURE_LEVEL
    """Feature level that this daemon advertises and is limited to."""
