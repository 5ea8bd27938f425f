"""`shoal swarm adopt undo` and `finish`: restore the old swarm, or delete it permanently."""

import time
from collections.abc import Mapping

import click
from msgspec.structs import replace

from node_agent.config import Config
from node_agent.host_tools.adoption.hosts import Host, StepRunner
from node_agent.host_tools.adoption.journal import (
    PHASE_ERRORS,
    MigrationJournal,
    MigrationPhase,
    MigrationState,
)
from node_agent.host_tools.adoption.options import get_config_file
from node_agent.host_tools.adoption.plan_entries import format_activate_command
from node_agent.host_tools.adoption.run_command import print_progress
from shoal_common.api.errors import FailedPrecondition, ShoalError, Unavailable

NO_MIGRATION_ERROR = (
    "no migration was started on this host. Run the command on the host where you ran `shoal swarm adopt run`"
)


def _load_migration(context: click.Context) -> tuple[MigrationJournal, MigrationState, StepRunner]:
    """Return the journal, its migration state and the hosts.

    Raises FailedPrecondition if no migration was started on this host.
    """
    config: Config = context.obj
    journal = MigrationJournal(config)
    migration = journal.read()
    if migration is None:
        raise FailedPrecondition(NO_MIGRATION_ERROR)
    return (
        journal,
        migration,
        StepRunner(
            migration.hosts, remote_shell=migration.remote_shell, config_file=get_config_file(context)
        ),
    )


def _raise_on_failure(results: Mapping[Host, object], retry_command: str) -> None:
    """Raise Unavailable if any host failed, suggesting `retry_command` to resume."""
    errors = [str(result) for result in results.values() if isinstance(result, ShoalError)]
    if errors:
        raise Unavailable(f"{'; '.join(errors)}. Fix the problem, then run `{retry_command}` again to resume")


@click.command("undo")
@click.option("-y", "--yes", is_flag=True, help="Skip the confirmation prompt")
@click.pass_context
def undo(context: click.Context, yes: bool) -> None:
    """Roll back the migration and restore the old swarm.

    All tasks are recreated. Changes made since the migration are lost, but volumes are preserved.

    Rollback is not possible after `adopt finish`.
    """
    journal, migration, hosts = _load_migration(context)
    if not yes:
        click.confirm(
            "All tasks will be stopped and recreated by the old swarm. Changes made since the migration "
            "will be lost. Continue?",
            abort=True,
        )
    start_time = time.monotonic()
    # Record the phase first, so that `run` cannot resume a partly rolled back migration.
    journal.write(replace(migration, phase=MigrationPhase.RETURNING))
    _raise_on_failure(
        hosts.map_hosts(lambda host: _roll_back_host(hosts, host, migration)), "shoal swarm adopt undo"
    )
    journal.remove()
    print_progress(f"Restored the old swarm in {time.monotonic() - start_time:.1f} s.")


def _roll_back_host(hosts: StepRunner, host: Host, migration: MigrationState) -> None:
    """Return a host to the old swarm and print any remaining manual steps."""
    # A running daemon would restart the tasks that the engine is stopping.
    hosts.run(host, "daemon-stop")
    availability = migration.inactive_nodes.get(host.node_id, "")
    result = hosts.run(host, "engine-back", {"Closed": bool(availability)})
    for line in hosts.run(host, "unplace"):
        print_progress(f"{host.name}: {line}")
    for container, volumes in (result.get("Volumes") or {}).items():
        print_progress(
            f"{host.name}: anonymous volumes of {container} were preserved but are not attached to its "
            f"replacement container: {', '.join(volumes)}"
        )
    if result.get("Locked"):
        print_progress(
            f"{host.name}: the old swarm is locked. Run `docker swarm unlock` on that host. The command "
            "blocks until a majority of managers are unlocked"
        )
    if availability:
        print_progress(
            f"{host.name}: availability is {availability}, so the old swarm will not schedule tasks on this "
            f"node. Activate it with {format_activate_command(host.node_id)}"
        )
    not_started = result.get("NotStarted")
    if not_started:
        print_progress(
            f"{host.name}: some standalone containers could not be restarted yet. On that host, run `docker "
            f"start {' '.join(not_started)}`"
        )
    print_progress(f"{host.name} rejoined the old swarm")


@click.command("finish")
@click.option("-y", "--yes", is_flag=True, help="Skip the confirmation prompt")
@click.pass_context
def finish(context: click.Context, yes: bool) -> None:
    """Permanently delete the old swarm's state from all hosts."""
    journal, migration, hosts = _load_migration(context)
    if migration.phase is not MigrationPhase.MOVED:
        raise FailedPrecondition(PHASE_ERRORS[migration.phase])
    if not yes:
        click.confirm(
            "This will permanently delete the old swarm, so the migration can no longer be undone. Continue?",
            abort=True,
        )
    _raise_on_failure(
        hosts.map_hosts(lambda host: hosts.run(host, "engine-forget")), "shoal swarm adopt finish"
    )
    journal.remove()
    print_progress("Deleted the old swarm from all hosts.")
