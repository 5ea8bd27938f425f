"""Says in one line for each mount where a service's data is and why, so that users can spot a wrong guess."""

from collections.abc import Sequence
from typing import NamedTuple

from manager.data.copies import find_claim, get_claimed_node, is_local
from manager.data.mounts import Copies, DataMount, Reason, Storage, Writers, describe_service_data
from manager.data.pins import list_slots, uses_primary_copy
from manager.store.snapshot import Snapshot
from shoal_common.api.objects import Service
from shoal_common.api.specs import replica_count
from shoal_common.api.storage.databases import recognize_database
from shoal_common.text.humanize import join_names

MAX_SUMMARIZED_REPLICAS = 4
_WRITERS = {Writers.NONE: "read-only", Writers.ONE: "one writer", Writers.MANY: "several writers allowed"}


class DataSummary(NamedTuple):
    data: DataMount
    text: str

    @property
    def target(self) -> str:
        return self.data.mount.target


def summarize_data(snapshot: Snapshot, service: Service) -> list[DataSummary]:
    """Return lines such as `data: stays on w2, one writer (recognized as PostgreSQL)`."""
    slots = (list_slots(snapshot, service.id) or [1])[: max(1, replica_count(service.spec))]
    by_slot = {
        slot: describe_service_data(snapshot, service, slot) for slot in slots[:MAX_SUMMARIZED_REPLICAS]
    }
    summaries = []
    for data in by_slot[slots[0]]:
        replicas = [
            (slot, other)
            for slot in by_slot
            for other in by_slot[slot]
            if other.mount.target == data.mount.target
        ]
        place = _describe_place(snapshot, service, replicas, has_more=len(slots) > len(by_slot))
        reason = data.reason.text
        if data.reason is Reason.DATABASE:
            reason = f"recognized as {recognize_database(service.spec.task_template.container).product}"
        if data.reason is Reason.READER:
            reason = ""
        text = f"{data.source or data.mount.target}: {place}, {_WRITERS[data.writers]}"
        summaries.append(DataSummary(data, f"{text} ({reason})" if reason else text))
    return summaries


def list_changed_data(before: Snapshot, after: Snapshot, service: Service) -> list[str]:
    """Return the lines for the written data whose treatment is new in `after`."""
    old = before.services.get(service.id)
    known = (
        set() if old is None else {(data.source, data.reason) for data in describe_service_data(before, old)}
    )
    return [
        summary.text
        for summary in summarize_data(after, service)
        if summary.data.is_claimed and (summary.data.source, summary.data.reason) not in known
    ]


def _describe_place(
    snapshot: Snapshot, service: Service, replicas: Sequence[tuple[int, DataMount]], *, has_more: bool
) -> str:
    slot, data = replicas[0]
    if data.copies is Copies.TASK:
        return "ends with its task"
    if data.copies is Copies.SHARED:
        return "follows its task"
    template = snapshot.templates[service.id, service.template_version]
    if not data.stays and not uses_primary_copy(snapshot, template, service.id, slot, data):
        return "each node has its own"
    nodes: dict[str, None] = {}
    for slot, data in replicas:
        claim, volume = find_claim(snapshot, service.id, slot, data), data.volume
        if volume is not None and uses_primary_copy(snapshot, template, service.id, slot, data):
            nodes[snapshot.hostname_of(volume.primary_node) or volume.hostname] = None
        elif claim is not None and data.stays:
            node_id = get_claimed_node(volume, claim)
            if claim.share or (data.storage is Storage.VOLUME and not is_local(snapshot, data, node_id, "")):
                return "is on a share, and follows its task"
            nodes[snapshot.hostname_of(node_id)] = None
    if not (names := [*filter(None, nodes)]):
        return "stays on the node where it is first written"
    is_partial = has_more and replicas[-1][1].copies is Copies.REPLICA
    return f"stays on {join_names([*names, 'other nodes'] if is_partial else names)}"
