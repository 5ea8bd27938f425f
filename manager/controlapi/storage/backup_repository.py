"""Backup repository settings and credentials, sent to nodes with each request. Pure."""

from manager.data.copy_records import list_backup_units
from manager.secrets.secret_consumers import SecretParser, get_usable_secret_data, parse_ssh_key
from manager.store.snapshot import Snapshot
from shoal_common.api import commands
from shoal_common.api.errors import FailedPrecondition
from shoal_common.api.objects import Secret
from shoal_common.api.specs import STACK_LABEL
from shoal_common.api.states import Kind
from shoal_common.api.storage.backup_settings import (
    BackupSettings,
    build_repository_url,
    parse_backup_settings,
    parse_restic_environment,
)
from shoal_common.api.storage.volume_backups import BackupStore
from shoal_common.text.suggestion import Suggestion

BACKUP_SETUP_COMMAND = Suggestion("cluster backup enable REPOSITORY --credentials FILE --recovery-file FILE")


def get_backup_settings(snapshot: Snapshot) -> BackupSettings | None:
    """Return the backup settings, or None if unset or invalid (builds before 1.0 validated less)."""
    try:
        return parse_backup_settings(snapshot.settings)
    except ValueError:
        return None


def require_backup_repository(snapshot: Snapshot) -> BackupStore:
    """Return the backup repository. Raises FailedPrecondition if it is unset or a secret is missing."""
    settings = get_backup_settings(snapshot)
    if settings is None:
        raise FailedPrecondition(
            f"no backup repository is configured. Configure one with `{BACKUP_SETUP_COMMAND}`",
            code="backups_not_configured",
        )
    try:
        environment = parse_restic_environment(
            _require_secret_data(snapshot, settings.keys, parse_restic_environment)
        )
        ssh_key = ""
        if settings.ssh_key:
            ssh_key = _require_secret_data(snapshot, settings.ssh_key, parse_ssh_key).decode()
    except ValueError as error:
        raise FailedPrecondition(
            f"invalid backup credentials in secret {settings.keys}: {error}",
            code="invalid_secret_data",
            secret=settings.keys,
        ) from None
    return BackupStore(
        url=build_repository_url(settings.repository, environment),
        environment=environment,
        ssh_key=ssh_key,
        known_hosts=settings.known_hosts,
        # Once backups exist, a missing repository is an error and must not be recreated.
        create=is_backup_repository_unused(snapshot),
    )


def check_cluster_active(snapshot: Snapshot) -> None:
    """Raise FailedPrecondition if the cluster may only read from the repository."""
    if snapshot.is_inactive:
        raise FailedPrecondition(
            "a restored cluster does not write to the backup repository until it is active. Once the "
            f"original cluster is shut down, run `{Suggestion('cluster activate')}`",
            code="cluster_inactive",
        )


def is_backup_repository_unused(snapshot: Snapshot) -> bool:
    """Return True if the repository has no backups from this cluster, and so may not exist yet."""
    settings = get_backup_settings(snapshot)
    # Use the volume records, because admission does no I/O.
    backups = [volume.backup for volume in list_backup_units(snapshot) if volume.backup is not None]
    if snapshot.cluster and snapshot.cluster.backups and snapshot.cluster.backups.state:
        backups.append(snapshot.cluster.backups.state)
    return settings is not None and not any(backup.repository == settings.repository for backup in backups)


def find_written_backup_secret(snapshot: Snapshot, command: commands.Command) -> str:
    """Return the name of a secret of the repository that the command may give a new value, or ""."""
    if (settings := get_backup_settings(snapshot)) is None:
        return ""
    names = filter(None, (settings.keys, settings.ssh_key))
    return next((name for name in names if _may_write_secret(snapshot, command, name)), "")


def _may_write_secret(snapshot: Snapshot, command: commands.Command, name: str) -> bool:
    secret = snapshot.get_by_name(Kind.SECRET, name)
    match command:
        case commands.AttributedCommand() | commands.AsUser():
            return _may_write_secret(snapshot, command.command, name)
        case commands.DeployStack():
            return any(_may_write_secret(snapshot, part, name) for part in command.parts)
        case commands.CreateSecret():
            return command.spec.name == name
        case commands.UpdateSecret():
            return secret is not None and command.id == secret.id
        case commands.ApplyVariables():
            return isinstance(secret, Secret) and secret.spec.labels.get(STACK_LABEL) == command.name
        case _:
            return False


def _require_secret_data(snapshot: Snapshot, name: str, parse: SecretParser) -> bytes:
    data = get_usable_secret_data(snapshot, name, parse)
    if data is None:
        raise FailedPrecondition(
            f"backup credentials secret {name} does not exist. Recreate it, or set the credentials with "
            f"`{BACKUP_SETUP_COMMAND}`",
            code="backup_secret_missing",
            secret=name,
        )
    return data
