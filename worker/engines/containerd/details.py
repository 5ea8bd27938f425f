"""Full container details for API clients. The worker polls the cheaper ContainerState instead."""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any

import msgspec

from shoal_common.api.specs import PortConfig
from worker.engines.containerd.client import ContainerdClient, ObjectNotFound
from worker.engines.containerd.health import Health
from worker.engines.containerd.images import ImageService
from worker.engines.containerd.messages import (
    GET_CONTAINER,
    LIST_CONTAINERS,
    LIST_PIDS,
    PAUSED,
    Container,
    IdRequest,
    ListRequest,
    TaskProcess,
)
from worker.engines.containerd.networks import ContainerdNetworks
from worker.engines.containerd.references import familiar_name
from worker.engines.containerd.run_records import RunRecordStore
from worker.engines.containerd.states import ContainerMetadata, decode_metadata
from worker.engines.containerd.tasks import TaskService
from worker.interfaces import ContainerState, EngineError


class ContainerDetails(msgspec.Struct, frozen=True, kw_only=True):
    """Container state and configuration, as reported by the API."""

    state: ContainerState
    spec: Mapping[str, Any]
    """OCI runtime spec."""
    image: str
    """Image name in Docker's familiar form."""
    image_id: str = ""
    paused: bool = False
    tty: bool = False
    stdin: bool = False
    """True if clients can attach to stdin."""
    groups: tuple[str, ...] = ()
    stop_timeout: int | None = None
    """Grace period in seconds, if the service sets one."""
    log_driver: str = ""
    ports: tuple[PortConfig, ...] = ()
    """Currently bound host ports, including dynamically allocated ones."""
    exposed_ports: tuple[str, ...] = ()
    """Ports exposed by the image, such as `80/tcp`."""
    created_at: int = 0
    """Unix time in nanoseconds."""
    started_at: str = ""
    finished_at: int = 0
    """Unix time in nanoseconds, or 0."""
    addresses: Mapping[str, str] = {}
    """IP addresses keyed by engine network name."""
    health: Health = Health()


class DetailsReader:
    """Assembles ContainerDetails from containerd and local state."""

    def __init__(
        self,
        containerd: ContainerdClient,
        run_records: RunRecordStore,
        networks: ContainerdNetworks,
        images: ImageService,
        tasks: TaskService,
        *,
        inspect: Callable[[str], Awaitable[ContainerState | None]],
        list_states: Callable[[], Awaitable[Sequence[ContainerState]]],
        get_health: Callable[[str], Health],
    ) -> None:
        self._containerd = containerd
        self._run_records = run_records
        self._networks = networks
        self._images = images
        self._tasks = tasks
        self._inspect = inspect
        self._list_states = list_states
        self._get_health = get_health

    async def list_names(self) -> Mapping[str, str]:
        """Return container names keyed by ID."""
        containers = (await self._containerd.call(LIST_CONTAINERS, ListRequest())).containers
        metadata_by_id = {container.id: decode_metadata(container) for container in containers}
        return {key: metadata.name for key, metadata in metadata_by_id.items() if metadata is not None}

    async def get(self, container_id: str) -> ContainerDetails | None:
        """Return the details of a container, or None if it does not exist."""
        try:
            container = (await self._containerd.call(GET_CONTAINER, IdRequest(id=container_id))).container
        except ObjectNotFound:
            return None
        state = await self._inspect(container_id)
        if container is None or state is None:
            return None
        return await self._build_details(container, state, await self._tasks.get_process(container_id))

    async def list_all(self) -> Sequence[ContainerDetails]:
        states = {state.id: state for state in await self._list_states()}
        containers = (await self._containerd.call(LIST_CONTAINERS, ListRequest())).containers
        processes = await self._tasks.list_processes()
        all_details = []
        for container in containers:
            # Not a task container, or created after the states were listed.
            if container.id not in states:
                continue
            details = await self._build_details(container, states[container.id], processes.get(container.id))
            if details is not None:
                all_details.append(details)
        return all_details

    async def list_pids(self, container_id: str) -> Sequence[int]:
        """Return the host PIDs of the container's processes. Raises EngineError if it is not running."""
        try:
            processes = (await self._containerd.call(LIST_PIDS, IdRequest(id=container_id))).processes
        except ObjectNotFound as error:
            raise EngineError(
                f"container {container_id} is not running",
                code="container_not_running",
                container=container_id,
            ) from error
        return [process.pid for process in processes]

    async def _resolve_image_id(self, name: str) -> str:
        """Return the image's ID, or an empty string if the image was removed."""
        try:
            image = await self._images.find(name)
            return "" if image is None else (await self._images.load_content(image)).id
        except EngineError:
            return ""

    async def _build_details(
        self, container: Container, state: ContainerState, process: TaskProcess | None
    ) -> ContainerDetails | None:
        """Build the details, or return None if the container was removed after its state was read."""
        run, created = self._run_records.read(container.id), container.created_at
        if run is None and not state.created_only:
            return None
        metadata = decode_metadata(container) or ContainerMetadata(name="")
        image, image_id = metadata.image, metadata.image_id
        if not image_id:  # not recorded before 1.0
            image, image_id = familiar_name(container.image), await self._resolve_image_id(container.image)
        return ContainerDetails(
            state=state,
            spec=msgspec.json.decode(container.spec.value) if container.spec is not None else {},
            image=image,
            image_id=image_id,
            paused=process is not None and process.status == PAUSED,
            tty=metadata.tty,
            stdin=metadata.stdin,
            groups=metadata.groups,
            stop_timeout=metadata.stop_timeout,
            log_driver="" if metadata.log_driver is None else metadata.log_driver.name,
            # Avoid reading the port files for containers without ports.
            ports=self._networks.ports.list_bindings(container.id) if metadata.ports else (),
            exposed_ports=metadata.exposed_ports,
            created_at=0 if created is None else created.seconds * 1_000_000_000 + created.nanos,
            started_at="" if run is None else run.started_at,
            finished_at=self._run_records.read_exit_time(container.id),
            addresses=self._networks.addresses.get(container.id),
            health=self._get_health(container.id),
        )
