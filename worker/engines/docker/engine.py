"""Engine implementation for dockerd and other engines that serve the Docker Engine API.

This module issues the requests. Sibling modules build request bodies and parse responses.
"""

import asyncio
import json
import logging
import os
from collections.abc import AsyncGenerator, Mapping, Sequence
from contextlib import aclosing
from functools import partial
from pathlib import Path
from urllib.parse import urlencode

from msgspec.structs import replace

from shoal_common.aio.blocking_thread import run_in_daemon_thread
from shoal_common.aio.clock import Clock
from shoal_common.api.assignment import LogRange
from shoal_common.api.specs import Mount
from worker.engines.docker import json_file
from worker.engines.docker.address import EngineAddress
from worker.engines.docker.client import EngineClient, quote_path_segment
from worker.engines.docker.commands import ExecRunner
from worker.engines.docker.create import (
    Json,
    build_create_body,
    build_endpoint_settings,
    networks_to_connect_later,
)
from worker.engines.docker.events import EventParser, build_event_filters
from worker.engines.docker.health_checks import HEALTH_RESULT_DELAY, SYSTEMD_RUNTIME_DIR, PodmanHealthChecker
from worker.engines.docker.image_mounts import emulate_image_mounts, needs_emulation, verify_emulated_mounts
from worker.engines.docker.images import DockerImages, fetch_image_config
from worker.engines.docker.log_limit import LogDriverSelector
from worker.engines.docker.logs import ATTRIBUTE_OPTIONS, MultiplexedLogParser, TtyLogParser, build_log_query
from worker.engines.docker.lost_containers import LostContainers
from worker.engines.docker.missed_stops import MissedStops
from worker.engines.docker.podman import adapt_body_for_podman, build_volume_requests, check_bind_sources
from worker.engines.docker.read_ahead import MIN_ROTATION_INTERVAL, estimate_rotation_interval, read_ahead
from worker.engines.docker.responses import EngineApiError
from worker.engines.docker.states import (
    find_anonymous_volumes,
    is_shoal_daemon,
    parse_container_inspect,
    parse_container_summary,
    parse_engine_info,
    parse_engine_time,
)
from worker.engines.docker.subpaths import SubpathEmulator
from worker.engines.docker.volumes import DockerVolumes
from worker.engines.image_pulls import ImagePuller
from worker.engines.processes import find_container_process, wait_for_exit
from worker.interfaces import (
    CLUSTER_LABEL,
    SUBSCRIBED_EVENT,
    TASK_LABEL,
    ContainerPlan,
    ContainerState,
    EngineError,
    EngineEvent,
    EngineInfo,
    ExecResult,
    LogLine,
    NoSuchImage,
    Process,
    RemovedExternally,
)

_log = logging.getLogger(__name__)

_REMOVAL_TIMEOUT = 10.0
"""Seconds to wait for a concurrent removal of the same container."""
_PING_TIMEOUT = 5.0
"""Seconds to wait for the ping that precedes info and log requests."""
_LOG_READ_INTERVAL = 0.001
"""Seconds between log reads. dockerd writes each line separately, and waking per line costs ten times more.
"""
_STOP_TIMEOUT_MARGIN = 30.0
"""Seconds beyond the grace period after which a stop request times out and is retried."""


class EngineAddressIsShoal(EngineError):
    """The configured engine address points to a Shoal daemon."""

    code = "invalid_engine_address"

    def __init__(self, address: str) -> None:
        super().__init__(
            f"{address} is a Shoal daemon socket, not a container engine socket. Unset DOCKER_HOST, or pass "
            "--engine unix:///path/of/engine.sock"
        )


