"""The worker component, which runs on every node, including managers."""

import asyncio
import logging
import os
import sys
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

from msgspec import Struct
from msgspec.structs import replace

from node_agent.console_server import open_console
from node_agent.dependencies import NodeDependencies
from node_agent.fencing.client import WatchdogClient
from node_agent.host.addresses import split_port
from node_agent.host.node_description import NodeDescriptionMerger
from node_agent.host.replica_meter import Replica, ReplicaMeter, ReplicaUsage
from node_agent.host.traffic_meter import TrafficMeter
from node_agent.host.usage_meter import UsageMeter
from node_agent.image_gc.collector import ImageCollector
from node_agent.inventory import Inventory
from node_agent.manager_client import (
    call_leader,
    make_console_dialer,
    make_image_dialer,
    make_log_dialer,
    make_session_dialer,
    make_stream_dialer,
)
from node_agent.membership.console_proxy import ConsoleProxy
from node_agent.network_attachments.controller import CallLeader, NetworkAttachments
from node_agent.process import system
from node_agent.state.directory import NodeMetadata
from node_agent.upgrade.handler import UpgradeHandler
from node_agent.upgrade.storage import UpgradeStorage
from shoal_common.aio.loop_supervisor import Auxiliary, Critical
from shoal_common.aio.supervise import background
from shoal_common.aio.watched_value import WatchedValue
from shoal_common.api.assignment import NodeUsage
from shoal_common.api.contracts import ImageRetention, PackageChunk, PackageRequest, Packages
from shoal_common.api.network.wireguard import WireGuardStatus
from shoal_common.api.reports import NodeDescription
from shoal_common.rpc.bootstrap import get_bootstrap_address
from shoal_common.rpc.identity import Identity
from shoal_common.rpc.pool import ConnectionPool
from worker.data_plane.connection_probe import ConnectionProbe
from worker.data_plane.path_mtu import monitor_path_mtu
from worker.data_plane.peer_monitor import IcmpPinger, PeerMonitor
from worker.data_plane.plane import DataPlane
from worker.data_plane.port_forward import TaskPortDialer
from worker.data_plane.traffic_checks import open_check
from worker.engine_proxy import StreamRequestHandler
from worker.engines.cgroups import has_oom_kills
from worker.engines.processes import is_process_gone, read_boot_id
from worker.images import ImageFetcher, ImageRequestHandler, TaskImageProvider, select_manager_addr
from worker.logs.publisher import LogPublisher
from worker.logs.requests import RequestLogs
from worker.logs.retention import RetainedLogs
from worker.reboot import RebootHandler
from worker.reporter import StatusReporter
from worker.session import Session, SessionListener, SessionSettings
from worker.tasks.container_plan import HostInfo
from worker.tasks.context import WorkerDependencies
from worker.tasks.journal import Journal
from worker.tasks.load_meter import LoadMeter
from worker.tasks.secrets_configs import TaskFileManager, ensure_tmpfs
from worker.volumes.backup.handler import BackupRequestHandler
from worker.volumes.backup.restic import Restic
from worker.volumes.cluster_backup_handler import ClusterBackupHandler
from worker.volumes.file_swap import recover_disks
from worker.volumes.handler import VolumeRequestHandler
from worker.volumes.host_paths import has_files
from worker.volumes.host_volumes import HostPathVolumeStore
from worker.volumes.rsync import RsyncCopier
from worker.volumes.snapshot_runner import VolumeSnapshotter
from worker.worker import Worker

log = logging.getLogger(__name__)
_MAX_LISTED_CONTAINERS = 3
"""Maximum number of containers named in a message. The rest are only counted."""
LEADER_REQUEST_TIMEOUT = 10.0
"""Seconds to wait for the leader's response."""


class WorkerSide(Struct, frozen=True, kw_only=True):
    """Components of a running worker that the rest of the node uses."""

    worker: Worker
    session: Session
    plane: DataPlane
    probe: ConnectionProbe
    logs: LogPublisher
    streams: StreamRequestHandler
    images: ImageRequestHandler
    attachments: NetworkAttachments
    reboots: RebootHandler
    upgrades: UpgradeHandler
    call_leader: CallLeader
    meter: UsageMeter
    replicas: ReplicaMeter

    async def measure_replicas(self) -> Mapping[Replica, ReplicaUsage]:
        """Return the current usage of each replica. The last sample would make rates uneven."""
        with suppress(OSError):
            await self.meter.read_tasks()
        return self.replicas.usage

    async def serve_streams(self) -> None:
        """Serve stream requests from managers, once the worker has adopted its containers."""
        await self.worker.wait_adopted()
        async with background(self.logs.run, self.streams.run):
            await asyncio.Event().wait()


