"""Composition root: constructs the daemon's components, runs them, and stops them in reverse order.

SIGTERM stops the daemon and leaves containers running. On host shutdown, indicated by SIGPWR or the init
system, tasks are also stopped. SIGHUP reloads the labels and log level.
"""

import asyncio
import logging
import os
import signal
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

import cryptography.hazmat.backends.openssl.backend  # noqa: F401 - or its first signature would import it
import msgspec

from node_agent.config import Config, get_insecure_api_warnings
from node_agent.dependencies import NodeDependencies
from node_agent.docker_api.http.listeners import take_activated_sockets
from node_agent.docker_api.passthrough.scoped_proxy import ScopedProxy
from node_agent.docker_api.passthrough.task_probes import build_task_probe_routes
from node_agent.docker_api.resources.cluster.system import ProductInfo
from node_agent.docker_api.resources.storage.node_data import build_node_data_routes
from node_agent.docker_api.resources.storage.node_files import ReusedImages
from node_agent.docker_socket.controller import DockerSocketController
from node_agent.engine_setup.components import EngineComponents
from node_agent.engine_setup.factory import open_engine_components
from node_agent.host.reboot import reboot_host
from node_agent.image_gc.engine_images import EngineImages
from node_agent.image_gc.ledger import ImageLedger
from node_agent.inventory import DAEMON_ERRORS, Inventory
from node_agent.listeners.node_api import NodeApi
from node_agent.listeners.sockets import DaemonSockets, open_sockets
from node_agent.listeners.swarm_backend import SwarmBackend
from node_agent.membership.cleanup import clean_up_after_leave
from node_agent.membership.join import find_previous_node_ids
from node_agent.membership.lifecycle import NodeLifecycle
from node_agent.membership.swarm_node import SwarmNode
from node_agent.process import log_setup, memory
from node_agent.process import system as machine
from node_agent.process.pid_file import pid_file
from node_agent.process.recurring_errors import RecurringErrorHandler
from node_agent.process.watchdog import Watchdog
from node_agent.snapshots.status import SnapshotStatus
from node_agent.startup import StartupTasks
from node_agent.state.directory import StateDirectory
from node_agent.state.mount_ledger import MountLedger
from shoal_common.aio.clock import SystemClock
from shoal_common.aio.loop_supervisor import Auxiliary, Critical, Supervisor
from shoal_common.aio.supervise import wait_first
from shoal_common.api.errors import ShoalError
from shoal_common.api.reports import NODE_LOOP_FAILURE
from shoal_common.system.import_guard import InstallationChanged
from shoal_common.version import VERSION
from worker.data_plane.crypt.driver import (
    UnavailableDriver,
    describe_encryption_driver,
    get_encryption_driver_name,
)
from worker.data_plane.datapath_factory import DatapathChoice
from worker.engines.docker.client import EngineClient
from worker.engines.docker.commands import ExecRunner
from worker.engines.docker.volumes import DockerVolumes
from worker.tasks.start_gate import StartGate
from worker.volumes.freeze_tracker import FreezeTracker
lazy from manager.image_updates.selection import Registries
lazy from node_agent.engine_setup.registry_client import ImageRegistries

SHUTDOWN_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGPWR)
Reload = Callable[[], Config]
log = logging.getLogger(__name__)


async def run(config: Config, reload: Reload, startup: StartupTasks) -> None:
    """Run the daemon until it receives a shutdown signal. SIGHUP calls `reload` to reread the configuration.

    Raises ShoalError with a one-line message if the daemon cannot run.
    """
    inherited_sockets = take_activated_sockets(
        os.environ, os.getpid()
    )  # first, so that child processes don't inherit them
    config.runtime.mkdir(parents=True, exist_ok=True, mode=0o711)
    # Locks the state directory against other daemons.
    state = StateDirectory(config.data)
    state.publish_settings(msgspec.json.encode(config))
    clock, rng = SystemClock(), machine.new_rng()
    try:
        with pid_file(Path(config.pidfile)):
            async with open_engine_components(config, clock=clock, rng=rng) as engine:
                sockets = open_sockets(config, inherited_sockets)
                await _serve(
                    config, reload, startup, sockets=sockets, state=state, engine=engine, clock=clock
                )
    finally:
        state.close()


