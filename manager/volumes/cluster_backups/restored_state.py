"""The initial state of a cluster that is created from a backup. Pure.

The result is a new cluster, with its own ID, CA and join tokens, that inherits the source's workloads,
secrets, users and settings. It has no record of the old nodes, and they cannot authenticate to it.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from ipaddress import ip_network
from typing import NamedTuple

from msgspec.structs import replace

from manager.ca.bootstrap import BootstrapConfig, build_bootstrap_changes
from manager.controlapi.control import admit
from manager.controlapi.storage.cluster_backups import configure_repository
from manager.data.claims import format_claim_id, list_claims
from manager.data.copy_records import (
    BackupUnit,
    find_backup_unit,
    find_copy_policy,
    is_pending,
    list_copy_records,
)
from manager.data.mounts import has_replicas
from manager.data.omissions import Omission
from manager.data.volume_stacks import get_volume_stacks, record_volume_stacks
from manager.data.volumes import without_replica
from manager.deployments.images import list_node_local_images
from manager.jobs.states import finish_run, get_active_run
from manager.queries.availability.update_order import is_rolling_back
from manager.queries.backups.copies import KnownCopy, find_known_copies, find_predecessor
from manager.queries.backups.service_backups import assign_recorded_backups
from manager.queries.lifecycle.dependencies import count_completions, has_pending_hooks
from manager.queries.lifecycle.drift import has_equivalent_template
from manager.queries.lifecycle.policies import is_paused
from manager.store.apply import apply_change_set
from manager.store.snapshot import Snapshot
from manager.volumes.backups.nodes import RepositoryBackup
from manager.volumes.backups.selection import (
    UNRECORDED_REASON,
    BackupSelection,
    list_volume_history,
    select_backup,
)
from manager.volumes.cluster_backups.coverage import find_uncovered_data, find_unpinned_volumes
from shoal_common.api.changes import Change, ChangeSet, Put, Remove
from shoal_common.api.commands import UpdateService
from shoal_common.api.errors import Internal, ShoalError
from shoal_common.api.ids import Id
from shoal_common.api.ingress.certificates import WEB_ADDRESS_LABEL
from shoal_common.api.ingress.dns_failover import DnsState
from shoal_common.api.network.address_pools import ADDRESS_POOL_LABEL
from shoal_common.api.network.wireguard import WIREGUARD_LABEL
from shoal_common.api.objects import Cluster, Network, Node, Object, Service, Volume
from shoal_common.api.operations.membership import RestoreRequest
from shoal_common.api.services.replicas import RUN_OF
from shoal_common.api.services.schedules import RunState
from shoal_common.api.stacks.deployments import DeploymentState
from shoal_common.api.states import Kind
from shoal_common.api.storage.claims import Claim
from shoal_common.api.storage.cluster_backups import (
    LOST_NODE,
    PENDING_RESTORE_NODE,
    ClusterBackups,
    ClusterRestore,
    RepositoryAccess,
    image_entry_name,
)
from shoal_common.api.storage.volume_copies import VolumeCopy
from shoal_common.api.storage.volumes import RestoreSignal, SkippedBackup, VolumeBackup
from shoal_common.text.images import image_digest

_INTERRUPTED = "the cluster was restored from a backup"
_NOT_IN_STATE = "it is not part of the selected cluster backup"

type _Entries = Mapping[str, Sequence[RepositoryBackup]]


class SavedCluster(NamedTuple):
    request: RestoreRequest
    snapshot: Snapshot
    state: VolumeBackup
    """The repository's entry for the snapshot."""
    available: Sequence[RepositoryBackup]
    """The snapshot's images, and all backups of volumes."""
    damaged_snapshots: Sequence[str] = ()


