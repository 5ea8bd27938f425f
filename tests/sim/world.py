"""The simulated cluster: real managers and workers on simulated hosts, disks and links, in virtual time.

The world connects the hosts to the invariants, and gives operations and faults a client of the control API.
Its behavior depends only on its `Settings` and on the steps that run in it; see `script`.
"""

import asyncio
import hashlib
import logging
import os
import tempfile
from collections import Counter
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from random import Random
from unittest.mock import patch

from msgspec import Struct

from manager.loops.leader_loop import MISSED_WORK_MESSAGE
from manager.raft.bootstrap import bootstrap
from manager.raft.core.configuration import Member, MemberId
from shoal_common.api.access.root_ca import JoinTokens
from shoal_common.api.assignment import ManagerAddr
from shoal_common.api.changes import ChangeSet, Put, encode_entry
from shoal_common.api.cluster_spec import CAConfig, ClusterSpec, DispatcherConfig, ExternalCA
from shoal_common.api.errors import ShoalError, Unavailable
from shoal_common.api.features import FEATURE_LEVEL
from shoal_common.api.ids import id_from_bytes
from shoal_common.api.objects import Node, NodeStatus, RaftMember
from shoal_common.api.specs import SECOND, NodeSpec
from shoal_common.api.states import Role
from testkit.snapshots import new_cluster
from tests.sim.hosts import Host
from tests.sim.invariants.blips import BlipChecker
from tests.sim.invariants.consensus import ConsensusChecker, ManagerObserver
from tests.sim.invariants.containers import ContainerChecker
from tests.sim.invariants.copies import CopyChecker
from tests.sim.invariants.deployments import DeploymentChecker
from tests.sim.invariants.releases import ReleaseChecker
from tests.sim.invariants.reserves import ReserveChecker
from tests.sim.invariants.serving import ServingChecker
from tests.sim.invariants.store import StoreChecker
from tests.sim.invariants.violation import Violation
from tests.sim.invariants.volumes import Ledger
from tests.sim.invariants.waiting import WaitChecker
from tests.sim.network import Network
from tests.sim.raft_disk import RaftDisk
from tests.sim.seeded_loop import CURRENT_PROCESS, START_TIME, seeded_loop
from tests.sim.services import SHARED_OBJECTS
from tests.sim.storage import remove_directories
from tests.sim.worker_component import CLUSTER_ID
from worker.volumes import file_swap
from worker.volumes import handler as volume_handler
from worker.volumes.backup import handler as backup_handler

MAX_ATTEMPTS = 6


class Settings(Struct, frozen=True, kw_only=True, omit_defaults=True):
    seed: int = 0
    """Decides latencies, timeouts and IDs."""
    managers: int = 3
    workers: int = 1
    tick: float = 0.25
    """Seconds per Raft tick. Idle heartbeats dominate the cost of a run, so long scripts use longer ticks."""
    heartbeat: int = 1
    """Seconds between node heartbeats."""
    only_blips: bool = False
    """True if the script gives no reason to replace a task."""
    feature_levels: dict[str, int] = {}
    """The hosts that run an older version until they are upgraded."""


