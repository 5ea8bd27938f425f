"""Interfaces through which API handlers access the swarm: one for all users and one for administrators.

Team members get a `Swarm` that exposes only their own stacks (`teams.swarm`) and does not implement
`AdminSwarm`. A method added to `AdminSwarm` is therefore denied to them by construction: a handler that needs
it cannot be built on a member's view.
"""

from __future__ import annotations  # or defining a class would load the lazy types of its fields

from collections.abc import AsyncGenerator, AsyncIterator, Collection, Mapping, Sequence
from typing import Protocol

from shoal_common.aio.byte_stream import ByteStream
from shoal_common.api.assignment import LogChunk
from shoal_common.api.contracts import AutoscaleReport, UsagePage
from shoal_common.api.ids import Id
from shoal_common.api.images.image_gc import NodeImage
from shoal_common.api.images.images import ImageProgress
from shoal_common.api.operations.membership import InitRequest, JoinRequest, LocalState, ManagerView
from shoal_common.api.operations.notifications import DeliveryTestResult
from shoal_common.api.outcome import Outcome
from shoal_common.api.storage.cluster_backups import RecoveryFile
from shoal_common.api.storage.volume_backups import BackupStore
from shoal_common.api.storage.volume_transfer import VolumeInfo
lazy from manager.controlapi.stacks.rollback_images import CheckImages
lazy from manager.diagnostics.problem import Problem
lazy from manager.load.load_history import UsagePoint
lazy from manager.load.utilization_history import Forecast
lazy from manager.store.snapshot import Snapshot
lazy from manager.streams.image_broker import ImageLocation
lazy from manager.streams.logs.selection import LogRequest
lazy from manager.streams.stream_broker import NodeStream
lazy from manager.volumes.backups.nodes import RepositoryBackup
lazy from manager.volumes.separation import Comparison
lazy from manager.web.traffic import TrafficHistory
lazy from manager.web.url_checks.checker import UrlChecker
lazy from shoal_common.api.commands import Command


class Swarm(Protocol):
    """Swarm operations that are available to all users."""

    @property
    def node_id(self) -> Id:
        """The local node's ID. Empty outside a swarm, and for team members."""
        ...

    @property
    def no_leader_reason(self) -> str:
        """On managers, why the cluster has no leader. Empty while it has one."""
        ...

    def managers(self) -> Mapping[Id, ManagerView]:
        """On managers, return the current status of each Raft member."""
        ...

    async def read(self) -> Snapshot:
        """Return a snapshot that includes every acknowledged write.

        Raises Unavailable with Docker's message if this node is not a manager.
        """
        ...

    def local_snapshot(self) -> Snapshot | None:
        """Return this manager's possibly stale snapshot, or None on other nodes."""
        ...

    async def execute(self, command: Command) -> Outcome:
        """Execute a command on the leader. On return, it is committed and visible to `read`."""
        ...

    def logs(self, request: LogRequest) -> AsyncIterator[LogChunk]: ...

    async def connect(
        self, task_id: Id, local_stream: ByteStream, *, node_id: Id = "", port: int = 0
    ) -> NodeStream:
        """Open a stream to the engine on a task's node, scoped to the task's container.

        Without a task, connect to the engine on `node_id`, scoped to node-level requests. With `port`,
        connect to that TCP port of the task instead.
        """
        ...

    def generate_id(self) -> Id: ...


