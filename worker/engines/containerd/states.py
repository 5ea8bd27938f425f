"""Derives a container's state from its metadata, its run record and containerd's task status."""

from collections.abc import Mapping

import msgspec
from msgspec.structs import replace

from shoal_common.api.specs import HealthConfig, LogDriver, PortConfig
from worker.engines.containerd.bundle.spec import DEFAULT_CGROUP_PARENT
from worker.engines.containerd.health import STARTING, Health
from worker.engines.containerd.messages import CREATED, RUNNING, STOPPED, Any, Container, TaskProcess
from worker.engines.containerd.run_records import RunRecord
from worker.interfaces import ContainerState

_EXTENSION = "io.shoal.container"
"""Key of the metadata extension in the container record."""


class ContainerMetadata(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Container settings that containerd has no field for. Stored as an extension: labels are limited to 4
    KiB.
    """

    name: str
    labels: Mapping[str, str] = {}
    tty: bool = False
    stdin: bool = False
    """True if clients can attach to stdin."""
    stop_signal: str = ""
    stop_timeout: int | None = None
    """Grace period in seconds, if the service sets one."""
    health: HealthConfig | None = None
    log_driver: LogDriver | None = None
    ports: tuple[PortConfig, ...] = ()
    """Host ports published while the container runs."""
    exposed_ports: tuple[str, ...] = ()
    """Ports exposed by the image."""
    image: str = ""
    """Image reference from the service spec."""
    image_id: str = ""
    groups: tuple[str, ...] = ()
    """Supplementary groups from `--group`, which also apply to execs."""
    cgroup_parent: str = msgspec.field(default=DEFAULT_CGROUP_PARENT, name="group_parent")


def encode_metadata(metadata: ContainerMetadata) -> Mapping[str, Any]:
    """Encode metadata as container record extensions."""
    return {_EXTENSION: Any(type_url=_EXTENSION, value=msgspec.json.encode(metadata))}


def decode_metadata(container: Container) -> ContainerMetadata | None:
    """Return a record's metadata, or None for a non-task container such as a shim placeholder."""
    payload = container.extensions.get(_EXTENSION)
    return None if payload is None else msgspec.json.decode(payload.value, type=ContainerMetadata)


def apply_run_record(process: TaskProcess, run_record: RunRecord | None) -> TaskProcess:
    """Fill in a process's status from the run record when its shim was too busy to respond.

    containerd gives up after two seconds and reports neither status nor PID.
    """
    if run_record is None or not run_record.pid:
        return process
    if run_record.exit_code is None:
        return replace(process, pid=run_record.pid, status=RUNNING)
    return replace(process, pid=run_record.pid, status=STOPPED, exit_status=run_record.exit_code)


def build_container_state(
    container_id: str,
    metadata: ContainerMetadata,
    run_record: RunRecord | None,
    process: TaskProcess | None,
    health: Health,
) -> ContainerState:
    """Build the container state. `process` is None if it has exited and the exit is recorded."""
    state = ContainerState(
        id=container_id, name=metadata.name, labels=metadata.labels, image_id=metadata.image_id
    )
    # runc may have created the process without starting it.
    if run_record is None or not run_record.pid or (process is not None and process.status == CREATED):
        return replace(state, created_only=True)
    running = process is not None
    return replace(
        state,
        running=running,
        exposed_ports=metadata.exposed_ports,
        pid=process.pid if process is not None else 0,
        exit_code=0 if running else run_record.exit_code or 0,
        oom_killed=run_record.oom_killed,
        error="" if running else run_record.cause,
        health=health.status if metadata.health is not None else "",
        health_log=health.log if metadata.health is not None else "",
        health_check=metadata.health if health.status == STARTING else None,
        checked_at=health.probes[-1].started_at if health.probes else 0,
        # A different PID means that the container was started externally.
        started_at=run_record.started_at
        if process is None or process.pid == run_record.pid
        else f"by another program, as process {process.pid}",
    )