class DockerEngine:
    """Implements `worker.interfaces.Engine` for one engine address. Call `close` when done."""

    def __init__(self, address: EngineAddress, *, clock: Clock) -> None:
        self.address = address
        self._clock = clock
        self._client = EngineClient(address, liveness_timeout=None)  # the worker monitors engine liveness
        self._images = ImagePuller(DockerImages(self._client), clock)
        self._health_checks = PodmanHealthChecker(self._client, clock)
        self._exec_runner = ExecRunner(self._client, clock)
        self._log_limit = LogDriverSelector(self._client)
        self._lost_containers = LostContainers(self._client, clock)
        self._missed_stops = MissedStops(self._client, clock)
        self._subpaths = SubpathEmulator(self._client)
        self._selinux_enabled = False
        """Cached from the most recent `EngineInfo`."""
        self._health_event_times: dict[str, float] = {}
        """Time of Podman's last health event per container ID. Cleared when the container is inspected."""

    async def run(self) -> None:
        """Run the health checks that the engine does not schedule, until canceled."""
        await self._health_checks.run()

    def close(self) -> None:
        self._client.close()

    async def info(self) -> EngineInfo:
        """Fetch the engine's info. Raises EngineAddressIsShoal if the server is a Shoal daemon."""
        await self._check_responsive()
        version = await self._client.get_version_response()
        if is_shoal_daemon(version):
            raise EngineAddressIsShoal(self.address.text)
        details = (await self._client.request_checked("GET", "/info")).json()
        plugins = await self._client.request("GET", "/plugins")  # Podman has no such route
        info = parse_engine_info(details, version, (plugins.ok and plugins.json()) or ())
        self._selinux_enabled = info.enforces_selinux_labels
        return info

    async def is_local(self) -> bool:
        return await self._client.is_local()

    async def _check_responsive(self) -> None:
        """Ping the engine, because a hung engine accepts requests but never responds. Raises
        EngineUnavailable.
        """
        try:
            async with asyncio.timeout(_PING_TIMEOUT):
                await self._client.ping()
        except TimeoutError as error:
            raise self._client.mark_down(f"ping timed out after {_PING_TIMEOUT:g} s") from error

    async def pull(self, image: str, *, registry_auth: str) -> None:
        await self._images.ensure(image, registry_auth=registry_auth)

    # -- containers ------------------------------------------------------------------------------------------
    async def create(self, plan: ContainerPlan) -> str:
        """Create a container, replacing any leftover container with the same name and task."""
        versions = await self._client.get_versions()
        original_mounts: Sequence[Mount] = ()
        if needs_emulation(versions, plan.spec.mounts):
            original_mounts = plan.spec.mounts
            plan = replace(
                plan,
                spec=replace(plan.spec, mounts=await emulate_image_mounts(self._client, original_mounts)),
            )
        plan = await self._subpaths.prepare(plan)
        try:
            return await self._create_prepared(plan, original_mounts)
        except Exception:
            await self._subpaths.discard(plan)
            raise

    async def _create_prepared(self, plan: ContainerPlan, original_mounts: Sequence[Mount]) -> str:
        versions = await self._client.get_versions()
        if not versions.is_podman:
            plan = replace(
                plan, log_driver=await self._log_limit.select_driver(plan.log_driver, plan.spec.image)
            )
        body = build_create_body(plan, versions, selinux_enabled=self._selinux_enabled)
        if versions.is_podman:
            body = adapt_body_for_podman(plan, body, versions)
            await self._prepare_podman_mounts(plan)
        try:
            container_id = await self._create(plan, body)
        except EngineApiError as error:
            if error.status == 409 and await self._remove_leftover(plan):
                container_id = await self._create(plan, body)
            # A missing image and a missing network both return 404.
            elif error.status == 404 and "image" in str(error).lower():
                raise NoSuchImage(str(error)) from error
            elif error.status == 404:
                raise RemovedExternally(str(error)) from error
            else:
                raise
        try:
            await self._subpaths.register(plan, container_id)
            # From here on, the container's reference protects its volumes from cleanup.
            await verify_emulated_mounts(self._client, original_mounts)
            await self._connect_remaining_networks(plan, container_id)
        except BaseException as error:
            # Don't leave a partially connected container behind.
            await self.remove(container_id)
            if isinstance(error, EngineApiError) and error.status == 404:
                raise RemovedExternally(str(error)) from error
            raise
        return container_id

    async def _prepare_podman_mounts(self, plan: ContainerPlan) -> None:
        """Create volumes and check bind sources up front, because Podman handles both differently from
        Docker.
        """
        for volume in build_volume_requests(plan.spec.mounts):
            await self._client.request_checked("POST", "/volumes/create", json=volume)
        if await self._client.is_local():
            # A source may be on a silent file server.
            check = partial(check_bind_sources, plan.spec.mounts, exists=os.path.lexists)
            await run_in_daemon_thread(check, name="host files")

    async def _create(self, plan: ContainerPlan, body: Json) -> str:
        """Send the create request and log the engine's warnings."""
        reply = await self._client.request_checked(
            "POST", "/containers/create", query={"name": plan.name}, json=body
        )
        created = reply.json()
        if plan.run is not None:
            for warning in created.get("Warnings") or ():
                _log.warning("task %s: engine ignored an option: %s", plan.name, warning)
        return str(created["Id"])

    async def _remove_leftover(self, plan: ContainerPlan) -> bool:
        """Remove a container with the plan's name if it belongs to the same task. Return True if the name is
        free.

        Such a container is left over when the response to an earlier create request was lost.
        """
        leftover = await self.inspect(plan.name)
        if leftover is None:
            return True
        if leftover.labels.get(TASK_LABEL) != plan.labels.get(TASK_LABEL):
            return False
        self._subpaths.forget(leftover.id)  # the new container takes over its mounts
        await self.remove(leftover.id)
        return True

    async def _connect_remaining_networks(self, plan: ContainerPlan, container_id: str) -> None:
        """Connect the networks that this API version cannot attach at creation."""
        versions = await self._client.get_versions()
        for network in networks_to_connect_later(plan, versions):
            # These API versions accept an IP address here, but not a MAC address.
            settings = build_endpoint_settings(replace(network, mac=""), versions)
            body = {"Container": container_id, "EndpointConfig": settings}
            await self._client.request_checked(
                "POST", f"/networks/{quote_path_segment(network.name)}/connect", json=body
            )

    async def get_volume_options(self, name: str) -> Mapping[str, str] | None:
        volume = await DockerVolumes(self._client).find(name)
        return None if volume is None else volume.options

    async def is_volume_remote(self, name: str) -> bool:
        volume = await DockerVolumes(self._client).find(name)
        return volume is not None and (volume.driver != "local" or bool(volume.options))

    async def get_image_volumes(self, image: str) -> Sequence[str]:
        config = await fetch_image_config(self._client, image)
        if config is None:
            raise NoSuchImage(f"No such image: {image}")
        return sorted(config.get("Volumes") or ())

    async def adopt_volumes(self, container_id: str) -> Mapping[str, str]:
        """Return the generated names of the anonymous volumes, which another container can mount directly."""
        return find_anonymous_volumes(
            (await self._client.request_checked("GET", f"/containers/{container_id}/json")).json()
        )

    async def start(self, container_id: str) -> None:
        """Start a container. Raises RemovedExternally if another process removed it."""
        await self._subpaths.refresh(container_id)
        try:
            await self._client.request_checked("POST", f"/containers/{container_id}/start")
        except EngineApiError as error:
            if error.status == 404 or "marked for removal" in str(error):
                raise RemovedExternally(str(error)) from error
            raise
        self._lost_containers.record_start(container_id)

    async def stop(self, container_id: str, *, grace: float, signal: str) -> None:
        """Stop a container. The engine kills it after the grace period."""
        if await self._lost_containers.stop_gracefully(container_id, grace=grace, signal=signal):
            grace = 0
        seconds = max(0, round(grace))
        query = {"t": str(seconds)}
        # Older API versions use the stop signal set at creation.
        if signal and (await self._client.get_versions()).supports((1, 42)):
            query["signal"] = signal
        try:
            await self._client.request_checked(
                "POST",
                f"/containers/{container_id}/stop",
                query=query,
                timeout=seconds + _STOP_TIMEOUT_MARGIN,
            )
        except EngineApiError as error:
            if error.status != 404:
                raise

    async def remove(self, container_id: str, *, keep_volumes: bool = False) -> None:
        """Remove a container, by default with its anonymous volumes."""
        self._exec_runner.forget(container_id)
        self._lost_containers.forget(container_id)
        # First, so that the volumes are free as soon as the container is gone.
        await self._subpaths.release(container_id)
        query = {"force": "1", "v": "0" if keep_volumes else "1"}
        try:
            await self._client.request_checked("DELETE", f"/containers/{container_id}", query=query)
        except EngineApiError as error:
            if error.status != 404 and "already in progress" not in str(error):
                raise
            await self._wait_removed(container_id)

    async def _wait_removed(self, container_id: str) -> None:
        """Wait for a concurrent removal to finish. The container's name stays reserved until then."""
        deadline = self._clock.monotonic() + _REMOVAL_TIMEOUT
        while self._clock.monotonic() < deadline and await self.inspect(container_id) is not None:
            await self._clock.sleep(0.05)

    async def exec(self, container_id: str, command: Sequence[str], *, user: str = "") -> ExecResult:
        return await self._exec_runner.run(container_id, command, user=user)

    async def signal(self, container_id: str, name: str) -> None:
        await self._client.request_checked("POST", f"/containers/{container_id}/kill", query={"signal": name})

    async def inspect(self, container_id: str) -> ContainerState | None:
        """Return the container's state, or None if it does not exist.

        On Podman, first waits for a just-reported health check result to be stored.
        """
        event_time = self._health_event_times.pop(container_id, 0.0)
        if event_time:
            await self._clock.sleep(event_time + HEALTH_RESULT_DELAY - self._clock.monotonic())
        try:
            details = (await self._client.request_checked("GET", f"/containers/{container_id}/json")).json()
        except EngineApiError as error:
            if error.status == 404:
                return None
            raise
        container = parse_container_inspect(details)
        if (await self._client.get_versions()).is_podman:
            # Podman schedules health checks with systemd. Without systemd, Shoal has to run them.
            if not SYSTEMD_RUNTIME_DIR.is_dir():
                self._health_checks.monitor(details)
        elif container.running and await self._lost_containers.is_lost(details):
            return replace(container, is_lost=True)
        elif not container.running:
            finished_at = parse_engine_time((details.get("State") or {}).get("FinishedAt") or "")
            if await self._missed_stops.fetch_was_stopped(container.id, finished_at):
                return replace(container, was_stopped_by_engine=True)
            history = await self._missed_stops.fetch_unwatched_history(finished_at)
            if history.has_restarted_since(container.id, parse_engine_time(container.started_at)):
                was_stopped = (container.id, "stop") in history.kinds
                return replace(container, was_stopped_by_engine=was_stopped, may_be_interrupted=True)
            return replace(container, reports_signals=True)
        return container

    def find_process(self, container: ContainerState) -> Process | None:
        if not container.running:
            return None
        return find_container_process(container.pid, container.id)

    async def wait_exit(self, process: Process) -> None:
        await wait_for_exit(process, self._clock)

    async def ping(self) -> None:
        await self._client.ping()

    async def list(self, labels: Mapping[str, str]) -> Sequence[ContainerState]:
        """Return all containers with these labels."""
        filters = json.dumps({"label": [f"{key}={value}" for key, value in labels.items()]})
        reply = await self._client.request_checked(
            "GET", "/containers/json", query={"all": "1", "filters": filters}
        )
        return [parse_container_summary(summary) for summary in reply.json()]

    # -- streams ---------------------------------------------------------------------------------------------
    async def events(self) -> AsyncGenerator[EngineEvent]:
        """Yield events for task containers."""
        is_podman = (await self._client.get_versions()).is_podman
        filters = build_event_filters(is_podman=is_podman)
        stream = EventParser()
        async with self._client.stream("GET", "/events", query={"filters": filters}) as response:
            self._log_limit.reset()
            self._lost_containers.reset()
            self._missed_stops.record_stream_resumed()
            try:
                yield EngineEvent(container_id="", kind=SUBSCRIBED_EVENT)
                while data := await response.read_chunk():
                    for event in stream.feed(data):
                        if CLUSTER_LABEL not in event.labels:
                            continue
                        if is_podman and event.kind == "health_status":
                            self._health_event_times[event.container_id] = self._clock.monotonic()
                        yield event
            finally:
                self._missed_stops.record_stream_lost()
        raise self._client.mark_down("event stream closed")

    async def logs(self, container_id: str, log_range: LogRange) -> AsyncGenerator[Sequence[LogLine]]:
        """Implements `Engine.logs`. See `read_ahead` for how log rotation is handled."""
        await self._check_responsive()
        details = (await self._client.request_checked("GET", f"/containers/{container_id}/json")).json()
        # Before API 1.42 the response does not identify its format, so derive it from the TTY setting.
        parser = TtyLogParser() if (details.get("Config") or {}).get("Tty") else MultiplexedLogParser()

        # Logs that rotate too fast are polled by the caller instead of followed.
        follow, max_stall = log_range.follow, None
        driver = (details.get("HostConfig") or {}).get("LogConfig") or {}
        if follow:
            max_stall = estimate_rotation_interval(driver.get("Type") or "", driver.get("Config") or {})
        if max_stall is not None and max_stall <= MIN_ROTATION_INTERVAL:
            follow, max_stall = False, None

        query = build_log_query(replace(log_range, follow=follow))
        reader = self._read_log(f"/containers/{container_id}/logs", query, parser)
        attributes = "" if ATTRIBUTE_OPTIONS.isdisjoint(driver.get("Config") or ()) else None
        async with aclosing(read_ahead(reader, max_stall=max_stall, clock=self._clock)) as batches:
            async for lines in batches:
                if attributes is None and lines:
                    attributes = await self._fetch_log_attributes(container_id, type(parser)())
                yield [replace(line, attributes=attributes) for line in lines] if attributes else lines

    async def _fetch_log_attributes(
        self, container_id: str, parser: MultiplexedLogParser | TtyLogParser
    ) -> str:
        """Read the attributes from one line, so that the engine evaluates options such as `env-regex`."""
        if (await self._client.get_versions()).is_podman:
            return ""
        query = urlencode({**build_log_query(LogRange(tail=1)), "details": "1"})
        reply = await self._client.request("GET", f"/containers/{container_id}/logs", query=query)
        lines = [*parser.feed(reply.body), *parser.flush()] if reply.ok else []
        attributes = lines[0].line.partition(b" ")[0].decode("ascii", "replace") if lines else ""
        return attributes if "=" in attributes else ""

    async def tail_logs(self, container_id: str, count: int) -> AsyncGenerator[Sequence[LogLine]]:
        """Implements `Engine.tail_logs`, reading the log files directly if they are local."""
        await self._check_responsive()
        details = (await self._client.request_checked("GET", f"/containers/{container_id}/json")).json()
        driver = ((details.get("HostConfig") or {}).get("LogConfig") or {}).get("Type")
        path = Path(details.get("LogPath") or "")
        # Podman's driver of the same name writes a different format.
        is_json = driver == "json-file" and not (await self._client.get_versions()).is_podman
        # A container that never started has no log file, and its LogPath is empty.
        if is_json and path.name and os.access(path, os.R_OK) and await self._client.is_local():
            batches = json_file.read_last_lines(path, count)
            while (lines := await asyncio.to_thread(next, batches, None)) is not None:
                yield lines
            return
        async with aclosing(self.logs(container_id, LogRange(tail=count))) as log:
            async for lines in log:
                yield lines

    async def _read_log(
        self, path: str, query: Mapping[str, str], parser: MultiplexedLogParser | TtyLogParser
    ) -> AsyncGenerator[Sequence[LogLine]]:
        """Yield log lines in batches, pausing between reads to let lines accumulate."""
        async with self._client.stream("GET", path, query=query) as response:
            while data := await response.read_chunk():
                response.connection.pause_reading()
                if lines := parser.feed(data):
                    yield lines
                await self._clock.sleep(_LOG_READ_INTERVAL)
        if rest := parser.flush():
            yield rest
