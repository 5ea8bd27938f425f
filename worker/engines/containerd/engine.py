"""Engine implementation that runs tasks on containerd instead of dockerd.

This module is a facade; the sibling modules do the work.
"""

import asyncio
import os
import platform
import shutil
from collections.abc import AsyncGenerator, Callable, Collection, Mapping, Sequence
from contextlib import aclosing
from functools import partial
from pathlib import Path

import msgspec
from msgspec.structs import replace

from shoal_common.aio.blocking_thread import run_in_daemon_thread
from shoal_common.aio.clock import Clock
from shoal_common.aio.supervise import background, run_shielded
from shoal_common.api.assignment import LogRange
from shoal_common.api.services.replicas import anonymous_volume_name
from shoal_common.api.specs import STACK_LABEL
from shoal_common.api.storage.volumes import STICKY_LABEL
from worker.engines.containerd.attach import AttachManager
from worker.engines.containerd.bundle.apparmor import unload_profiles
from worker.engines.containerd.client import ContainerdClient, ContainerdError, ObjectNotFound
from worker.engines.containerd.creation import ContainerCreator
from worker.engines.containerd.details import DetailsReader
from worker.engines.containerd.downloads import ImageDownloader
from worker.engines.containerd.events import EventLog, EventMonitor
from worker.engines.containerd.execs import ExecRunner, ExecStore
from worker.engines.containerd.exit_handler import ExitHandler
from worker.engines.containerd.files.access import FileAccess
from worker.engines.containerd.health import HealthMonitor
from worker.engines.containerd.image_commands import ImageCommands
from worker.engines.containerd.image_store import ContainerdImageStore
from worker.engines.containerd.images import ImageService
from worker.engines.containerd.logs.task_logs import TaskLogs
from worker.engines.containerd.messages import (
    DELETE_NAMESPACE,
    GET_CONTAINER,
    LIST_CONTAINERS,
    PAUSED,
    PLUGINS,
    RUNNING,
    SERVER,
    STOPPED,
    USAGE,
    Container,
    Empty,
    IdRequest,
    ListRequest,
    PluginsRequest,
    SnapshotRef,
    TaskProcess,
)
from worker.engines.containerd.networks import ContainerdNetworks
from worker.engines.containerd.orphans import OrphanReaper
from worker.engines.containerd.registries import RegistryService
from worker.engines.containerd.registry_hosts import RegistrySettings
from worker.engines.containerd.run_records import RunRecordStore
from worker.engines.containerd.runtimes import RuntimeSettings
from worker.engines.containerd.shims import ShimPool
from worker.engines.containerd.states import ContainerMetadata, build_container_state, decode_metadata
from worker.engines.containerd.subpaths import has_subpaths, refresh_subpaths
from worker.engines.containerd.tasks import SIGKILL_EXIT_CODE, Stdio, TaskService
from worker.engines.containerd.transfer import TransferService
from worker.engines.containerd.volumes import ANONYMOUS_VOLUMES_DIR, LocalVolumeDriver, NamedVolumeStore
from worker.engines.host_dns import DnsSettings
from worker.engines.image_pulls import ImagePuller
from worker.engines.processes import find_container_process, wait_for_exit
from worker.engines.signals import parse_signal, parse_stop_signal
from worker.interfaces import (
    CONTAINER_MODE_PREFIX,
    TASK_LABEL,
    ContainerPlan,
    ContainerState,
    EngineError,
    EngineEvent,
    EngineInfo,
    ExecResult,
    LogLine,
    Process,
    RemovedExternally,
)

SNAPSHOTTER = "overlayfs"
"""The containerd snapshotter for container filesystems."""
SHARED_SHIMS = 2 * (os.cpu_count() or 1)
"""Twice the CPU count, because a shim creates only one task at a time."""
_UNKNOWN_EXIT_CODE = 255
"""Docker's exit code for a container that was running when its host went down."""
_NAMESPACE_GC_TIMEOUT = 10
"""Seconds to wait for garbage collection to empty the namespace."""
_PLUGINS = (
    ("Volume", "local"),
    ("Network", "host"),
    ("Network", "null"),
    ("Log", "json-file"),
    ("Log", "local"),
    ("Log", "none"),
)
"""Volume, network and log drivers reported by `docker info`."""