class AdminSwarm(Swarm, Protocol):
    """Swarm operations that are restricted to administrators."""

    @property
    def state(self) -> LocalState: ...

    @property
    def is_manager(self) -> bool: ...

    def manager(self) -> ManagerQueries:
        """Return the local manager. Raises Unavailable with Docker's message if there is none."""
        ...

    async def find_image(self, reference: str, *, everywhere: bool) -> Sequence[ImageLocation]:
        """Return the nodes that have an image. Checks only the local node unless `everywhere` is set."""
        ...

    async def locate_image_copies(self, reference: str) -> Sequence[ImageLocation]:
        """Return the nodes that have an image. May stop after two."""
        ...

    async def fetch_needed_images(self, images: Sequence[NodeImage]) -> Sequence[str]:
        """Return the IDs of the images that a service or a rollback needs. Also available on workers.

        Raises ShoalError if no manager responds.
        """
        ...

    def transfer_image(self, reference: str, node_id: Id) -> AsyncGenerator[ImageProgress]:
        """Have a node fetch an image from other nodes, and yield progress. Raises Unavailable."""
        ...

    # -- membership ------------------------------------------------------------------------------------------
    async def init(self, request: InitRequest) -> Id: ...

    async def preview_restore(self, request: InitRequest) -> Snapshot:
        """Return the state that `init` would create from the request's backup."""
        ...

    async def list_cluster_backups(self, recovery: RecoveryFile) -> Sequence[RepositoryBackup]: ...

    async def join(self, request: JoinRequest, *, keep_trying: bool = False) -> Sequence[str]:
        """Join a swarm, and return warnings. With `keep_trying`, a join that times out stays pending."""
        ...

    async def leave(self, *, force: bool) -> Sequence[str]:
        """Leave the cluster, and return warnings about the copies of its state on this host."""
        ...

    async def unlock(self, key: str) -> None:
        """Unlock this manager. Raises Conflict if it is not locked, or WrongUnlockKey (401)."""
        ...

    def generate_secret(self) -> str:
        """Generate the secret part of a join token."""
        ...

    def generate_unlock_key(self) -> str:
        """Generate a manager unlock key (`SWMKEY-1-...`)."""
        ...


class ManagerQueries(Protocol):
    """Admin queries that the manager serves directly. Implemented by `manager.manager.Manager`."""

    traffic: TrafficHistory
    """Recent HTTP ingress requests."""
    urls: UrlChecker

    async def fetch_usage(self) -> UsagePage:
        """Return the leader's latest per-node usage and autoscaling metrics."""
        ...

    async def find_unreachable_nodes(self, *, ping: bool) -> Collection[Id]:
        """Return the nodes that may lack an acknowledged change. A ping can take seconds."""
        ...

    async def fetch_scaling_decisions(self) -> Sequence[AutoscaleReport]:
        """Return only the autoscaling data, which takes one request regardless of cluster size."""
        ...

    def get_load_history(self, object_id: Id) -> Sequence[UsagePoint]:
        """Return the last day's usage of a node, a service or the whole swarm, oldest first."""
        ...

    async def fetch_forecasts(self) -> Sequence[Forecast]:
        """Return the disks and memory that are predicted to run out soon."""
        ...

    async def send_test_notifications(self, team: str = "") -> Sequence[DeliveryTestResult]:
        """Send a test notification from this node to each receiver of a team, or of the swarm."""
        ...

    async def find_unpullable_images(self, snapshot: Snapshot) -> Sequence[Problem]:
        """Return a note for each service that could not get its image after the loss of its node."""
        ...

    def create_image_check(self) -> CheckImages:
        """Return the image check for the rollbacks of one request."""
        ...

    async def check_backup_access(self, store: BackupStore) -> bool:
        """Return False if the repository does not exist. Raises ShoalError if no node can use it."""
        ...

    async def inspect_volumes(self, node_id: Id, names: Sequence[str]) -> Mapping[str, VolumeInfo]:
        """Ask a node whether it can send its volumes, and for their sizes. Omits those that take too long."""
        ...

    async def compare_volume_copy(self, node_id: Id, name: str) -> Comparison:
        """Find out whether a node's copy of a volume is separate from the live data. Raises Unavailable."""
        ...

    async def list_backups(
        self, volume: str = "", *, include_cluster: bool = False
    ) -> Sequence[RepositoryBackup]:
        """Return the backups of one volume or of all volumes, newest first.

        Includes backups from other swarms that share the repository.
        """
        ...