class World:
    def __init__(self, settings, loop, cleanup, output=None):
        self.settings = settings
        self.loop = loop
        self.cleanup = cleanup
        self.rng = Random(settings.seed)
        self.counts = Counter()
        self.digest = hashlib.blake2b(digest_size=12)
        """Hash of all events. Two runs of one script have the same."""
        self._output = output
        tmpfs = "/dev/shm" if os.access("/dev/shm", os.W_OK) else None
        self.directory = Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="sim-", dir=tmpfs)))

        self.network = Network(loop, Random(self.rng.getrandbits(64)))
        self.slow_sync_rate = 0.0
        self.transfer_delay = 0.0
        self.load = 0
        self.ordered_reboots = {}
        """The boot that each operation ended, by operation and node."""
        self.on_next_response = None
        self.active_faults = {}
        self.running = {}
        """The running containers of all hosts, as keys in start order."""
        self.requests = {}
        """The commands that users have sent, by request ID."""
        self.config_history = []
        self.departed = set()
        """IDs of the nodes that have left and are not removed yet."""

        self.consensus = ConsensusChecker(self)
        self.store_checker = StoreChecker()
        self.containers = ContainerChecker(self)
        self.ledger = Ledger(self)
        self.copies = CopyChecker(self)
        self.waits = WaitChecker(self)
        self.entry_checkers = [
            self.store_checker,
            self.containers,
            DeploymentChecker(self),
            ReleaseChecker(self),
            ServingChecker(self),
            ReserveChecker(self),
            self.ledger,
            self.copies,
            self.waits,
        ]
        self.blips = BlipChecker(self)
        self.entry_checkers += [self.blips] * settings.only_blips
        self.hosts = [Host(self, number) for number in range(settings.managers + settings.workers)]
        self._bootstrap()

    def _bootstrap(self):
        settings, managers = self.settings, self.hosts[: self.settings.managers]
        objects = [*SHARED_OBJECTS]
        for host in self.hosts:
            host.feature_level = settings.feature_levels.get(host.name, FEATURE_LEVEL)
            host.role = Role.MANAGER if host in managers else Role.WORKER
            host.managers = tuple(ManagerAddr(node_id=other.id, addr=other.address) for other in managers)
            objects.append(
                Node(
                    id=host.id,
                    spec=NodeSpec(role=host.role),
                    status=NodeStatus(addr=host.name),
                    certified_role=host.role,
                    member=RaftMember(addr=host.address) if host in managers else None,
                )
            )
        cluster = new_cluster(
            id=CLUSTER_ID,
            join_tokens=JoinTokens(worker=Role.WORKER.value, manager=Role.MANAGER.value),
            feature_level=min(host.feature_level for host in managers),
            spec=ClusterSpec(
                dispatcher=DispatcherConfig(heartbeat_period=settings.heartbeat * SECOND),
                ca_config=CAConfig(external_cas=(ExternalCA(url="https://ca.invalid"),)),
            ),
        )
        entry = encode_entry(ChangeSet(at=1, changes=tuple(Put(object=item) for item in (cluster, *objects))))
        for host in managers:
            host.disk = RaftDisk(host)
            bootstrap(host.disk, [Member(id=MemberId(m.id), address=m.address) for m in managers], [entry])

    # -- queries ---------------------------------------------------------------------------------------------
    @property
    def snapshot(self):
        """The latest committed state."""
        return self.consensus.latest

    @property
    def leader(self):
        leaders = [
            host for host in self.hosts if host.manager and host.manager.leadership.value.is_established
        ]
        return max(leaders, key=lambda host: host.manager.leadership.value.term, default=None)

    def find_host(self, node_id):
        return next((host for host in self.hosts if host.id == node_id), None)

    def generate_id(self):
        return id_from_bytes(self.rng.randbytes(16))

    # -- events ----------------------------------------------------------------------------------------------
    def log(self, line):
        self.digest.update(f"{self.loop.now} {line}".encode())
        self.print(line)

    def print(self, line):
        if self._output is not None:
            self._output(f"{self.loop.now - START_TIME:8.3f} {line}")

    @property
    def is_tracing(self):
        return self._output is not None

    def fail(self, failure):
        self.loop.fail(failure)

    @contextmanager
    def checking(self):
        """Report a violation to the loop, because the product code that called the check may catch it."""
        try:
            yield
        except Exception as error:  # noqa: BLE001 - raised by the loop
            self.fail(error)

    def observe_manager(self, daemon, store):
        return ManagerObserver(self, daemon, store)

    def on_container_start(self, container):
        self.log(f"{container} starts")
        self.counts["containers started"] += 1
        with self.checking():
            self.containers.check_start(container)
            if self.settings.only_blips:
                self.blips.check_start(container)
            self.ledger.on_start(container)
            self.copies.on_start(container)
        self.running[container] = None

    def on_container_exit(self, container):
        self.log(f"{container} exits")
        del self.running[container]
        with self.checking():
            self.ledger.on_exit(container)
            self.copies.on_exit(container)

    def on_node_removed(self, host):
        """The node has learned of its removal. Its operator joins it again."""
        host.reset_identity(Role.WORKER)
        self.loop.schedule(1.0, host.start)

    def undo_after(self, seconds, undo):
        """End a fault after some time, or earlier by `end_faults`. Of equal faults, the last one counts."""

        def end():
            self.active_faults.pop(end)[0].cancel()
            if all(undo != other for _, other in self.active_faults.values()):
                undo()

        self.active_faults[end] = self.loop.schedule(seconds, end), undo

    def end_faults(self):
        self.log("all faults end")
        self.on_next_response = None
        while self.active_faults:
            next(iter(self.active_faults))()

    # -- the control API -------------------------------------------------------------------------------------
    async def call(self, work, *, timeout=5.0, host=None):
        """Run `work(manager)` on a host, by default on any manager. Raises Unavailable without a response."""
        await asyncio.sleep(self.network.draw_latency())
        host = host or self.rng.choice([other for other in self.hosts if other.manager] or self.hosts)
        if host.manager is None:
            raise Unavailable(f"{host.name} is not a running manager")

        async def serve(manager):
            try:
                return await work(manager)
            except ShoalError as error:
                return error

        task = host.daemon.spawn(serve(host.manager))
        await asyncio.wait([task], timeout=timeout)
        if not task.done():
            if self.rng.random() < 0.5:  # the server may or may not notice that the client is gone
                task.cancel()
            raise Unavailable(f"no response from {host.name}")
        if isinstance(result := task.result(), ShoalError):
            raise result
        return result

    async def retry(self, work, on_unknown_outcome=lambda: None):
        """Like `call`, but try again until there is a definite response."""
        for _ in range(MAX_ATTEMPTS - 1):
            with suppress(Unavailable):
                return await self.call(work, timeout=self.rng.choice((0.5, 3.0, 12.0)))
            on_unknown_outcome()
            await asyncio.sleep(self.rng.uniform(0.01, 1.0))
        return await self.call(work)

    async def read(self):
        return await self.retry(lambda manager: manager.read())

    async def execute(self, command, on_unknown_outcome=lambda: None):
        inner = getattr(command, "command", command)
        self.requests[getattr(inner, "request_id", "") or inner.id] = inner

        async def execute(manager):
            outcome = await manager.execute(command)
            self.consensus.check_acknowledged(outcome.version, manager.local_snapshot())

        await self.retry(execute, on_unknown_outcome)
        self.counts.update({f"accepted {type(item).__name__}" for item in (command, inner)})
        action, self.on_next_response = self.on_next_response, None
        if action is not None:
            action()

    async def join(self, request):
        with suppress(ShoalError):
            return await self.call(lambda manager: manager.join(request))
        return None


