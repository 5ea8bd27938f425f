"""The node description reported to the managers: engine, resources, networks and problems.

`Inventory` refreshes it every 30 seconds, and when the engine creates or removes a volume.
"""

import asyncio
import logging
import os
import re
import socket
import sys
from collections.abc import AsyncGenerator, Callable, Iterable, Iterator, Mapping
from contextlib import aclosing
from pathlib import Path

from msgspec.structs import replace

from node_agent.config import Config
from node_agent.host.addresses import read_ipv6_addresses, read_routed_networks
from node_agent.host.disks import stat_disks
from node_agent.host.reboot import find_reboot_obstacle
from node_agent.state.copies import UPGRADE_DIR
from node_agent.state.quarantine import read_summaries
from node_agent.upgrade.installation import detect_host_updates, inspect_installation
from shoal_common.aio.clock import Clock
from shoal_common.aio.watched_value import WatchedValue
from shoal_common.api.access.host_paths import host_access_for_volume
from shoal_common.api.assignment import DiskUsage
from shoal_common.api.errors import InvalidValue
from shoal_common.api.ids import Id
from shoal_common.api.network.lan import LanLinks
from shoal_common.api.operations.upgrades import Installation
from shoal_common.api.reports import (
    DISK_PROBLEM,
    EngineDescription,
    NodeDescription,
    RebootFailure,
    VolumeKind,
)
from shoal_common.api.specs import (
    DiscreteResource,
    DriverConfig,
    GenericResource,
    NamedResource,
    Platform,
    Reservations,
)
from shoal_common.api.stacks.volume_stacks import get_labeled_stack
from shoal_common.kernel.mountinfo import read_process_mounts
from worker.data_plane.bridges import read_lan_links
from worker.data_plane.crypt.driver import UnavailableDriver, get_encryption_driver_name
from worker.interfaces import Engine, EngineError, EngineInfo, EngineNetworks, VolumeStore
from worker.volumes.locations import classify_volume

log = logging.getLogger(__name__)

ENGINE_UNAVAILABLE_MESSAGE = (
    "the container engine is not responding: tasks cannot start or stop on the node until it recovers"
)
ENGINE_GRACE_PERIOD = 2.0
"""Seconds before an engine outage is reported, so that a quick restart is ignored."""
REFRESH_INTERVAL = 30.0
"""Seconds."""
DAEMON_ERRORS = "errors"
"""The only problem subject that belongs to the daemon rather than to its cluster membership."""
_WATCH_RETRY_DELAY = 5.0
_ANONYMOUS_VOLUME = re.compile("[0-9a-f]{64}")
_MAX_REPORTED_UNREACHABLE = 10
"""Any nodes beyond this limit still report the failure from their side."""


def build_node_description(
    info: EngineInfo, config: Config, *, hostname: str, subnets: tuple[str, ...], encryption: str = ""
) -> NodeDescription:
    """Build a node description from engine and host information.

    `encryption` is the name of this node's overlay encryption driver.
    """
    if encryption:
        plugins = (*info.plugins, {"Type": "OverlayEncryption", "Name": encryption})
    else:
        plugins = info.plugins
    return NodeDescription(
        hostname=hostname,
        platform=Platform(architecture=info.architecture, os=info.os),
        resources=Reservations(
            nano_cpus=info.cpus * 1_000_000_000,
            memory_bytes=info.memory_bytes,
            generic_resources=parse_generic_resources(config.node_generic_resources),
        ),
        engine=EngineDescription(
            engine_version=info.version, labels=merge_labels(info.labels, config.label_map), plugins=plugins
        ),
        subnets=subnets,
        feature_level=config.feature_level,
    )


def merge_labels(engine: Mapping[str, str], configured: Mapping[str, str]) -> Mapping[str, str]:
    return {**engine, **configured}


def parse_generic_resources(specs: tuple[str, ...]) -> tuple[GenericResource, ...]:
    """Parse generic resources: `gpu=UUID1` is named, `ssd=3` is discrete. Raises InvalidArgument."""
    resources = []
    for spec in specs:
        kind, separator, value = spec.partition("=")
        if not separator or not kind or not value:
            raise InvalidValue(
                f"invalid generic resource {spec!r}: expected KIND=VALUE, such as gpu=UUID1 or ssd=3",
                "node-generic-resources",
                spec,
            )
        if value.isdecimal():
            number = DiscreteResource(kind=kind, value=int(value))
            resources.append(GenericResource(discrete_resource_spec=number))
        else:
            name = NamedResource(kind=kind, value=value)
            resources.append(GenericResource(named_resource_spec=name))
    return tuple(resources)


