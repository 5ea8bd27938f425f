"""Keeps an only replica from starting on an empty host directory after it has filled another. Pure.

Most host paths tie a task to no node: they hold configuration that every node has, or are on a share. So the
replica isn't pinned. Its node reports whether the directory has files, and the claim keeps that. On another
node, the task waits while the directory is empty or missing. The leader then notes that node in the claim and
ends the task, so the replica tries each node once, and is pending when none has the files.
"""

from collections.abc import Iterator
from pathlib import PurePosixPath
from typing import NamedTuple

from msgspec.structs import replace

from manager.data.claims import can_store_claims
from manager.data.copies import find_claim
from manager.data.mounts import (
    OPT_OUT,
    DataMount,
    Reason,
    Storage,
    describe_task_data,
    has_replicas,
    is_expendable,
)
from manager.store.snapshot import Snapshot
from shoal_common.api.assignment import WatchedDirectory
from shoal_common.api.ids import Id
from shoal_common.api.objects import Task
from shoal_common.api.storage.claims import Claim
from shoal_common.api.storage.databases import has_one_replica


class FilledDirectory(NamedTuple):
    data: DataMount
    claim: Claim

    def list_lacking_nodes(self, task: Task) -> tuple[Id, ...]:
        """A new version of the service tries every node again, because a user may have copied the files."""
        return self.claim.lacking if self.claim.lacking_version == task.template_version else ()

    def format_reason(self, snapshot: Snapshot) -> str:
        node = snapshot.hostname_of(self.claim.node_id) or "a removed node"
        return (
            f"host path {self.data.name} has files on {node}, and is empty or missing on the other nodes "
            f"that could run the task. To start without the files, label the service {OPT_OUT}"
        )


def _iter_directories(snapshot: Snapshot, task: Task) -> Iterator[DataMount]:
    service = snapshot.services.get(task.service_id)
    if service is None or not snapshot.template_of(task).spec.container.mounts:
        return
    if has_replicas(service) and has_one_replica(service.spec) and can_store_claims(snapshot):
        for data in describe_task_data(snapshot, task):
            is_unpinned = data.reason is Reason.HOST_PATH or (
                data.is_database and data.stays and not data.volume
            )
            if (
                data.storage is Storage.HOST_PATH
                and data.is_claimed
                and is_unpinned
                and "{{" not in data.name
            ):
                yield data


def _only_warns(snapshot: Snapshot, task: Task, data: DataMount) -> bool:
    parts = {*PurePosixPath(data.name).parts, *PurePosixPath(data.mount.target).parts}
    is_log = not parts.isdisjoint(("log", "logs")) and not data.is_database
    return is_log or is_expendable(data.mount, snapshot.template_of(task).spec.container)


def list_watched_directories(snapshot: Snapshot, task: Task) -> dict[str, WatchedDirectory]:
    """Return what the task's node must check and report, by the source of each mount."""
    watched = {}
    for data in _iter_directories(snapshot, task):
        claim = find_claim(snapshot, task.service_id, task.slot, data)
        is_elsewhere = claim is not None and claim.has_files and claim.node_id not in ("", task.node_id)
        watched[data.source] = WatchedDirectory(
            filled_on=snapshot.get_node_name(claim.node_id) if claim and is_elsewhere else "",
            only_warns=_only_warns(snapshot, task, data),
        )
    return watched


def list_filled_directories(snapshot: Snapshot, task: Task) -> list[FilledDirectory]:
    """Return the directories without whose files the task must not start."""
    return [
        FilledDirectory(data, claim)
        for data in _iter_directories(snapshot, task)
        if (claim := find_claim(snapshot, task.service_id, task.slot, data)) is not None
        if claim.has_files and claim.node_id and not _only_warns(snapshot, task, data)
    ]


def find_stranded_directory(snapshot: Snapshot, task: Task) -> FilledDirectory | None:
    """Return a directory that other nodes have turned out to lack."""
    return next(
        (one for one in list_filled_directories(snapshot, task) if one.list_lacking_nodes(task)), None
    )


def note_lacking_node(snapshot: Snapshot, task: Task) -> Claim | None:
    """Return the claim with the task's node in it, if that node has reported an empty directory."""
    wait = task.status.mount_wait
    if wait is None or not wait.filled_on or not task.is_desired:
        return None
    for directory in list_filled_directories(snapshot, task):
        if directory.data.source == wait.source and directory.claim.node_id != task.node_id:
            lacking = tuple(sorted({*directory.list_lacking_nodes(task), task.node_id}))
            return replace(directory.claim, lacking=lacking, lacking_version=task.template_version)
    return None
