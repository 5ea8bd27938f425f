"""Health check for tasks that use a plain volume, although it has a driver or options elsewhere. No I/O."""

from collections.abc import Iterator, Sequence

from manager.data.external_volumes import get_volume_kind
from manager.data.mounts import Storage, describe_service_data
from manager.diagnostics.problem import Problem, Remediation, format_name_list
from manager.store.snapshot import Snapshot
from shoal_common.api.objects import Service
from shoal_common.api.reports import VolumeKind
from shoal_common.api.states import Kind, TaskState


def check_external_volumes(snapshot: Snapshot, services: Sequence[Service]) -> Iterator[Problem]:
    """Only shared storage counts, because one node may well keep its own copy on another disk."""
    shared = {
        name: node
        for node in sorted(snapshot.nodes.values(), key=lambda node: node.called, reverse=True)
        for name, kind in (node.description.named_volumes or {}).items()
        if kind is VolumeKind.SHARED
    }
    for service in services if shared else ():
        mounts = describe_service_data(snapshot, service)
        for name in dict.fromkeys(
            data.name for data in mounts if data.storage is Storage.VOLUME and data.name in shared
        ):
            plain = sorted(
                {
                    snapshot.nodes[task.node_id].called
                    for task in snapshot.tasks_of(service.id).values()
                    if task.is_desired
                    and task.state is TaskState.RUNNING
                    and get_volume_kind(snapshot, name, task.node_id) is VolumeKind.PLAIN
                }
            )
            if not plain:
                continue
            nodes, source = format_name_list(plain), shared[name].called
            yield Problem(
                type_key=f"plain-volume {name}",
                kind=Kind.SERVICE,
                ids=(service.id,),
                title=f"{service.spec.name} uses a plain local volume {name} on {nodes}",
                reason=f"on {source}, that volume has a driver or options, and so has other files",
                remediation=Remediation(
                    code="recreate_volume",
                    text=f"Save any files that you need from {nodes}. Then remove the volume there, and "
                    f"create it as on {source}. If the volumes are unrelated, rename one",
                    details={"volume": name, "nodes": plain},
                ),
                details={"service": service.spec.name, "volume": name, "nodes": plain},
            )