@asynccontextmanager
async def run_worker(
    deps: NodeDependencies,
    node: NodeMetadata,
    *,
    identity: WatchedValue[Identity],
    listener: SessionListener,
    pool: ConnectionPool,
    availability: str,
    wireguard_status: WatchedValue[WireGuardStatus | None] | None = None,
) -> AsyncIterator[WorkerSide]:
    """Run a worker, its session and the data plane for the duration of the block. Containers outlive it.

    `wireguard_status` is reported to the managers if the cluster uses a WireGuard mesh.
    """
    secrets = deps.runtime / "secrets"
    runtime_was_empty = not secrets.exists()
    # Mount the tmpfs first: secrets must never be written to disk.
    ensure_tmpfs(secrets)
    description_tracker = NodeDescriptionMerger(deps.inventory.description, identity, wireguard_status)
    journal = Journal(
        deps.state.root / "worker", node_id=node.node_id, cluster_id=node.cluster_id, clock=deps.clock
    )
    reporter = StatusReporter(deps.clock)
    retained_logs = RetainedLogs(deps.state.root / "worker" / "kept-logs", deps.engine, deps.clock)
    request_logs = RequestLogs(deps.state.root / "worker" / "request-logs", deps.clock)
    # An address that was never assigned to a local interface implies NAT.
    is_behind_nat = not deps.state.has_owned_address(node.data_path_addr)
    if is_behind_nat:
        log.warning(
            "data path address %s is not assigned to a local interface, which only works behind NAT",
            node.data_path_addr,
        )
    console_proxy = ConsoleProxy(
        lambda: session.managers,  # late binding: `session` is created below
        node_id=node.node_id,
        open_local=partial(open_console, deps.runtime),
        open_remote=make_console_dialer(pool),
        clock=deps.clock,
    )
    plane = deps.data_plane.create_data_plane(
        node_id=node.node_id,
        runtime=deps.runtime / "network",
        engine=deps.networks,
        clock=deps.clock,
        on_problems=deps.inventory.report_host_problems,
        is_behind_nat=is_behind_nat,
        secrets=secrets,
        rpc_ports=(split_port(node.listen_addr)[1], get_bootstrap_address(node.listen_addr)[1]),
        console_handler=console_proxy.handle_connection,
        state=deps.state.root / "worker",
    )
    try:
        async with plane:
            fetcher = ImageFetcher(
                deps.images,
                open_stream=make_image_dialer(pool),
                # Late binding: `session` is created below.
                get_manager_addr=lambda: select_manager_addr(
                    session.managers, node_id=node.node_id, rng=deps.rng
                ),
                clock=deps.clock,
                tracker=deps.image_ledger,
            )
            worker = _build_worker(
                deps,
                node,
                description_tracker.value.value,
                plane=plane,
                journal=journal,
                reporter=reporter,
                fetcher=fetcher,
                retained_logs=retained_logs,
                runtime_was_empty=runtime_was_empty,
            )
            replicas = ReplicaMeter(lambda: worker.start_times, deps.clock)
            meter = UsageMeter(
                lambda: worker.processes,
                deps.clock,
                fetch_relayed_bytes=plane.get_relayed_bytes,
                on_oom_kills=worker.report_oom_kills,
                on_readings=replicas.record,
            )
            traffic = TrafficMeter(plane.get_request_totals, deps.clock)
            load = LoadMeter(lambda: worker.load_targets, deps.engine, plane, deps.clock)
            settings = SessionSettings(
                addr=split_port(node.advertise_addr)[0],
                data_path_addr=node.data_path_addr,
                availability=availability,
            )
            session = Session(
                worker,
                reporter,
                listener,
                connect=make_session_dialer(pool),
                managers=node.managers,
                description=description_tracker.value,
                settings=settings,
                clock=deps.clock,
                rng=deps.rng,
                get_usage=partial(_collect_usage, meter, load, deps.inventory),
                get_traffic=traffic.pop_traffic,
                measure_traffic=traffic.measure,
                requests=plane.open_requests,
                node_id=node.node_id,
            )
            worker_side = _build_worker_side(
                deps,
                node,
                worker,
                session,
                plane=plane,
                fetcher=fetcher,
                pool=pool,
                retained_logs=retained_logs,
                request_logs=request_logs,
                meter=meter,
                replicas=replicas,
            )
            # Two nodes can both reach the managers but not each other.
            peer_monitor = PeerMonitor(
                plane,
                session.manager,
                IcmpPinger(deps.clock),
                node_id=node.node_id,
                clock=deps.clock,
                report=deps.inventory.report_unreachable,
            )
            report_engine_status = partial(deps.inventory.watch_engine, worker.engine_reachable)
            report_orphans = partial(_report_orphaned_containers, deps.inventory, worker.preserved_containers)
            measure_paths = partial(
                monitor_path_mtu,
                lambda: plane.state,
                node.node_id,
                deps.clock,
                deps.inventory.report_path_mtus,
            )
            async with deps.supervisor.start(
                Auxiliary(report_engine_status, "engine monitor", "engine outages are not reported"),
                Auxiliary(report_orphans, "container report", "unknown containers are not reported"),
                Critical(description_tracker.run),
                *plane.loops,
                Critical(worker.run),
                Auxiliary(worker_side.serve_streams, "stream server", "logs, exec and transfers fail"),
                Auxiliary(
                    worker_side.attachments.run,
                    "attachment controller",
                    "standalone containers cannot join networks",
                ),
                Auxiliary(worker_side.reboots.run, "reboot handler", "the node ignores reboot orders"),
                Auxiliary(worker_side.upgrades.run, "upgrade handler", "the node cannot be upgraded"),
                Auxiliary(peer_monitor.run, "peer monitor", "traffic does not avoid unreachable nodes"),
                Auxiliary(measure_paths, "path MTU monitor", "MTU problems are not reported"),
                Auxiliary(meter.run, "usage meter", "resource usage is out of date"),
                Auxiliary(traffic.run, "traffic meter", "requests are not counted"),
                Auxiliary(load.run, "load meter", "autoscaling lacks this node's load"),
                Auxiliary(retained_logs.run, "log pruner", "old logs are not deleted"),
                Auxiliary(
                    partial(request_logs.run, plane.read_requests), "request log", "requests are not logged"
                ),
                Auxiliary(
                    partial(_collect_images, deps, worker_side),
                    "image collector",
                    "unused images are not deleted",
                ),
                Critical(session.run),
            ):
                yield worker_side
    finally:
        # Close last: runners write to the journal until they exit.
        journal.close()


