"""Assembles the real worker on a simulated host, as `node_agent.membership.worker_component` does."""

import asyncio
import errno
from functools import partial

from msgspec.structs import replace

from node_agent.host.addresses import split_port
from node_agent.inventory import ENGINE_GRACE_PERIOD
from node_agent.manager_client import make_image_dialer, make_session_dialer, make_stream_dialer
from shoal_common.aio.supervise import background
from shoal_common.aio.watched_value import WatchedValue
from shoal_common.api.assignment import NodeUsage, TaskLoad, TaskUsage
from shoal_common.api.reports import NodeDescription
from shoal_common.api.specs import GenericResource, NamedResource, Platform, Reservations
from tests.sim.engine import Sandbox
from tests.sim.reboots import reboot_host
from tests.sim.storage import Copier, Restic, run_dump_command
from worker.engine_proxy import StreamRequestHandler
from worker.images import ImageFetcher, ImageRequestHandler, TaskImageProvider, select_manager_addr
from worker.logs.retention import RetainedLogs
from worker.reboot import RebootHandler
from worker.reporter import StatusReporter
from worker.session import Session, SessionSettings
from worker.tasks.container_plan import HostInfo
from worker.tasks.context import WorkerDependencies
from worker.tasks.journal import Journal
from worker.tasks.secrets_configs import TaskFileManager
from worker.volumes.backup.handler import BackupRequestHandler
from worker.volumes.freeze_tracker import FreezeTracker
from worker.volumes.handler import VolumeRequestHandler
from worker.worker import Worker

CLUSTER_ID = "cluster"
RESOURCES = Reservations(
    nano_cpus=4_000_000_000,
    memory_bytes=8 << 30,
    generic_resources=tuple(
        GenericResource(named_resource_spec=NamedResource(kind="gpu", value=name))
        for name in ("gpu0", "gpu1")
    ),
)


class HostJournal(Journal):
    """The real journal, on a disk that can be full."""

    def __init__(self, host):
        self._host = host
        super().__init__(host.directory / "worker", node_id=host.id, cluster_id=CLUSTER_ID, clock=host.clock)

    def _append(self, frame):
        if self._host.is_disk_full:
            self._compact()
        else:
            super()._append(frame)

    def _compact(self):
        if self._host.is_disk_full:
            self._handle_write_error(OSError(errno.ENOSPC, "No space left on device"))
        else:
            super()._compact()


async def _swap_file(process, source, target):
    """Containers read their files from the runtime directory, so there is no mount to replace."""


class WorkerComponent:
    def __init__(self, daemon):
        host, pool = daemon.host, daemon.pool
        clock, engine = host.clock, host.engine
        self._host = host
        self._description = WatchedValue(
            NodeDescription(
                hostname=host.name,
                feature_level=host.feature_level,
                platform=Platform(architecture="x86_64", os="linux"),
                resources=RESOURCES,
                boot_id=f"boot-{host.boot_count}",
            )
        )
        runtime_was_empty = not host.secrets_directory.exists()
        host.secrets_directory.mkdir(exist_ok=True)
        journal, reporter = HostJournal(host), StatusReporter(clock)
        host.world.cleanup.callback(journal.close)
        fetcher = ImageFetcher(
            host.images,
            open_stream=make_image_dialer(pool),
            get_manager_addr=lambda: select_manager_addr(
                self.session.managers, node_id=host.id, rng=host.rng
            ),
            clock=clock,
        )
        self.worker = Worker(
            HostInfo(
                node_id=host.id,
                cluster_id=CLUSTER_ID,
                hostname=host.name,
                runtime_was_empty=runtime_was_empty,
            ),
            WorkerDependencies(
                engine=engine,
                images=TaskImageProvider(engine, host.images, fetcher, clock),
                sandbox=Sandbox(host),
                journal=journal,
                dependencies=TaskFileManager(host.secrets_directory, swap=_swap_file),
                reporter=reporter,
                clock=clock,
                rng=host.rng,
                standstills=FreezeTracker(clock),
                kept_logs=RetainedLogs(host.directory / "logs", engine, clock),
                watchdog=host.watchdog,
            ),
            cores=2,
        )
        self.session = Session(
            self.worker,
            reporter,
            daemon,
            connect=make_session_dialer(pool),
            managers=host.known_managers,
            description=self._description,
            settings=SessionSettings(addr=split_port(host.advertised)[0], data_path_addr=host.name),
            clock=clock,
            rng=host.rng,
            get_usage=self._get_usage,
            node_id=host.id,
        )
        copier, common = Copier(host), {"get_container_id": self.worker.get_container_id, "clock": clock}
        restic, run_command = Restic(host, copier), partial(run_dump_command, host)
        backups = BackupRequestHandler(
            host.volumes, engine, copier, restic, copier, run_command=run_command, **common
        )
        volumes = VolumeRequestHandler(
            host.volumes, engine, copier, backups, copier, cluster_backups=None, **common
        )
        self.streams = StreamRequestHandler(
            find_container=self.worker.get_container_id,
            open_engine_api=None,
            open_port=None,
            open_image=ImageRequestHandler(host.images, fetcher, clock).open,
            open_volume=volumes.open,
            open_stream=make_stream_dialer(pool),
            clock=clock,
        )
        self.reboots = RebootHandler(
            boot_id=self._description.value.boot_id,
            reboot=partial(reboot_host, host),
            report_failure=lambda failure: self._description.set(
                replace(self._description.value, reboot_failure=failure)
            ),
        )

    async def run(self):
        async with background(
            self.worker.run, self.session.run, self.reboots.run, self._report_engine_outages
        ):
            await self.worker.wait_adopted()
            await self.streams.run()

    async def _report_engine_outages(self):
        reachable = self.worker.engine_reachable
        async for is_reachable in reachable.values():
            if is_reachable is False:
                await asyncio.sleep(ENGINE_GRACE_PERIOD)
            self._description.set(
                replace(self._description.value, engine_unavailable=reachable.value is False)
            )

    def _get_usage(self):
        """Report the world's load, as a percentage of one CPU or a number of connections, for each task."""
        load, tasks = self._host.world.load, [task.id for task, _ in self.worker.load_targets]
        processes = self.worker.processes if load else ()
        return (
            None
            if not processes
            else NodeUsage(
                nano_cpus=0,
                memory_bytes=0,
                tasks=tuple(TaskUsage(task_id, load * 10_000_000, 1 << 20) for task_id in processes),
                loads=tuple(TaskLoad(task_id=task_id, connections=load) for task_id in tasks),
            )
        )