def build_restored_state(saved: SavedCluster, config: BootstrapConfig, *, now: int) -> Snapshot:
    source, available, access = (
        _revert_halted_updates(saved.snapshot, now),
        saved.available,
        saved.request.recovery.access,
    )
    assert source.cluster is not None
    fresh = [change.object for change in build_bootstrap_changes(config) if isinstance(change, Put)]
    node = next(item for item in fresh if isinstance(item, Node))
    cluster = _inherit_settings(
        next(item for item in fresh if isinstance(item, Cluster)), source.cluster, access
    )
    uncovered = {
        name: reason.value
        for name, reason in find_uncovered_data(source).items()
        if reason is not Omission.NOT_CREATED
    }
    by_name: dict[str, list[RepositoryBackup]] = {}
    for entry in available:
        in_repository = entry._replace(backup=replace(entry.backup, repository=access.repository))
        by_name.setdefault(entry.volume, []).append(in_repository)
    copies = {copy.id: copy for copy in _iter_copies(source, by_name, now)}
    uncovered |= {
        copy_id: Omission.NO_BACKUP.value
        for copy_id, copy in find_known_copies(source).items()
        if copy.omission is None and copy_id not in copies
    }
    saved_names = {copy.name for copy in copies.values()}
    volumes = _add_signals(
        source, [*_iter_volumes(source, by_name, saved_names, access.repository, now)], config.cluster_id
    )
    units: list[BackupUnit] = [*volumes, *copies.values()]
    times = {unit.id: unit.backup.at for unit in units if unit.backup is not None}
    restore = ClusterRestore(
        source_cluster=source.cluster_id,
        backup=saved.state,
        damaged_snapshots=tuple(saved.damaged_snapshots),
        managers=sum(old.member is not None for old in source.nodes.values()),
        expected_nodes=saved.request.nodes or 1,
        volumes=times,
        not_covered={name: reason for name, reason in uncovered.items() if name not in times},
        node_labels=dict(_iter_node_labels(source)),
        old_hosts={name: volume.hostname for name, volume in source.volumes.items() if name in times},
        pending_images=_select_images(source, available),
        skips_damaged=saved.request.skip_damaged,
    )
    predecessors = {**source.cluster.predecessors, source.cluster_id: saved.state.at}
    if source.recovered_at:
        # The recovery may have lost a retention policy, so none of the earlier backups may be removed.
        predecessors = dict.fromkeys(predecessors, 0)
    cluster, secrets = configure_repository(
        source, replace(cluster, restore=restore, predecessors=predecessors), access, config.cluster_id
    )
    one_offs = {service.id for service in source.services.values() if RUN_OF in service.spec.labels}
    updated = (*units, *_iter_workloads(source, config))
    changes: tuple[Change, ...] = (
        *(Remove(kind=Kind.TASK, id=task_id) for task_id in source.tasks),
        *(Remove(kind=Kind.NODE, id=node_id) for node_id in source.nodes),
        *(Put(object=item, base=item.version) for item in updated),
        *(Remove(kind=Kind.SERVICE, id=service_id) for service_id in one_offs),
        *(Remove(kind=Kind.COPY, id=copy_id) for copy_id in source.copies if copy_id not in copies),
        *secrets,
        Put(object=cluster),
        Put(object=node),
    )
    restored, rejection = apply_change_set(
        replace(source, cluster=None, staged=()), source.version + 1, ChangeSet(at=now, changes=changes)
    )
    if rejection is not None:
        raise Internal(f"cannot restore the cluster state: {rejection}")
    return restored


def _inherit_settings(cluster: Cluster, source: Cluster, access: RepositoryAccess) -> Cluster:
    of_old_hosts = (WEB_ADDRESS_LABEL, ADDRESS_POOL_LABEL, WIREGUARD_LABEL)
    labels = {key: value for key, value in source.spec.labels.items() if key not in of_old_hosts}
    ca_config = replace(cluster.spec.ca_config, node_cert_expiry=source.spec.ca_config.node_cert_expiry)
    backups = source.backups
    assert backups is not None
    return replace(
        cluster,
        spec=replace(source.spec, labels={**labels, **cluster.spec.labels}, ca_config=ca_config),
        unlock_key=source.unlock_key,
        acme_account=source.acme_account,
        dns=None if source.dns is None else DnsState(names=source.dns.names),
        teams=source.teams,
        backups=ClusterBackups(
            recipient=backups.recipient,
            access_digest=access.digest,
            schedule=backups.schedule,
            verify_schedule=backups.verify_schedule,
            keep=backups.keep,
            covers_all=backups.covers_all,
            host_paths=backups.host_paths,
        ),
    )


def _iter_node_labels(source: Snapshot) -> Iterator[tuple[str, Mapping[str, str]]]:
    """Shoal's own labels describe the old host, such as its public address."""
    for node in source.nodes.values():
        labels = {key: value for key, value in node.spec.labels.items() if not key.startswith("io.shoal.")}
        if labels and not node.has_left:
            yield node.description.hostname, labels