# -- construction --------------------------------------------------------------------------------------------
def _build_worker(
    deps: NodeDependencies,
    node: NodeMetadata,
    description: NodeDescription,
    *,
    plane: DataPlane,
    journal: Journal,
    reporter: StatusReporter,
    fetcher: ImageFetcher,
    retained_logs: RetainedLogs,
    runtime_was_empty: bool,
) -> Worker:
    """Build the task worker on top of this host's engine and data plane."""
    host = HostInfo(
        node_id=node.node_id,
        cluster_id=node.cluster_id,
        hostname=description.hostname,
        architecture=description.platform.architecture,
        socket=deps.socket,
        boot_id=read_boot_id(),
        runtime_was_empty=runtime_was_empty,
    )
    ports = WorkerDependencies(
        engine=deps.engine,
        images=TaskImageProvider(deps.engine, deps.images, fetcher, deps.clock),
        sandbox=plane,
        journal=journal,
        dependencies=TaskFileManager(
            deps.runtime / "secrets", container_root=lambda: deps.inventory.container_root
        ),
        reporter=reporter,
        clock=deps.clock,
        rng=deps.rng,
        standstills=deps.standstills,
        start_gate=deps.start_gate,
        kept_logs=retained_logs,
        watchdog=WatchdogClient(deps.runtime / "fencing", deps.clock),
        host_mounts=deps.mounts,
        recover_disks=recover_disks,
        has_files=lambda name: has_files(deps.volumes, name),
        report_volumes=deps.inventory.request_refresh,
        has_oom_kills=has_oom_kills,
        is_process_gone=is_process_gone,
    )
    return Worker(host, ports, cores=os.cpu_count() or 1)


async def _collect_images(deps: NodeDependencies, worker_side: WorkerSide) -> None:
    """Run image garbage collection, once the worker knows which images its tasks use."""
    await worker_side.worker.wait_adopted()
    collector = ImageCollector(
        deps.engine_images,
        deps.image_ledger,
        measure_disk=deps.inventory.measure_image_disk,
        ask_manager=partial(worker_side.call_leader, ImageRetention.check),
        get_task_images=lambda: worker_side.worker.task_images,
        report_problem=partial(deps.inventory.report_cluster_problem, "image-gc"),
        clock=deps.clock,
    )
    await collector.run(deps.inventory.image_disk_usage)


async def _report_orphaned_containers(inventory: Inventory, orphans: WatchedValue[tuple[str, ...]]) -> None:
    """Report task containers that are unknown to the cluster.

    This happens after a recovery, or if the host previously joined under another node ID.
    """
    async for names in orphans.values():
        if not names:
            inventory.report_cluster_problem("kept", "")
            continue
        summary = ", ".join(names[:_MAX_LISTED_CONTAINERS])
        if len(names) > _MAX_LISTED_CONTAINERS:
            summary += f" and {len(names) - _MAX_LISTED_CONTAINERS} more"
        inventory.report_cluster_problem(
            "kept",
            f"containers unknown to the swarm were stopped and preserved with their data: {summary}. When "
            "the data is no longer needed, remove them with `docker rm`",
        )


