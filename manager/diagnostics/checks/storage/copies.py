"""Notes on replicas that have more than one copy of their data. No I/O."""

from collections.abc import Iterable, Iterator

from manager.data.claims import is_automatic
from manager.data.copies import get_claimed_node, is_local
from manager.data.mounts import OPT_OUT, Reason, Storage, describe_service_data
from manager.data.pins import find_earlier_copies
from manager.data.volumes import has_stale_copy
from manager.diagnostics.admission import can_set_primary
from manager.diagnostics.problem import Problem, Remediation, format_name_list
from manager.store.snapshot import Snapshot
from shoal_common.api.objects import Node, Service, Volume
from shoal_common.api.specs import replica_count
from shoal_common.api.states import Kind, TaskState
from shoal_common.api.storage.claims import PRIMARY_COPY, Claim
from shoal_common.api.storage.sticky_paths import describe_volume
from shoal_common.text.suggestion import Suggestion

_REPLICATED = (Reason.DATABASE, Reason.FIRST_REPLICA, Reason.REPLICAS)


def check_earlier_copies(snapshot: Snapshot) -> Iterator[Problem]:
    """Yield a note for each copy that a replica has left, unless that is reported as a stale copy."""
    for _, volume in sorted(snapshot.volumes.items()):
        for node_id, claim in sorted(find_earlier_copies(snapshot, volume).items()):
            node = snapshot.nodes[node_id]
            if has_stale_copy(snapshot, volume, node):
                continue
            current = snapshot.get_node_name(get_claimed_node(volume, claim))
            yield Problem(
                type_key=f"earlier-copy {node.id}",
                kind=Kind.VOLUME,
                ids=(volume.id,),
                title=f"{claim.service_name} left a copy of {describe_volume(volume.id)} on {node.called}",
                reason=f"it has run on {current} since, and stays with the data that it wrote there",
                remediation=_suggest_return(snapshot, volume, claim, node),
                is_note=True,
                details={"node": node.called},
            )


def _suggest_return(snapshot: Snapshot, volume: Volume, claim: Claim, node: Node) -> Remediation | None:
    name, text = claim.service_name, "To return to that copy, run this"
    if claim.node_id == PRIMARY_COPY:
        if not can_set_primary(snapshot, volume.id, node.id):
            return None
        command = Suggestion("volume set-primary", volume.id, node.called)
    elif is_automatic(volume):
        label, constraint = OPT_OUT, f"node.id=={node.id}"
        command = Suggestion("service update --label-add", label, "--constraint-add", constraint, name)
        text += ", and then remove the label and the constraint"
    else:
        return None
    return Remediation(
        code="return_to_copy", text=text, command=command, details={"service": name, "node": node.called}
    )


def describe_return(snapshot: Snapshot, volume: Volume, node: Node) -> str:
    """Say how the replica that has left a stale copy gets it back, or return ""."""
    claim = find_earlier_copies(snapshot, volume).get(node.id)
    if (
        claim is None
        or claim.node_id != PRIMARY_COPY
        or not (fix := _suggest_return(snapshot, volume, claim, node))
    ):
        return ""
    return f"to return {claim.service_name} to the data that it left there, run `{fix.command}`"


def check_separate_copies(snapshot: Snapshot, services: Iterable[Service]) -> Iterator[Problem]:
    """Yield a note for each volume of which a service's replicas write to several copies."""
    for service in services:
        if replica_count(service.spec) < 2:
            continue
        first, second = (describe_service_data(snapshot, service, slot) for slot in (1, 2))
        names = {data.name for data in second}
        shared = [
            data
            for data in first
            if data.storage is Storage.VOLUME and data.reason in _REPLICATED and data.name in names
        ]
        running = snapshot.select_tasks(
            service.id, lambda task: task.is_desired and task.state is TaskState.RUNNING
        )
        node_ids = {task.node_id for task in running} if shared else set()
        for data in shared if len(node_ids) > 1 else ():
            if not is_local(snapshot, data, min(node_ids), ""):
                continue
            nodes = sorted(map(snapshot.get_node_name, node_ids))
            yield Problem(
                type_key=f"separate-copies {data.name}",
                kind=Kind.SERVICE,
                ids=(service.id,),
                title=f"the replicas of {service.spec.name} write to separate copies of volume {data.name}",
                reason=f"{format_name_list(nodes)} each have one, so the replicas don't share files",
                remediation=Remediation(
                    code="share_volume",
                    text="To share the files, use a network volume such as NFS. If the copies are meant to "
                    f"differ, make the service stateful, or label a cache {OPT_OUT}",
                ),
                is_note=True,
                details={"volume": data.name},
            )