async def _open_registries(client: EngineClient, config: Config) -> Registries:
    """Create the registry client.

    Only managers with automatic updates need it, so its slow imports are deferred and run in a thread.
    """
    return await asyncio.to_thread(lambda: ImageRegistries(client, config.engine_options))


async def _serve(
    config: Config,
    reload: Reload,
    startup: StartupTasks,
    *,
    sockets: DaemonSockets,
    state: StateDirectory,
    engine: EngineComponents,
    clock: SystemClock,
) -> None:
    """Build the node and its API, and run them until a shutdown signal arrives."""
    rng = machine.new_rng()

    # Host capabilities
    data_plane = DatapathChoice(await asyncio.wrap_future(startup.kernel_support))
    if data_plane.reason:
        log.warning("data plane: %s", data_plane.summary)
    for warning in get_insecure_api_warnings(config):
        log.warning("%s", warning.removeprefix("WARNING: "))
    client = engine.api
    volumes = DockerVolumes(client)
    inventory = Inventory(
        engine.engine, volumes, config, clock, mesh_attached=not data_plane.reason, networks=engine.networks
    )
    # The node description must be ready before the first session with a manager.
    await inventory.refresh()
    supervisor = Supervisor(clock, rng, template=NODE_LOOP_FAILURE, on_change=inventory.report_loop_failures)

    # Node lifecycle, restored from the state directory
    freezes, start_gate = FreezeTracker(clock), StartGate()
    engine_images, reused_images = EngineImages(client), ReusedImages(clock)
    mounts = MountLedger(config.data / "mounts.json")
    probe_routes = build_task_probe_routes(lambda: swarm.get_connection_probe())  # noqa: PLW0108 - built below
    dependencies = NodeDependencies(
        state=state,
        manager_loader=startup.manager_loader,
        storage_verifier=startup.verifier,
        engine=engine.engine,
        images=engine.images,
        engine_images=engine_images,
        image_ledger=ImageLedger(config.data / "images.json", engine_images, clock),
        reused_images=reused_images,
        networks=engine.networks,
        volumes=volumes,
        mounts=mounts,
        run_command=ExecRunner(client, clock).run,
        open_engine_api=ScopedProxy(
            client,
            (*build_node_data_routes(client, mounts), *probe_routes),
            freezes,
            start_gate,
            reused_images=reused_images,
        ),
        standstills=freezes,
        start_gate=start_gate,
        data_plane=data_plane,
        inventory=inventory,
        supervisor=supervisor,
        open_registries=partial(_open_registries, client, config),
        snapshot_status=SnapshotStatus(),
        reboot_host=partial(reboot_host, config.reboot_command),
        clock=clock,
        rng=rng,
        runtime=config.runtime,
        key_rotation_interval=config.data_key_rotation,
        socket=config.socket_path if config.socket_rewrite else "",
        feature_level=config.feature_level,
    )
    get_role = startup.manager_loader.get_role
    lifecycle = NodeLifecycle(
        state,
        build=memory.collect_before_rebuilding(partial(SwarmNode, dependencies, get_role=get_role)),
        clean_up=partial(clean_up_after_leave, dependencies),
        get_role=get_role,
        clock=clock,
        rng=rng,
    )
    startup.manager_loader.has_node = lambda: lifecycle.node is not None

    # API
    swarm = SwarmBackend(
        lifecycle,
        clock=clock,
        advertise=config.swarm_default_advertise_addr,
        feature_level=config.feature_level,
        get_host_problems=lambda: inventory.description.value.problems,
        get_previous_node_ids=partial(find_previous_node_ids, engine.engine, state.root / "worker"),
        check_can_join=startup.manager_loader.check_can_join,
    )
    product = ProductInfo(
        version=VERSION,
        encryption=UnavailableDriver.name if data_plane.reason else get_encryption_driver_name(),
        warnings=(*get_insecure_api_warnings(config), *data_plane.warnings),
    )
    api = NodeApi(
        config, swarm, client, clock, lifecycle=lifecycle, product=product, dependencies=dependencies
    )
    api_loops = api.build_loops(sockets)

    errors = RecurringErrorHandler(clock, partial(inventory.report_cluster_problem, DAEMON_ERRORS))
    loops = (
        Critical(Watchdog().run),
        Auxiliary(partial(memory.release_periodically, clock), "memory trimmer", "it uses more memory"),
        Auxiliary(errors.run, "error counter", "recurring errors are only logged"),
        Auxiliary(inventory.run, "inventory", "the node's description is out of date"),
        Auxiliary(
            partial(inventory.watch_volumes, volumes.watch_changes),
            "volume watcher",
            "new volumes are noticed late",
        ),
        Critical(lifecycle.run),
        Auxiliary(swarm.pending_join.run, "pending join", "a join that timed out is not repeated"),
        Auxiliary(
            DockerSocketController(config, clock).run,
            "Docker socket watcher",
            "the engine can take its socket back",
        ),
    )
    async with (
        supervisor.start(*loops),
        _handle_signals(partial(_reload, reload, inventory)) as shutdown_signal,
    ):
        if machine.is_supervised():
            startup.manager_loader.request_restart = partial(signal.raise_signal, signal.SIGTERM)
        # Meanwhile, client connections queue in the listen backlog.
        await wait_first(lifecycle.wait_started, partial(asyncio.wait, [shutdown_signal]))
        if startup.verifier is not None:
            startup.verifier.close()  # unused if the manager is locked or failed to start
        async with supervisor.start(*api_loops):
            # All long-lived objects have been allocated by now.
            machine.tune_gc()
            machine.sd_notify("READY=1")
            encryption = "unavailable" if data_plane.reason else describe_encryption_driver()
            network_summary = f"data plane: {data_plane.name}; encrypted networks: {encryption}"
            log.info("shoald %s is ready: %s; %s", VERSION, ", ".join(config.hosts), network_summary)
            await _shut_down(config, lifecycle, signum=await shutdown_signal)
    if startup.manager_loader.is_restart_requested:
        raise InstallationChanged  # a failure, so that `Restart=on-failure` applies too


