"""The data that an upgrade pins. The client lists it, because the running leader doesn't know the rule."""

from collections.abc import Iterator, Sequence

import msgspec

from shoal.client.connection.client import Client, Json
from shoal_common.api.cluster_spec import STICKY_VOLUMES_LABEL
from shoal_common.api.specs import Mode, ServiceSpec, service_mode
from shoal_common.api.storage.databases import has_anonymous_data, is_exempt
from shoal_common.api.storage.default_pins import list_kept_mounts
from shoal_common.api.storage.sticky_paths import is_subpath
from shoal_common.api.storage.volume_options import get_host_path, is_local_volume
from shoal_common.api.storage.volumes import STICKY_LABEL
from shoal_common.text.escape import escape_control_chars
from shoal_common.text.humanize import join_names


def describe_new_pins(client: Client) -> Iterator[str]:
    """Yield the lines of the upgrade's plan that list the data, each with its service and nodes."""
    if not (services := client.list("/services")):
        return
    records = [volume for volume in client.list("/shoal/volumes") if volume.get("Home")]
    pins_all = (client.get("/swarm")["Spec"].get("Labels") or {}).get(STICKY_VOLUMES_LABEL) == "true"
    hostnames = {node["ID"]: node["Description"].get("Hostname", "") for node in client.list("/nodes")}
    nodes: dict[str, set[str]] = {}
    for task in client.list("/tasks", {"desired-state": ["running"]}):
        if hostname := hostnames.get(task.get("NodeID")):
            nodes.setdefault(task["ServiceID"], set()).add(hostname)
    lines = []
    for service in services:
        where = f" on {join_names(sorted(nodes[service['ID']]))}" if service["ID"] in nodes else ""
        for data in _list_new_pins(service, records, pins_all=pins_all):
            lines.append(escape_control_chars(f"  {service['Spec']['Name']}{where}: {data}"))
    if lines:
        yield "The upgrade pins this data. Its service will wait for its node in an outage or a drain:"
        yield from sorted(lines)
        yield f"To let a service fail over without its data, label it {STICKY_LABEL}=false after the upgrade."


def _list_new_pins(service: Json, records: Sequence[Json], *, pins_all: bool) -> Iterator[str]:
    spec = msgspec.convert(service["Spec"], ServiceSpec, strict=False)
    if service.get("JobStatus") or service_mode(spec) is not Mode.REPLICATED or is_exempt(spec):
        return
    pinned = {record["Name"] for record in records}
    is_stateful = (service.get("Shoal") or {}).get("Stateful")
    for mount in list_kept_mounts(spec):
        if is_local_volume(mount):
            if not (pins_all or is_stateful or mount.labels.get(STICKY_LABEL) or mount.source in pinned):
                yield f"volume {mount.source}"
        elif (path := get_host_path(mount)) and not any(is_subpath(path, other) for other in pinned):
            yield f"host path {path}, unless it is on a shared filesystem"
    owners = {(record.get("Owner") or {}).get("ServiceName") for record in records}
    if has_anonymous_data(spec.task_template.container) and spec.name not in owners:
        yield "the volumes of its image"