# -- data ----------------------------------------------------------------------------------------------------
def _iter_volumes(
    source: Snapshot, by_name: _Entries, saved_names: Collection[str], repository: str, now: int
) -> Iterator[Volume]:
    """Yield the volume records. A volume that may have had data, but has no backup, pins its tasks."""
    assert source.cluster is not None
    omissions = {} if source.cluster.backups is None else source.cluster.backups.omissions
    in_use = {
        name
        for name, nodes in find_unpinned_volumes(source).items()
        if name not in saved_names and (nodes or omissions.get(name) != Omission.NOT_CREATED)
    }
    for name in sorted({*source.volumes, *in_use}):
        old = source.volumes.get(name) or Volume(id=name)
        replica = without_replica(old).replica
        volume = Volume(
            id=name,
            version=old.version,
            project_path=old.project_path,
            is_automatic=old.is_automatic,
            is_advisory=old.is_advisory,
            legacy_owner=old.legacy_owner,
            legacy_claim=old.legacy_claim,
            legacy_pinned_for=old.legacy_pinned_for,
            legacy_used_by=old.legacy_used_by,
            stacks=record_volume_stacks(source, old).stacks,
            task_hostnames=old.task_hostnames,
            backup_policy=old.backup_policy or find_copy_policy(source, name),
            suspect_backups=old.suspect_backups,
            replica=replica,
        )
        if old.has_data or name in in_use:
            backup, skipped = _select_backup(source, name, by_name.get(name, ()))
            if backup is None and (copy := find_predecessor(source, name)) is not None:
                backup, skipped = _select_backup(source, copy.id, by_name.get(copy.id, ()))
            volume = replace(
                volume,
                has_data=True,
                primary_node=LOST_NODE if backup is None else PENDING_RESTORE_NODE,
                backup=None if backup is None else replace(backup, repository=repository),
                skipped_backup=None if skipped is None else replace(skipped, skipped_at=now),
            )
        yield volume


def _iter_copies(source: Snapshot, by_name: _Entries, now: int) -> Iterator[VolumeCopy]:
    """Yield the other copies that have a backup, each with the replicas that get it back."""
    known = find_known_copies(source)
    by_id = {entry.backup.id: entry for entries in by_name.values() for entry in entries}
    for copy_id, old in sorted(source.copies.items()):
        if old.backup is None or not (copy_id in known or is_pending(old)):
            continue
        entries = [*by_name.get(copy_id, ())]
        # Its last backup has another name if this is a restored cluster with other hostnames.
        if (last := by_id.get(old.backup.id)) is not None and last.volume != copy_id:
            entries.append(last)
        backup, skipped = _select_backup(source, copy_id, entries)
        if backup is not None:
            yield VolumeCopy(
                id=copy_id,
                version=old.version,
                name=old.name,
                source=old.source,
                primary_node=PENDING_RESTORE_NODE,
                hostname=old.hostname,
                stacks=get_volume_stacks(source, old.name),
                backup_policy=old.backup_policy,
                suspect_backups=old.suspect_backups,
                backup=backup,
                skipped_backup=None if skipped is None else replace(skipped, skipped_at=now),
                holders=old.holders if is_pending(old) else _list_holders(source, known[copy_id]),
            )


def _list_holders(source: Snapshot, copy: KnownCopy) -> tuple[Claim, ...]:
    """A service that last ran before there were claims gets its volume's only copy."""
    name = copy.record.source
    if copy.holders or list_claims(source, name) or len(list_copy_records(source, name)) > 1:
        return tuple(copy.holders)
    services = sorted({service.spec.name for service, _ in copy.writers if has_replicas(service)})
    return tuple(
        Claim(id=format_claim_id(service, 1, name), name=name, service_name=service, slot=1)
        for service in services
    )


def _add_signals(source: Snapshot, volumes: Sequence[Volume], restore_id: Id) -> list[Volume]:
    """Tell the replicas of each stateful service which of them has the best backup."""
    snapshot, signals = source, dict[str, RestoreSignal]()
    for volume in volumes:
        snapshot = replace(snapshot, volumes=snapshot.volumes.set(volume.id, volume))
    for service in snapshot.services.values():
        if service.extensions.stateful:
            backups, source_slot = assign_recorded_backups(snapshot, service)
            signals |= dict.fromkeys(backups, RestoreSignal(id=restore_id, source_slot=source_slot))
    return [replace(volume, restore_signal=signals.get(volume.id)) for volume in volumes]


def _select_backup(source: Snapshot, name: str, entries: Sequence[RepositoryBackup]) -> BackupSelection:
    """Select among the backups that the saved state knows about, and name any newer one."""
    selection = select_backup(source, name, list_volume_history(source, name, entries))
    if (volume := find_backup_unit(source, name)) is not None and volume.backup is not None:
        if selection.skipped is not None and selection.skipped.reason == UNRECORDED_REASON:
            return selection._replace(skipped=replace(selection.skipped, reason=_NOT_IN_STATE))
        return selection
    # The repository's backups may be those of another volume that had the same name.
    newest = next((entry for entry in entries if entry.backup == selection.backup), None)
    if newest is None:
        return selection
    return BackupSelection(
        None, SkippedBackup(backup=newest.backup, cluster_id=newest.cluster_id, reason=_NOT_IN_STATE)
    )


