"""The backup policy in effect for each volume. Pure.

Services set the policy through their options. The volume's record supplies whatever they no longer set, so a
deployment, a rollback or the removal of a service never ends a schedule or shortens the retention.
`manager.controlapi.storage.backup_policies` writes that record.
"""

from manager.data.claims import get_stateful_owner, list_claims
from manager.data.copy_records import find_copy_policy
from manager.data.volumes import find_dump_tasks, find_mounting_services
from manager.data.written_copies import writes_to
from manager.store.service_keys import ServiceKey, has_backup_options
from manager.store.snapshot import Snapshot
from shoal_common.api.objects import Service
from shoal_common.api.states import Kind
from shoal_common.api.storage.volume_backups import merge_retention
from shoal_common.api.storage.volumes import BackupPolicy

_NO_POLICY = BackupPolicy()


def get_backup_policy(snapshot: Snapshot, name: str) -> BackupPolicy:
    """Return the policy of a volume, which all of its copies share. `name` can be the ID of one."""
    name = snapshot.copies[name].source if name in snapshot.copies else name
    return with_service_settings(snapshot, name, get_stored_policy(snapshot, name))


def get_stored_policy(snapshot: Snapshot, name: str) -> BackupPolicy:
    """Return the policy in the volume's record. A new replica's volume has the policy of replica 1."""
    volume = snapshot.volumes.get(name)
    if volume is None:
        return find_copy_policy(snapshot, name) or _NO_POLICY
    if volume.backup_policy is None and (owner := get_stateful_owner(snapshot, name)) and owner.slot > 1:
        volume = snapshot.volumes.get(name.removesuffix(f".{owner.slot}"), volume)
    return volume.backup_policy or find_copy_policy(snapshot, name) or _NO_POLICY


def with_service_settings(snapshot: Snapshot, name: str, policy: BackupPolicy) -> BackupPolicy:
    """Return the policy with the settings of the volume's services. They can only extend its retention."""
    for service in reversed(find_policy_services(snapshot, name)):
        options, key = service.extensions, service.spec.name
        policy = BackupPolicy(
            schedule=options.backup_schedule or policy.schedule,
            keep=merge_retention((options.backup_keep, policy.keep)),
            backup_cmd={**policy.backup_cmd, **({key: options.backup_cmd} if options.backup_cmd else {})},
            restore_cmd={**policy.restore_cmd, **({key: options.restore_cmd} if options.restore_cmd else {})},
        )
    return policy


def find_policy_services(snapshot: Snapshot, name: str) -> list[Service]:
    """Return the services that mount the volume and have backup options, in order of precedence."""
    if not snapshot.find_services(ServiceKey.BACKUP_OPTIONS):
        return []
    services = {service.id: service for service in find_mounting_services(snapshot, name)}
    for service_name in {claim.service_name for claim in list_claims(snapshot, name)}:
        claimant = snapshot.get_by_name(Kind.SERVICE, service_name)
        if isinstance(claimant, Service) and writes_to(snapshot, claimant, name):
            services[claimant.id] = claimant
    return [service for _, service in sorted(services.items()) if has_backup_options(service)]


def get_backup_command(snapshot: Snapshot, service: Service, name: str) -> tuple[str, ...]:
    stored = get_stored_policy(snapshot, name).backup_cmd
    return service.extensions.backup_cmd or stored.get(service.spec.name, ())


def is_dumped(snapshot: Snapshot, name: str) -> bool:
    """Return True if a command backs the volume up. Only a primary copy can load its output again."""
    return any(get_backup_command(snapshot, service, name) for _, service in find_dump_tasks(snapshot, name))


def get_restore_command(snapshot: Snapshot, service: Service, name: str) -> tuple[str, ...]:
    stored = get_stored_policy(snapshot, name).restore_cmd
    return service.extensions.restore_cmd or stored.get(service.spec.name, ())