DATA_ROOT = "/var/lib/containerd"
"""containerd's default root directory."""


class ContainerdConfig(msgspec.Struct, frozen=True, kw_only=True):
    """Paths and node settings for the containerd engine."""

    socket: Path
    state: Path
    """Persistent directory for run records, logs and volumes."""
    runtime: Path
    """Directory for FIFOs, sockets and runc state. Cleared on reboot."""
    namespace: str = "shoal"
    """Isolates Shoal's objects from other clients of the same containerd."""
    registries: RegistrySettings = RegistrySettings()
    runtimes: RuntimeSettings = RuntimeSettings()
    dns: DnsSettings = DnsSettings()
    shims: int = SHARED_SHIMS
    """Number of shared shims, or 0 for one shim per task."""


class ContainerdEngine:
    """Container engine backed by containerd. Start it with `run` and release it with `close`."""

    def __init__(self, config: ContainerdConfig, *, clock: Clock, generate_id: Callable[[], str]) -> None:
        """`generate_id` must return a unique string of 64 hex digits."""
        self._clock = clock
        self._generate_id = generate_id
        self._containerd = containerd = ContainerdClient(config.socket, namespace=config.namespace)
        self._run_records = RunRecordStore(config.state / "containers")
        self.runtimes = config.runtimes
        # Several runtime names may map to the same binary.
        runtime_binaries = tuple(dict.fromkeys(config.runtimes.binaries.values()))
        orphan_reaper = OrphanReaper(
            config.runtime / "runc", config.namespace, runtime_binaries=runtime_binaries
        )
        self._tasks = TaskService(
            containerd, self._run_records, orphan_reaper, clock, snapshotter=SNAPSHOTTER
        )
        self._logs = TaskLogs(logs_dir=config.state / "logs", runtime_dir=config.runtime, clock=clock)
        self.networks = ContainerdNetworks(config.state / "networks", clock, default_dns=config.dns.config)
        volumes = LocalVolumeDriver(config.state / "volumes", containers_dir=self._run_records.directory)
        self._exit_handler = ExitHandler(self._tasks, self._run_records, self._logs, self.networks, volumes)
        self.images = ImageService(
            containerd,
            generate_name=generate_id,
            snapshotter=SNAPSHOTTER,
            mount_dir=config.runtime / "mounts",
        )
        self._shims = ShimPool(
            self._tasks, config.state / "shims", clock, max_shims=config.shims, generate_id=generate_id
        )
        self._creator = ContainerCreator(
            self.images, self._tasks, self._shims, volumes, self.networks, runtimes=config.runtimes
        )
        self._execs = ExecRunner(
            containerd,
            self._tasks,
            config.runtime / "execs",
            clock,
            generate_name=generate_id,
            log_event=self.log_event,
        )
        self.exec_processes = ExecStore(
            containerd,
            self._tasks,
            config.runtime / "talks",
            generate_id=generate_id,
            load_process_spec=self._execs.load_process_spec,
            log_event=self.log_event,
        )
        self._health = HealthMonitor(self._execs.run, clock, on_change=self._on_health_changed)
        self.details = DetailsReader(
            containerd,
            self._run_records,
            self.networks,
            self.images,
            self._tasks,
            inspect=self.inspect,
            list_states=lambda: self.list({}),
            get_health=self._health.get,
        )
        self.files = FileAccess(
            containerd,
            config.runtime / "files",
            snapshotter=SNAPSHOTTER,
            find_roots=orphan_reaper.list_rootfs_mounts,
        )
        self.resolve_user = self._creator.resolve_user
        self.pause, self.resume = self._tasks.pause, self._tasks.resume
        self.attach_manager = AttachManager(containerd, self._tasks, self._run_records, self._logs)
        self._data_root = ""
        transfers = TransferService(containerd, generate_name=generate_id, snapshotter=SNAPSHOTTER)
        self.image_store = ContainerdImageStore(self.images, transfers, generate_name=generate_id)
        self.image_commands = ImageCommands(
            containerd, self.images, transfers, generate_name=generate_id, snapshotter=SNAPSHOTTER
        )
        downloads = ImageDownloader(
            containerd,
            self.images,
            generate_name=generate_id,
            max_concurrent=config.registries.max_concurrent_downloads,
        )
        self.registries = RegistryService(
            self.images, self.image_store, transfers, downloads, config.registries
        )
        self._pulls = ImagePuller(self.registries, clock)
        # A single shared subscription ensures that each exit is recorded once, before it is reported.
        self._events = EventMonitor(
            containerd, clock, on_subscribed=self._resync, on_event=self._handle_event
        )
        self.event_log = EventLog(clock)
        self.named_volumes = NamedVolumeStore(config.state / "volumes")
        self._creating: set[str] = set()
        self._metadata: dict[str, ContainerMetadata] = {}
        """Cache of immutable container metadata, keyed by container ID."""
        self._start_errors: dict[str, str] = {}
        """Start error per container, reported by `inspect`."""
        self._is_metadata_loaded = False
        """True once `_metadata` includes containers created by a previous daemon."""

    async def run(self) -> None:
        """Process events, health checks and logs until canceled."""
        async with background(self._health.run, self._logs.run, self._shims.run, self.exec_processes.run):
            await self._events.run()

    async def close(self) -> None:
        """Release resources. Containers and the log recorder keep running."""
        await self._logs.close()
        # The nftables rules keep forwarding published ports.
        self.networks.sockets.sync(())
        await self._containerd.close()

    async def stop_log_recorder(self) -> None:
        """Stop the log recorder process once the node no longer runs tasks."""
        await self._logs.stop()

    async def purge(self) -> None:
        """Remove all of Shoal's objects from containerd and the host, except its data directories."""
        for container_id in sorted(await self._tasks.list_container_ids()):
            await self.remove(container_id)
        for image in await self.images.list():
            await self.images.remove(image.name)
        await self.networks.purge()
        await asyncio.to_thread(unload_profiles, Path("/"), shutil.which("apparmor_parser"))
        await self.stop_log_recorder()
        await self._remove_namespace()

    async def _remove_namespace(self) -> None:
        """Delete the namespace, retrying until garbage collection has emptied it."""
        for _ in range(_NAMESPACE_GC_TIMEOUT):
            try:
                await self._containerd.call(DELETE_NAMESPACE, IdRequest(id=self._containerd.namespace))
                return
            except ObjectNotFound:
                return
            except ContainerdError:
                await self._clock.sleep(1)

    async def list_container_labels(self) -> Mapping[str, Mapping[str, str]]:
        """Return each container's labels, keyed by name. Read-only, so other processes can call it safely."""
        return {metadata.name: metadata.labels for metadata in (await self._list_metadata()).values()}

    async def _list_metadata(self) -> Mapping[str, ContainerMetadata]:
        """Fetch the metadata of all task containers, keyed by ID."""
        containers = (await self._containerd.call(LIST_CONTAINERS, ListRequest())).containers
        metadata_by_id = {container.id: decode_metadata(container) for container in containers}
        return {key: metadata for key, metadata in metadata_by_id.items() if metadata is not None}

    async def info(self) -> EngineInfo:
        """Return engine information.

        The ID is unique per containerd instance and namespace, so that two daemons cannot claim the same
        engine.
        """
        version = await self._containerd.fetch_version()
        uuid = (await self._containerd.call(SERVER, Empty())).uuid
        return EngineInfo(
            name="containerd",
            version=version,
            architecture=platform.machine(),
            cpus=len(os.sched_getaffinity(0)),
            memory_bytes=os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES"),
            plugins=tuple({"Type": kind, "Name": name} for kind, name in _PLUGINS),
            id=f"containerd {uuid} {self._containerd.namespace}",
            data_root=await self._find_data_root(),
        )

    async def _find_data_root(self) -> str:
        """Return containerd's root directory, which is the parent of its content store's."""
        if not self._data_root:
            request = PluginsRequest(filters=('type=="io.containerd.content.v1"',))
            plugins = (await self._containerd.call(PLUGINS, request)).plugins
            roots = (plugin.exports.get("root", "").rpartition("/")[0] for plugin in plugins)
            self._data_root = next(filter(None, roots), DATA_ROOT)
        return self._data_root

    async def ping(self) -> None:
        await self._containerd.fetch_version()

    async def pull(self, image: str, *, registry_auth: str) -> None:
        await self._pulls.ensure(image, registry_auth=registry_auth)

    # -- containers ------------------------------------------------------------------------------------------
    async def create(self, plan: ContainerPlan) -> str:
        """Create a container, first removing any left by an earlier attempt for the same name and task."""
        for container_id, existing in (await self._find_by_name(plan.name)).items():
            if existing.labels.get(TASK_LABEL, "") != plan.labels.get(TASK_LABEL, ""):
                raise EngineError(
                    f'Conflict. The container name "/{plan.name}" is already in use by container '
                    f'"{container_id}".',
                    code="already_exists",
                    kind="container",
                    name=plan.name,
                )
            await self.remove(container_id)
        plan = await self._resolve_shared_namespaces(plan)
        container_id = self._generate_id()
        # Protect the container from cleanup until its records exist.
        self._creating.add(container_id)
        try:
            directory = self._run_records.create_container_dir(container_id)
            self._metadata[container_id] = await self._creator.create(plan, container_id, directory)
        except BaseException:
            # Roll back, or the partial container would later be reported as created.
            await run_shielded(self.remove(container_id))
            raise
        finally:
            self._creating.discard(container_id)
        self.log_event(container_id, "create")
        return container_id

    async def _resolve_shared_namespaces(self, plan: ContainerPlan) -> ContainerPlan:
        """Replace `container:ID` PID and IPC modes with that container's namespace paths."""
        if plan.run is None:
            return plan
        run = plan.run
        for kind in ("pid", "ipc"):
            mode = getattr(run, kind)
            if not mode.startswith(CONTAINER_MODE_PREFIX):
                continue
            # The main task's container, whose namespaces this sidecar shares.
            container = await self.inspect(mode.removeprefix(CONTAINER_MODE_PREFIX))
            if container is None or not container.pid:
                raise EngineError("cannot create the sidecar container: its main task has exited")
            run = replace(run, **{kind: f"/proc/{container.pid}/ns/{kind}"})
        return replace(plan, run=run)

    async def _find_by_name(self, name: str) -> Mapping[str, ContainerMetadata]:
        """Return the metadata of all containers with this name."""
        if not self._is_metadata_loaded:
            self._metadata.update(await self._list_metadata())
            self._is_metadata_loaded = True
        return {key: metadata for key, metadata in self._metadata.items() if metadata.name == name}

    async def get_volume_options(self, name: str) -> Mapping[str, str] | None:
        """Return the options that the volume was created with, or None."""
        volume = self.named_volumes.find(name)
        return None if volume is None else volume.options

    async def is_volume_remote(self, name: str) -> bool:
        return bool(await self.get_volume_options(name))

    async def get_image_volumes(self, image: str) -> Sequence[str]:
        return await self._creator.get_image_volumes(image)

    async def adopt_volumes(self, container_id: str) -> Mapping[str, str]:
        """Move the anonymous volumes out of the container's directory, into named volumes."""
        container = await self._find_record(container_id)
        metadata = None if container is None else decode_metadata(container)
        if metadata is None:
            return {}
        service = metadata.labels.get("com.docker.swarm.service.name", metadata.name)
        labels = {STACK_LABEL: metadata.labels.get(STACK_LABEL, ""), STICKY_LABEL: "true"}
        adopted = {}
        for target, source in (await self._find_anonymous_volumes(container_id)).items():
            adopted[target] = anonymous_volume_name(service, container_id[:12], target)
            self.named_volumes.adopt(source, adopted[target], labels)
        return adopted

    async def _find_anonymous_volumes(self, container_id: str) -> Mapping[str, Path]:
        """Return the directories of the container's anonymous volumes, by mount target."""
        directory = self._run_records.container_dir(container_id) / ANONYMOUS_VOLUMES_DIR
        container = await self._find_record(container_id) if directory.exists() else None
        if container is None or container.spec is None:
            return {}
        mounts = msgspec.json.decode(container.spec.value).get("mounts") or ()
        sources = {mount["destination"]: Path(mount.get("source", "")) for mount in mounts}
        return {target: source for target, source in sources.items() if source.parent == directory}

    async def start(self, container_id: str) -> None:
        """Open the container's log, connect its networks, publish its ports and start it."""
        metadata = await self._get_metadata(container_id)
        if metadata is None:
            raise RemovedExternally(f"No such container: {container_id}")
        direct = self.attach_manager.direct_streams.get(container_id)
        stdio = await self._open_log_stdio(container_id, metadata) if direct is None else direct.stdio
        self._start_errors.pop(container_id, None)
        directory = self._run_records.container_dir(container_id)
        try:
            # With a run record, an earlier call has already connected the container.
            if self._run_records.read(container_id) is None:
                await self.networks.activate(container_id, directory)
            if has_subpaths(directory):
                # Use a dedicated thread, because the volume's file server may be unresponsive.
                refresh = run_in_daemon_thread(partial(refresh_subpaths, directory), name="volumes")
                await run_shielded(asyncio.wait([refresh]))
                refresh.result()
            # Publish first, so that a port conflict fails the start.
            await self.networks.publish(container_id, metadata.ports)
            with self._shims.track_creation():
                await self._tasks.start(container_id, stdio)
        except EngineError as error:
            self._start_errors[container_id] = str(error)
            await self.networks.unpublish(container_id)
            if self._run_records.read(container_id) is None:
                await self.networks.deactivate(container_id, directory)
            raise
        if direct is not None:
            direct.started.set()

    async def _open_log_stdio(self, container_id: str, metadata: ContainerMetadata) -> Stdio:
        """Return the FIFOs to the container's log. The shim opens them when it creates the process."""
        stdout, stderr = await self._logs.open(
            container_id, terminal=metadata.tty, driver=metadata.log_driver
        )
        stdin = self.attach_manager.create_stdin_fifo(container_id) if metadata.stdin else ""
        return Stdio(stdin=stdin, stdout=stdout, stderr=stderr, terminal=metadata.tty)

    async def stop(self, container_id: str, *, grace: float, signal: str) -> None:
        """Stop a container and record its exit."""
        container = await self._find_record(container_id)
        metadata = None if container is None else decode_metadata(container)
        if metadata is None:
            return
        was_running = await self._tasks.stop(
            container_id,
            parse_stop_signal(signal, metadata.stop_signal),
            grace=grace,
            on_signal=lambda sent: self._log_kill_event(container_id, sent),
        )
        await self.inspect(container_id)  # records the exit
        if was_running:
            self.log_event(container_id, "stop")

    async def remove(self, container_id: str, *, keep_volumes: bool = False) -> None:
        """Remove a container with its logs and addresses."""
        del keep_volumes  # `adopt_volumes` has moved them out of the container's directory
        await self._exit_handler.remove(container_id)
        self._health.remove(container_id)
        self._start_errors.pop(container_id, None)
        await self._shims.prune()

    async def exec(self, container_id: str, command: Sequence[str], *, user: str = "") -> ExecResult:
        metadata = await self._get_metadata(container_id) if user else None
        if metadata is None:
            return await self._execs.run(container_id, command)
        # By its id, as the name may belong to another image by now.
        resolved_user = await self.resolve_user(metadata.image_id or metadata.image, user, metadata.groups)
        return await self._execs.run(container_id, command, user=resolved_user)

    async def signal(self, container_id: str, name: str) -> None:
        """Send a signal to the container's main process."""
        if await self._tasks.signal(container_id, parse_signal(name)) is None:
            raise EngineError(
                f"container {container_id} is not running",
                code="container_not_running",
                container=container_id,
            )
        self._log_kill_event(container_id, parse_signal(name))

    async def inspect(self, container_id: str) -> ContainerState | None:
        """Return the container's state, or None if it does not exist."""
        process = await self._tasks.get_process(container_id)
        if process is None:  # without a process, check the container record
            container = await self._find_record(container_id)
            metadata = None if container is None else decode_metadata(container)
        else:
            metadata = await self._get_metadata(container_id)
        if metadata is None:
            return None
        state = await self._resolve_state(
            container_id, metadata, process, self._tasks.list_possible_orphans()
        )
        return replace(
            state,
            error=self._start_errors.get(container_id, state.error),
            addresses=self.networks.addresses.get(container_id),
            ports=self.networks.ports.list_published(container_id),
            anonymous_targets=tuple(sorted(await self._find_anonymous_volumes(container_id))),
        )

    async def list(self, labels: Mapping[str, str]) -> Sequence[ContainerState]:
        """Return all containers with these labels."""
        containers = await self._list_metadata()
        processes = await self._tasks.list_processes()
        possible_orphans = self._tasks.list_possible_orphans()
        return [
            await self._resolve_state(container_id, metadata, processes.get(container_id), possible_orphans)
            for container_id, metadata in containers.items()
            if labels.items() <= metadata.labels.items()
        ]

    async def _resolve_state(
        self,
        container_id: str,
        metadata: ContainerMetadata,
        process: TaskProcess | None,
        possible_orphans: Collection[str],
    ) -> ContainerState:
        """Return a container's state, first recording its exit if the process has exited."""
        run = self._run_records.read(container_id)
        # Do not report the exit until the log is complete.
        if run is not None and run.pid and (process is None or process.status == STOPPED):
            if process is None and not run.settled and container_id in possible_orphans:
                # The shim has died, so the process runs until it is reaped as an orphan.
                process = TaskProcess(id=container_id, pid=run.pid, status=RUNNING)
            else:
                exit_status = _UNKNOWN_EXIT_CODE if process is None else process.exit_status
                await self._exit_handler.finalize(
                    container_id, exit_status, cgroup_parent=metadata.cgroup_parent
                )
                run, process = self._run_records.read(container_id), None
        return build_container_state(container_id, metadata, run, process, self._health.get(container_id))

    async def get_writable_layer_size(self, container_id: str) -> int:
        """Return the size of the container's writable layer in bytes, or 0 if it was removed."""
        try:
            return (
                await self._containerd.call(USAGE, SnapshotRef(snapshotter=SNAPSHOTTER, key=container_id))
            ).size
        except ObjectNotFound:
            return 0

    async def get_log_size(self, container_id: str) -> int:
        """Return the disk usage of the container's log in bytes."""
        return await asyncio.to_thread(self._logs.size, container_id)

    async def _find_record(self, container_id: str) -> Container | None:
        """Fetch the container record from containerd, or return None."""
        try:
            return (await self._containerd.call(GET_CONTAINER, IdRequest(id=container_id))).container
        except ObjectNotFound:
            return None

    def find_process(self, container: ContainerState) -> Process | None:
        return find_container_process(container.pid, container.id) if container.running else None

    async def wait_exit(self, process: Process) -> None:
        await wait_for_exit(process, self._clock)

    # -- events ----------------------------------------------------------------------------------------------
    async def events(self) -> AsyncGenerator[EngineEvent]:
        """See `Engine.events`."""
        async for event in self._events.listen():
            yield event

    async def _resync(self) -> None:
        """Reconcile state after containerd or the daemon was down.

        Handles dead shims and missed exits, and resumes health checks.
        """
        # Reap orphans first, so that the listing below reports their exit status.
        await self._tasks.reap_orphans()
        await self._shims.adopt()
        await self._exit_handler.remove_incomplete(lambda: self._creating | self._shims.creating)
        await self.images.remove_stale_mounts()
        await self.networks.restore()
        processes = await self._tasks.list_processes()
        # Listing also records any missed exits.
        for state in await self.list({}):
            metadata = await self._get_metadata(state.id)
            is_paused = state.id in processes and processes[state.id].status == PAUSED
            if state.running and not is_paused and metadata is not None and metadata.health is not None:
                self._health.start(state.id, metadata.health)

    async def _handle_event(self, event: EngineEvent) -> EngineEvent | None:
        """Persist state that containerd will discard, and return the event to forward to the worker.

        The exit of a placeholder container means that a shared shim has died.
        """
        container_id = event.container_id
        if event.kind == "die" and self._shims.is_placeholder(container_id):
            await self._reap_orphans()
        metadata = await self._get_metadata(container_id)
        if metadata is None:
            return None
        run = self._run_records.read(container_id)
        self._log_engine_event(event)
        match event.kind:
            case "start" | "unpause" if metadata.health is not None:
                self._health.start(container_id, metadata.health)
            case "pause":
                self._health.stop(container_id)
            case "oom" if run is not None:
                self._run_records.update(container_id, replace(run, oom_killed=True))
            case "die":
                self._health.stop(container_id)
                exit_code = event.exit_code or 0
                await self._exit_handler.finalize(
                    container_id, exit_code, cgroup_parent=metadata.cgroup_parent
                )
            case "destroy":
                self._health.remove(container_id)
                self._metadata.pop(container_id, None)
            case _:
                pass
        return replace(event, labels=metadata.labels)

    async def _reap_orphans(self) -> None:
        """Kill the containers whose shim has died, and report their exit."""
        for container_id in await self._tasks.reap_orphans():
            metadata = await self._get_metadata(container_id)
            if metadata is not None:
                # containerd emits no exit event without a shim.
                event = EngineEvent(
                    container_id=container_id, kind="die", labels=metadata.labels, exit_code=SIGKILL_EXIT_CODE
                )
                self._log_engine_event(event)
                self._events.broadcast(event)
        await self._shims.adopt()

    async def _get_metadata(self, container_id: str) -> ContainerMetadata | None:
        """Return a container's cached metadata, or None if it is not a task container."""
        if container_id not in self._metadata:
            container = await self._find_record(container_id)
            metadata = None if container is None else decode_metadata(container)
            if metadata is None:
                return None
            self._metadata[container_id] = metadata
        return self._metadata[container_id]

    def _on_health_changed(self, container_id: str) -> None:
        """Notify the worker and the event log of a health status change."""
        metadata = self._metadata.get(container_id)
        if metadata is None:
            return
        self._events.broadcast(
            EngineEvent(container_id=container_id, kind="health_status", labels=metadata.labels)
        )
        self.log_event(container_id, f"health_status: {self._health.get(container_id).status}")

    # -- event log -------------------------------------------------------------------------------------------
    def log_event(self, container_id: str, action: str, **attributes: str) -> None:
        """Append an event to the event log. Non-task containers are ignored."""
        metadata = self._metadata.get(container_id)
        if metadata is not None:
            self.event_log.append(container_id, metadata, action, attributes)

    def _log_engine_event(self, event: EngineEvent) -> None:
        """Append an engine event to the event log with Docker's attributes."""
        attributes = dict[str, str]()
        if event.kind == "die":
            seconds = self._run_records.read_uptime(event.container_id, now=self._clock.wall())
            attributes = {"exitCode": str(event.exit_code or 0), "execDuration": str(seconds)}
        self.log_event(event.container_id, event.kind, **attributes)

    def _log_kill_event(self, container_id: str, signum: int) -> None:
        self.log_event(container_id, "kill", signal=str(signum))

    # -- logs ------------------------------------------------------------------------------------------------
    async def logs(self, container_id: str, log_range: LogRange) -> AsyncGenerator[Sequence[LogLine]]:
        """See `Engine.logs`."""
        if await self._find_record(container_id) is None:
            raise EngineError(
                f"No such container: {container_id}", code="not_found", kind="container", name=container_id
            )
        log = self._logs.read_lines(container_id, log_range)
        async with aclosing(log):
            async for lines in log:
                yield lines

    def tail_logs(self, container_id: str, count: int) -> AsyncGenerator[Sequence[LogLine]]:
        return self.logs(container_id, LogRange(tail=count))