def _select_images(source: Snapshot, available: Sequence[RepositoryBackup]) -> Mapping[str, str]:
    prefixes = {image_entry_name(reference): reference for reference in list_node_local_images(source)}
    # References with the same digest share a backup.
    backups = {
        image_digest(reference) or reference: entry.backup.id
        for entry in available
        if (reference := prefixes.get(entry.volume.rpartition("-")[0] + "-"))
    }
    return {
        reference: backup_id
        for reference in sorted(prefixes.values())
        if (backup_id := backups.get(image_digest(reference) or reference))
    }


# -- workloads -----------------------------------------------------------------------------------------------
def _revert_halted_updates(source: Snapshot, now: int) -> Snapshot:
    """Roll back the services whose old tasks were serving in place of a failed or unpromoted version."""
    reverted = source
    for service in source.services.values():
        if is_rolling_back(service) or not (is_paused(service) or service.canaries is not None):
            continue
        tasks = source.tasks_of(service.id).values()
        if all(has_equivalent_template(source, task, service) for task in tasks if task.is_ready):
            continue
        command = UpdateService(
            request_id=f"{service.id}-{now}",
            id=service.id,
            version=service.version,
            spec=service.spec,
            rollback=True,
        )
        with suppress(ShoalError):  # the restore reports the service if its current spec does not work
            entry = ChangeSet(at=now, changes=admit(reverted, command).changes)
            reverted, _ = apply_change_set(reverted, reverted.version + 1, entry)
    return reverted


def _iter_workloads(source: Snapshot, config: BootstrapConfig) -> Iterator[Object]:
    """Yield the objects that refer to the old hosts, or to operations that were in progress there."""
    renumbered = {network.id for network in source.networks.values() if _needs_new_subnet(network, config)}
    for network in source.networks.values():
        if network.id in renumbered:
            yield Network(
                id=network.id,
                version=network.version,
                spec=network.spec,
                pending_delete=network.pending_delete,
            )
        elif network.attachments:
            yield replace(network, attachments=())
    for service in source.services.values():
        updated = _release_addresses(_settle_jobs(source, service), renumbered)
        updated = replace(updated, update_status=None, canaries=None, rebalance=None)
        if updated != service:
            yield updated
    for deployment in source.deployments.values():
        # Its deadline has passed, which would roll the stack back.
        if deployment.state is DeploymentState.RUNNING:
            yield replace(
                deployment, state=DeploymentState.SUPERSEDED, message=_INTERRUPTED, pending_restarts=()
            )
        elif deployment.probation:
            yield replace(deployment, probation=())
    for stack in source.stacks.values():
        if stack.gitops is not None and stack.gitops.sync_request_id:
            yield replace(stack, gitops=replace(stack.gitops, sync_request_id="", force_sync=False))


def _needs_new_subnet(network: Network, config: BootstrapConfig) -> bool:
    if not network.subnet:
        return False
    overlaps = ip_network(network.subnet).overlaps
    is_in_pool = any(overlaps(ip_network(pool)) for pool in config.default_addr_pool)
    return not is_in_pool or any(overlaps(ip_network(subnet, strict=False)) for subnet in config.subnets)


def _release_addresses(service: Service, network_ids: set[Id]) -> Service:
    endpoint = service.endpoint
    if endpoint is None:
        return service
    endpoint = replace(
        endpoint,
        virtual_ips=tuple(vip for vip in endpoint.virtual_ips if vip.network_id not in network_ids),
        replica_addresses={
            key: slots for key, slots in endpoint.replica_addresses.items() if key not in network_ids
        },
    )
    return replace(service, endpoint=endpoint)


def _settle_jobs(source: Snapshot, service: Service) -> Service:
    """Keep a job from running again just because its tasks are gone, unless a service still waits for it."""
    if service.runs is not None:
        service = replace(service, runs=replace(service.runs, queued=None))
        run = get_active_run(service)
        if run is None:
            return service
        return finish_run(
            service, replace(run, state=RunState.FAILED, ended=run.started, reason=_INTERRUPTED)
        )
    if service.job_status is None or service.spec.mode.replicated_job is None:
        return service
    skipped = replace(
        service, job_status=replace(service.job_status, skipped_iteration=service.job_iteration)
    )
    if service.hook_run is not None and (main := source.services.get(service.hook_run.service_id)):
        if has_pending_hooks(source, main):
            return service
        return replace(
            skipped, hook_run=replace(service.hook_run, completed_versions=(main.template_version,))
        )
    completed, required = count_completions(source, service)
    return service if completed < required and source.dependents_of(service.spec.name) else skipped