def _collect_usage(meter: UsageMeter, load: LoadMeter, inventory: Inventory) -> NodeUsage | None:
    """Return the node's resource usage and the load of autoscaled services.

    Returns None before the first sample.
    """
    usage = meter.pop_usage()
    if usage is None:
        return None
    return replace(usage, loads=load.latest, disks=inventory.disks)


def _build_upgrade_handler(
    deps: NodeDependencies, session: Session, pool: ConnectionPool, plane: DataPlane
) -> UpgradeHandler:
    storage = UpgradeStorage(deps.state.root, deps.clock)

    async def read_chunk(address: str, request: PackageRequest) -> PackageChunk:
        return await pool.get_client(address).unary(Packages.read, request, timeout=LEADER_REQUEST_TIMEOUT)

    async def download(sha256: str) -> None:
        addresses = [manager.addr for manager in session.managers]
        await storage.download(sha256, deps.rng.sample(addresses, len(addresses)), read_chunk)

    async def find_fault() -> str:
        return next(iter(deps.supervisor.failing_loops.values()), "") or await plane.find_fault()

    return UpgradeHandler(
        storage,
        deps.inventory.description.value.installation,
        prefix=Path(sys.prefix),
        download=download,
        report=deps.inventory.report_installation,
        find_fault=find_fault,
        clock=deps.clock,
    )


def _build_worker_side(
    deps: NodeDependencies,
    node: NodeMetadata,
    worker: Worker,
    session: Session,
    *,
    plane: DataPlane,
    fetcher: ImageFetcher,
    pool: ConnectionPool,
    retained_logs: RetainedLogs,
    request_logs: RequestLogs,
    meter: UsageMeter,
    replicas: ReplicaMeter,
) -> WorkerSide:
    """Bundle the worker and session with the handlers for log, stream, image and volume requests."""

    async def ask(method: Any, request: Any) -> Any:
        return await call_leader(pool, session.managers, method, request, timeout=LEADER_REQUEST_TIMEOUT)

    images = ImageRequestHandler(deps.images, fetcher, deps.clock)
    hostname = deps.inventory.description.value.hostname
    restic = Restic(
        node_id=node.node_id,
        hostname=hostname,
        cache_dir=deps.state.root / "worker" / "restic",
        clock=deps.clock,
    )
    host_volumes = HostPathVolumeStore(deps.volumes, deps.mounts)
    volume_snapshots = VolumeSnapshotter(host_volumes, RsyncCopier(), deps.standstills, deps.clock)
    backups = BackupRequestHandler(
        host_volumes,
        deps.engine,
        RsyncCopier(),
        restic,
        volume_snapshots,
        run_command=deps.run_command,
        get_container_id=worker.get_container_id,
        clock=deps.clock,
    )
    volumes = VolumeRequestHandler(
        host_volumes,
        deps.engine,
        RsyncCopier(),
        backups,
        volume_snapshots,
        cluster_backups=ClusterBackupHandler(restic, deps.images, fetcher, deps.clock),
        get_container_id=worker.get_container_id,
        clock=deps.clock,
    )
    return WorkerSide(
        worker=worker,
        meter=meter,
        replicas=replicas,
        session=session,
        plane=plane,
        probe=ConnectionProbe(deps.engine, plane, worker.get_container_id, deps.clock),
        logs=LogPublisher(
            deps.engine,
            get_container_id=worker.get_started_container_id,
            is_task_terminal=worker.is_task_terminal,
            is_removal_pending=worker.is_removal_pending,
            open_stream=make_log_dialer(pool),
            clock=deps.clock,
            retained_logs=retained_logs,
            request_logs=request_logs,
        ),
        streams=StreamRequestHandler(
            find_container=worker.get_container_id,
            open_engine_api=deps.open_engine_api,
            open_image=images.open,
            open_volume=volumes.open,
            open_port=TaskPortDialer(deps.engine, worker.get_container_id, deps.clock).open,
            open_stream=make_stream_dialer(pool),
            clock=deps.clock,
            open_check=partial(open_check, lambda: plane.state, node.node_id),
        ),
        images=images,
        reboots=RebootHandler(
            boot_id=deps.inventory.description.value.boot_id,
            reboot=deps.reboot_host,
            report_failure=deps.inventory.report_reboot_failure,
        ),
        upgrades=_build_upgrade_handler(deps, session, pool, plane),
        call_leader=ask,
        attachments=NetworkAttachments(
            plane,
            deps.networks,
            node_id=node.node_id,
            call_leader=ask,
            clock=deps.clock,
            generate_id=system.generate_id,
            records_file=deps.state.root / "worker" / "attachments.json",
        ),
    )
