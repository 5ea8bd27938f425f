"""Helpers that build nodes, services and pending tasks, and run the scheduler on them."""

from collections import Counter

from manager.scheduler.plan import SchedulingResult, schedule_tasks
from manager.store.snapshot import EMPTY_SNAPSHOT, Snapshot
from shoal_common.api.changes import Change, Put
from shoal_common.api.objects import Node, NodeStatus, Service, Task
from shoal_common.api.reports import EngineDescription, NodeDescription, TaskStatus
from shoal_common.api.specs import (
    SECOND,
    ContainerSpec,
    DiscreteResource,
    DriverConfig,
    EndpointSpec,
    GenericResource,
    LogDriver,
    Mount,
    NetworkAttachmentConfig,
    NodeSpec,
    Placement,
    PlacementPreference,
    Platform,
    PortConfig,
    Reservations,
    Resources,
    ServiceSpec,
    SpreadOver,
    TaskSpec,
    VolumeOptions,
)
from shoal_common.api.states import Availability, NodeState, Role, TaskState
from testkit.snapshots import apply_changes

GIB = 1 << 30


def after(*changes: Change, snapshot: Snapshot = EMPTY_SNAPSHOT) -> Snapshot:
    return apply_changes(snapshot, *changes)


def carried_out(snapshot: Snapshot, placed: SchedulingResult) -> Snapshot:
    return after(*placed.changes, snapshot=snapshot) if placed.changes else snapshot


def node(
    node_id: str,
    *,
    state: NodeState = NodeState.READY,
    availability: Availability = Availability.ACTIVE,
    role: Role = Role.WORKER,
    cpus: int = 4,
    memory: int = 8 * GIB,
    generic: tuple[GenericResource, ...] = (),
    platform: Platform = Platform(os="linux", architecture="x86_64"),  # noqa: B008 - a frozen value
    engine_labels: dict[str, str] | None = None,
    plugins: tuple[dict[str, str], ...] = (),
    addr: str = "",
    **labels: str,
) -> Put:
    description = NodeDescription(
        hostname=f"host-{node_id}",
        platform=platform,
        resources=Reservations(nano_cpus=cpus * SECOND, memory_bytes=memory, generic_resources=generic),
        engine=EngineDescription(labels=engine_labels or {}, plugins=plugins),
    )
    spec = NodeSpec(labels=labels, availability=availability, role=role)
    return Put(
        object=Node(id=node_id, spec=spec, description=description, status=NodeStatus(state=state, addr=addr))
    )


def service(
    service_id: str = "s1",
    *,
    constraints: tuple[str, ...] = (),
    preferences: tuple[str, ...] = (),
    max_replicas: int = 0,
    platforms: tuple[Platform, ...] = (),
    cpus: float = 0,
    memory: int = 0,
    gpus: int = 0,
    ports: tuple[PortConfig, ...] = (),
    log_driver: str = "",
    volume_driver: str = "",
    networks: tuple[str, ...] = (),
) -> Put:
    generic = (
        (GenericResource(discrete_resource_spec=DiscreteResource(kind="gpu", value=gpus)),) if gpus else ()
    )
    reserved = Reservations(nano_cpus=int(cpus * SECOND), memory_bytes=memory, generic_resources=generic)
    mount = Mount(
        type="volume",
        source="v",
        volume_options=VolumeOptions(driver_config=DriverConfig(name=volume_driver)),
    )
    template = TaskSpec(
        container_spec=ContainerSpec(image="x", mounts=(mount,) if volume_driver else ()),
        log_driver=LogDriver(name=log_driver) if log_driver else None,
        networks=tuple(NetworkAttachmentConfig(target=name) for name in networks),
        resources=Resources(reservations=reserved) if reserved != Reservations() else None,
        placement=Placement(
            constraints=constraints,
            preferences=tuple(
                PlacementPreference(spread=SpreadOver(spread_descriptor=one)) for one in preferences
            ),
            max_replicas=max_replicas,
            platforms=platforms,
        ),
    )
    return Put(
        object=Service(
            id=service_id,
            spec=ServiceSpec(
                name=service_id, task_template=template, endpoint_spec=EndpointSpec(ports=ports)
            ),
        )
    )


def waiting(snapshot: Snapshot, count: int, service_id: str = "s1", *, node_id: str = "") -> Snapshot:
    """More tasks of the service, equipped and waiting for a place."""
    have = len(snapshot.tasks_of(service_id))
    made = [
        Task(
            id=f"{service_id}-{number:05}",
            service_id=service_id,
            template_version=snapshot.services[service_id].template_version,
            slot=0 if node_id else number,
            node_id=node_id,
            status=TaskStatus(state=TaskState.PENDING),
        )
        for number in range(have + 1, have + count + 1)
    ]
    return after(*(Put(object=one) for one in made), snapshot=snapshot)


def placed(snapshot: Snapshot, **fields: object) -> Snapshot:
    return carried_out(snapshot, schedule_tasks(snapshot, **fields))


def places(snapshot: Snapshot, service_id: str = "s1") -> dict[str, int]:
    return dict(Counter(task.node_id for task in snapshot.tasks_of(service_id).values() if task.node_id))


def why(snapshot: Snapshot, service_id: str = "s1") -> str:
    """What the tasks that found no node say."""
    (text,) = {
        task.status.err for task in snapshot.tasks_of(service_id).values() if task.state is TaskState.PENDING
    }
    return text