class Inventory:
    """Holds the current node description. `run` refreshes it periodically."""

    def __init__(
        self,
        engine: Engine,
        volumes: VolumeStore,
        config: Config,
        clock: Clock,
        *,
        mesh_attached: bool = True,
        networks: EngineNetworks | None = None,
    ) -> None:
        """`mesh_attached` is True if this node uses the kernel datapath."""
        self._engine, self._volumes = engine, volumes
        self._networks = networks
        self._lan: LanLinks | None = None
        self._config = config
        self._clock = clock
        self._mesh_attached = mesh_attached
        # Use the host's values until the engine responds.
        self._info = EngineInfo(
            architecture=os.uname().machine,
            cpus=os.cpu_count() or 1,
            memory_bytes=os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES"),
        )
        self._host_volumes: Mapping[str, DriverConfig] = {}
        self._volume_stacks: Mapping[str, str] = {}
        self._named_volumes: Mapping[str, VolumeKind] | None = None
        self._refreshing = asyncio.Lock()
        self._refresh_requests = WatchedValue(0)
        """Incremented to request an early refresh."""
        self._host_problems: tuple[str, ...] = ()
        self._loop_failures: tuple[str, ...] = ()
        self._cluster_problems: dict[str, str] = {}
        """Keyed by subject."""
        self.disks: tuple[DiskUsage, ...] = ()
        """Usage of the disks that this node writes to."""
        self.image_disk_usage = WatchedValue(0.0)
        """The result of `measure_image_disk`, set on every refresh."""
        self._firewalled = False
        self._unreachable: tuple[Id, ...] = ()
        self._path_mtus: Mapping[Id, int] = {}
        self._engine_unavailable = False
        self._encryption = get_encryption_driver_name() if mesh_attached else UnavailableDriver.name
        self._boot_id = Path(config.boot_id_file).read_text().strip()
        self._reboot_unsupported = find_reboot_obstacle(config.reboot_command)
        self._reboot_failure: RebootFailure | None = None
        self._installation = inspect_installation(config.data / UPGRADE_DIR, Path(sys.prefix))
        self.description = WatchedValue(self._describe())

    def _describe(self) -> NodeDescription:
        hostname = self._config.hostname or socket.gethostname()
        description = build_node_description(
            self._info,
            self._config,
            hostname=hostname,
            subnets=tuple(read_routed_networks()),
            encryption=self._encryption,
        )
        problems = (
            *filter(
                None,
                (
                    ENGINE_UNAVAILABLE_MESSAGE if self._engine_unavailable else "",
                    *self._cluster_problems.values(),
                ),
            ),
            *self._loop_failures,
            *self._check_disks(),
            *self._host_problems,
        )
        return replace(
            description,
            ipv6_addresses=read_ipv6_addresses(),
            problems=problems,
            in_routing_mesh=self._mesh_attached,
            firewalled=self._firewalled,
            unreachable=self._unreachable,
            path_mtus=self._path_mtus,
            engine_unavailable=self._engine_unavailable,
            host_volumes=self._host_volumes,
            volume_stacks=self._volume_stacks,
            named_volumes=self._named_volumes,
            lan=self._lan,
            boot_id=self._boot_id,
            reboot_required=os.path.exists(self._config.reboot_required_file),
            reboot_unsupported=self._reboot_unsupported,
            reboot_failure=self._reboot_failure,
            installation=detect_host_updates(self._installation, Path(sys.prefix)),
            quarantined_logs=read_summaries(self._config.data),
        )

    def _check_disks(self) -> Iterator[str]:
        """Update the disk usage and yield disk problems.

        Messages omit usage numbers, so that they are stable over time and identical across nodes.
        """
        engine_root = Path(self._info.data_root or self._config.engine_root or self._config.data_root)
        # The daemon's and the engine's data roots can be on different disks.
        disks = tuple(stat_disks((self._config.data, engine_root)))
        # A read-only disk cannot fill up.
        self.disks = tuple(
            DiskUsage(disk.path, disk.total, disk.free, round(disk.inodes_used, 4))
            for disk in disks
            if not disk.read_only
        )
        for disk in disks:
            prefix = DISK_PROBLEM.format(path=disk.path)
            if disk.read_only:
                yield f"{prefix}read-only. Check dmesg for the cause"
            elif disk.is_full:
                yield f"{prefix}full: images cannot be pulled and tasks may fail"

    def measure_image_disk(self) -> float:
        """Return the fraction in use of the disk that stores the engine's images, or 0 if it is unknown."""
        disks = stat_disks([Path(self._info.data_root)] if self._info.data_root else ())
        return next((disk.usage for disk in disks if not disk.read_only), 0.0)

    @property
    def container_root(self) -> tuple[int, int]:
        """The host UID and GID that map to root in containers. See `EngineInfo`."""
        return self._info.container_root

    # -- updates from other components -----------------------------------------------------------------------
    def reconfigure(self, config: Config) -> None:
        """Apply reloaded labels and generic resources."""
        self._config = config
        self._publish()

    def clear_reports(self) -> None:
        """Forget what the previous membership's components reported. Their successors report only changes."""
        self._host_problems, self._firewalled = (), False
        self._unreachable, self._path_mtus = (), {}
        self._cluster_problems = {DAEMON_ERRORS: self._cluster_problems.get(DAEMON_ERRORS, "")}
        self._publish()

    def report_host_problems(self, problems: tuple[str, ...], *, firewalled: bool) -> None:
        """Replace the host's current problems.

        `firewalled` means that the host firewall drops traffic from other nodes.
        """
        self._host_problems, self._firewalled = problems, firewalled
        self._publish()

    def report_loop_failures(self, messages: tuple[str, ...]) -> None:
        self._loop_failures = messages
        self._publish()

    def report_unreachable(self, nodes: Iterable[Id]) -> None:
        """Set the nodes that this node cannot connect to. A long list is truncated."""
        self._unreachable = tuple(sorted(nodes))[:_MAX_REPORTED_UNREACHABLE]
        self._publish()

    def report_path_mtus(self, path_mtus: Mapping[Id, int]) -> None:
        """Set the working path MTU for each node that full-size packets do not reach."""
        self._path_mtus = path_mtus
        self._publish()

    def report_reboot_failure(self, failure: RebootFailure) -> None:
        self._reboot_failure = failure
        self._publish()

    def report_installation(self, installation: Installation) -> None:
        self._installation = installation
        self._publish()

    def report_cluster_problem(self, subject: str, problem: str) -> None:
        """Set a cluster problem that only this manager has observed. An empty string clears it."""
        if problem != self._cluster_problems.get(subject, ""):
            self._cluster_problems[subject] = problem
            self._publish()

    async def watch_engine(self, reachable: WatchedValue[bool | None]) -> None:
        """Report sustained engine outages and recoveries. Never returns."""
        revision = 0
        while True:
            revision = await reachable.wait_change(revision)
            if not reachable.value:
                await reachable.wait_change_within(self._clock.timeout(ENGINE_GRACE_PERIOD), revision)
            self._engine_unavailable = not reachable.value
            self._publish()

    # -- engine polling --------------------------------------------------------------------------------------
    async def refresh(self) -> None:
        """Query the engine and update the description. Keeps the last values if the engine is unavailable."""
        async with self._refreshing:  # an earlier listing must not replace a later one
            await self._query_engine()
        self.image_disk_usage.set(self.measure_image_disk())
        self._publish()

    async def _query_engine(self) -> None:
        try:
            self._info = await self._engine.info()
            host_volumes, volume_stacks = {}, {}
            # Sort to keep the description stable.
            volumes = sorted(await self._volumes.list_local(), key=lambda volume: volume.name)
            for volume in volumes:
                driver = DriverConfig(name=volume.driver, options=volume.options)
                if host_access_for_volume(driver) is not None:
                    host_volumes[volume.name] = driver
                if stack := get_labeled_stack(volume.name, volume.labels):
                    volume_stacks[volume.name] = stack
            self._host_volumes, self._volume_stacks = host_volumes, volume_stacks
            mounts = read_process_mounts() if host_volumes else ()
            self._named_volumes = {
                volume.name: classify_volume(volume, mounts, (self._named_volumes or {}).get(volume.name))
                for volume in volumes
                if not _ANONYMOUS_VOLUME.fullmatch(volume.name)
            }
            if self._networks is not None and self._mesh_attached:
                self._lan = await read_lan_links(self._networks)
        except (EngineError, OSError) as error:
            log.debug("failed to refresh the node inventory: %s", error)

    def _publish(self) -> None:
        description = self._describe()
        # Every update is sent to the managers, so skip no-ops.
        if description != self.description.value:
            self.description.set(description)

    def request_refresh(self) -> None:
        """Make `run` refresh immediately, after a change in the engine."""
        self._refresh_requests.set(self._refresh_requests.value + 1)

    async def watch_volumes(self, watch_changes: Callable[[], AsyncGenerator[None]]) -> None:
        """Refresh when a volume is created or removed, because that decides who may mount it and where, and
        when a plugin is enabled or disabled. Never returns.
        """
        while True:
            try:
                async with aclosing(watch_changes()) as changes:
                    async for _ in changes:
                        self.request_refresh()
            except (EngineError, OSError) as error:
                log.debug("failed to watch the engine's volumes: %s", error)
            await self._clock.sleep(_WATCH_RETRY_DELAY)

    async def run(self) -> None:
        revision = 0
        while True:
            await self._refresh_requests.wait_change_within(self._clock.timeout(REFRESH_INTERVAL), revision)
            revision = self._refresh_requests.revision
            await self.refresh()
