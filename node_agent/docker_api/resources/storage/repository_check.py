"""Tries the backup repository before its settings or their secrets change.

Bad credentials thus never replace those that work. Admission does no I/O, so the manager that receives the
request makes this check.
"""

from collections.abc import Awaitable, Callable

from manager.controlapi.control import dry_run_command
from manager.controlapi.storage.cluster_backups import build_backup_store, get_repository_access
from manager.store.snapshot import Snapshot
from shoal_common.api.commands import Command
from shoal_common.api.storage.volume_backups import BackupStore


async def check_repository_change(
    before: Snapshot, command: Command, check_access: Callable[[BackupStore], Awaitable[bool]]
) -> None:
    """Raise ShoalError if the command is invalid, or if no node could use the repository after it."""
    after, _ = dry_run_command(before, command)
    access = get_repository_access(after)
    if access is not None and access != get_repository_access(before):
        await check_access(build_backup_store(access))