# -- shutdown and reload -------------------------------------------------------------------------------------
async def _shut_down(config: Config, lifecycle: NodeLifecycle, *, signum: int) -> None:
    """Notify the managers of the shutdown, and stop the tasks if the host is shutting down."""
    machine.sd_notify("STOPPING=1")
    # Querying the init system can be slow. The deadline is tightened below.
    exit_timer = machine.set_exit_deadline(config.shutdown_timeout + machine.INIT_QUERY_TIMEOUT)
    if signum == signal.SIGPWR or await asyncio.to_thread(machine.is_host_stopping):
        log.info("host is shutting down, stopping tasks so that they are rescheduled on other nodes")
        # Task grace periods can exceed the daemon's shutdown timeout.
        machine.set_exit_deadline(
            config.shutdown_timeout + lifecycle.task_shutdown_timeout(), previous=exit_timer
        )
        await lifecycle.prepare_host_shutdown()
    else:
        log.info("shutting down, containers will keep running")
        machine.set_exit_deadline(config.shutdown_timeout, previous=exit_timer)
        await lifecycle.announce_stop()


def _reload(reload: Reload, inventory: Inventory) -> None:
    """Apply the reloadable settings: labels and log level."""
    try:
        config = reload()
    except ShoalError as error:
        log.error("failed to reload configuration: %s", error)
        return
    log_setup.set_level(config.log_level, debug=config.debug)
    inventory.reconfigure(config)
    log.info("configuration reloaded: labels %s, log level %s", dict(config.label_map), config.log_level)


# -- signals -------------------------------------------------------------------------------------------------
@asynccontextmanager
async def _handle_signals(reload: Callable[[], None]) -> AsyncIterator[asyncio.Future[int]]:
    """Install signal handlers, and yield a future for the first SIGTERM, SIGINT or SIGPWR.

    SIGHUP calls `reload`.
    """
    loop = asyncio.get_running_loop()
    received: asyncio.Future[int] = loop.create_future()

    def on_signal(signum: int) -> None:
        if not received.done():
            received.set_result(signum)

    for signum in SHUTDOWN_SIGNALS:
        loop.add_signal_handler(signum, on_signal, signum)
    loop.add_signal_handler(signal.SIGHUP, reload)
    try:
        yield received
    finally:
        for signum in (*SHUTDOWN_SIGNALS, signal.SIGHUP):
            loop.remove_signal_handler(signum)