class _LogHandler(logging.Handler):
    """Fails the run when a daemon logs a traceback or a resync finds work, and copies the daemons' logs to the trace."""

    def __init__(self, world):
        super().__init__()
        self._world = world

    def emit(self, record):
        if (daemon := CURRENT_PROCESS.get()) is None:
            return
        self._world.print(f"{daemon.host.name} {record.levelname}: {record.getMessage()}")
        if record.exc_info:
            violation = Violation("no-traceback", f"{daemon.host.name} logged: {record.getMessage()}")
            violation.__cause__ = record.exc_info[1]
            self._world.fail(violation)
        if record.msg is MISSED_WORK_MESSAGE:
            self._world.fail(Violation("no-missed-work", f"{daemon.host.name} logged: {record.getMessage()}"))


@contextmanager
def create_world(settings, output=None, world_class=World):
    """Yield a world whose hosts are not started yet. `output` receives each line of the trace."""
    with ExitStack() as cleanup, seeded_loop() as loop:
        world = world_class(settings, loop, cleanup, output)
        root = logging.getLogger()
        cleanup.enter_context(patch.object(root, "handlers", [_LogHandler(world)]))
        cleanup.callback(root.setLevel, root.level)
        root.setLevel(logging.INFO if output else logging.WARNING)
        for module in (volume_handler, backup_handler):
            cleanup.enter_context(patch.object(module, "run_subprocess", remove_directories))
        cleanup.enter_context(patch.object(file_swap, "_is_mount_point", lambda _: False))
        try:
            yield world
        finally:
            world._output, world.digest = None, world.digest.copy()
