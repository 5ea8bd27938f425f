"""Asks the nodes, before a cluster backup, about the data that the store knows too little about.

Tasks don't show every copy of a volume: a service may be scaled to zero, or may have run elsewhere before. A
pinned path can be a single file, which a backup cannot restore. A node that doesn't answer leaves the data
listed as not covered.
"""

import asyncio
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple

from manager.data.external_volumes import is_shared_volume
from manager.data.omissions import Omission
from manager.data.volume_stacks import record_volume_stacks
from manager.store.snapshot import Snapshot
from manager.volumes.backups.nodes import BackupClient
from manager.volumes.cluster_backups.coverage import (
    build_pinned_volume,
    find_unpinned_volumes,
    get_enabled_backups,
    is_application_path,
    is_turned_off,
)
from manager.volumes.cluster_backups.plan import update_backups
from shoal_common.aio.clock import Clock
from shoal_common.api.changes import Change, Put
from shoal_common.api.errors import ShoalError
from shoal_common.api.ids import Id
from shoal_common.api.objects import Volume
from shoal_common.api.storage import volume_operations as ops
from shoal_common.api.storage.sticky_paths import is_host_path

REQUEST_TIMEOUT = 60.0


class Survey(NamedTuple):
    holders: Mapping[str, Collection[Id]]
    """The nodes that have reported each volume."""
    is_complete: bool
    """True if every node has answered."""
    is_file: Mapping[str, bool]
    """By host path, for those whose node has answered."""


def _find_candidates(snapshot: Snapshot) -> dict[str, Collection[Id]]:
    """Return the volumes that a backup might pin, each with the node of its tasks if there is one."""
    return {
        name: nodes
        for name, nodes in find_unpinned_volumes(snapshot).items()
        if len(nodes) <= 1 and not (nodes and is_host_path(name)) and not is_turned_off(snapshot, name)
        if not is_shared_volume(snapshot, name)
    }


async def survey_nodes(snapshot: Snapshot, client: BackupClient, clock: Clock, *, term: int) -> Survey:
    names = [*_find_candidates(snapshot)]
    node_ids = [node.id for node in snapshot.nodes.values() if names and not node.has_left]
    missing, is_file = dict[Id, Collection[str]](), dict[str, bool]()

    async def find_missing(node_id: Id) -> None:
        with suppress(ShoalError):
            missing[node_id] = await client.find_missing(node_id, names, term=term)

    async def inspect(volume: Volume) -> None:
        request = ops.Inspect(name=volume.id, term=term, is_shared=True)
        with suppress(ShoalError):
            is_file[volume.id] = (await client.inspect(volume.primary_node, request)).is_file

    with suppress(TimeoutError):
        async with clock.timeout(REQUEST_TIMEOUT), asyncio.TaskGroup() as group:
            for node_id in node_ids:
                group.create_task(find_missing(node_id))
            for volume in snapshot.volumes.values():
                if is_application_path(volume) and volume.backup is None:
                    group.create_task(inspect(volume))
    holders = {name: [node for node in missing if name not in missing[node]] for name in names}
    return Survey(holders, len(missing) == len(node_ids), is_file)


def record_survey(snapshot: Snapshot, survey: Survey) -> Sequence[Change]:
    """Pin the volumes that are on one node, and record why the rest is omitted."""
    if (backups := get_enabled_backups(snapshot)) is None:
        return ()
    changes: list[Change] = []
    omissions = {
        name: Omission.SINGLE_FILE.value
        for name in snapshot.volumes
        if survey.is_file.get(name, backups.omissions.get(name) == Omission.SINGLE_FILE)
    }
    for name, nodes in _find_candidates(snapshot).items():
        if name not in survey.holders:
            continue
        holders = {*survey.holders[name], *nodes}
        if len(holders) > 1:
            omissions[name] = Omission.SEVERAL_NODES.value
        elif not survey.is_complete:
            if nodes:
                omissions[name] = Omission.UNCONFIRMED.value
        elif not holders:
            omissions[name] = Omission.NOT_CREATED.value
        elif not nodes:  # the run pins the others
            volume = build_pinned_volume(snapshot, name, *holders)
            changes.append(Put(object=record_volume_stacks(snapshot, volume), base=volume.version))
    return [*changes, *update_backups(snapshot, omissions=omissions)]
