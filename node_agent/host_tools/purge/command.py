"""`shoald purge`: leaves the swarm and removes all Shoal resources from this host.

Works with or without a running daemon. Every phase runs even if an earlier one failed, and a final check
lists any leftovers. Non-swarm data is preserved unless the user requests its removal (see `managed_engine`).
"""

import asyncio
import logging
import os
from collections.abc import Sequence
from pathlib import Path

import click

from node_agent.config import Config
from node_agent.host_tools.doctor.facts import HostFacts, MemberFacts, SwarmFacts
from node_agent.host_tools.doctor.findings import OK
from node_agent.host_tools.doctor.gather import gather_facts
from node_agent.host_tools.doctor.leftovers import check_leftovers
from node_agent.host_tools.doctor.swarm_checks import format_client_command
from node_agent.host_tools.engine_journal import find_purge_blocker
from node_agent.host_tools.find_daemon import (
    DaemonNotInspectable,
    DaemonProcess,
    find_running_daemons,
    format_daemon_command,
    matches_daemon,
)
from node_agent.host_tools.purge.directories import delete_directories, find_foreign_files
from node_agent.host_tools.purge.foreign_objects import ForeignObjects
from node_agent.host_tools.purge.managed_engine import EnginePlan, ManagedEngine, plan_engine
from node_agent.host_tools.purge.named_volumes import NamedVolumes
from node_agent.host_tools.purge.removal import clear_host, leave_swarm, restore_docker_socket, stop_daemon
from shoal_common.text.humanize import format_count
from worker.engines.lock import remove_unused_locks
from worker.interfaces import EngineError


@click.command("purge")
@click.option("-y", "--yes", is_flag=True, help="Do not prompt for confirmation.")
@click.option(
    "--engine-data", is_flag=True, help="Also delete non-swarm data on the engine that shoald started."
)
@click.pass_obj
def purge(config: Config, yes: bool, engine_data: bool) -> None:
    """Leave the swarm and remove Shoal from this host.

    Removes tasks, networks, firewall rules and state. If this node is a manager, demote it first.

    A pre-existing engine is preserved. An engine that shoald started is preserved if it has non-swarm
    containers, volumes or images, unless --engine-data is set.
    """
    if os.geteuid() != 0:
        raise click.ClickException(
            "root privileges are required to remove networks, firewall rules and state. Run the command "
            "with sudo"
        )
    managed_engine = ManagedEngine(config)
    # Inspect the engine before removing anything, because its contents determine the plan.
    foreign, facts = _inspect_host(config, managed_engine)
    try:
        plan = plan_engine(foreign, delete=engine_data)
    except EngineError as error:
        raise click.ClickException(str(error)) from error
    volumes, foreign_files = NamedVolumes(config, delete=engine_data), find_foreign_files(config)
    for line in (
        *describe_purge(config, facts, managed_engine, foreign, plan),
        *volumes.describe_purge(),
        *describe_foreign_files(foreign_files),
    ):
        click.echo(line)
    if not yes:
        click.confirm("Continue?", abort=True)
    # Silence component warnings. Leftovers are listed at the end.
    logging.disable(logging.WARNING)
    # Leave first, because only a running daemon can notify the managers.
    leave_swarm(facts, click.echo)
    # Stop the daemon before removing containers, or it would restart them.
    stop_daemon(config, facts, click.echo)
    if managed_engine.exists and plan is EnginePlan.DELETE and foreign is not None:
        # An unresponsive engine is skipped here. Its containers are killed when it is stopped.
        managed_engine.remove_containers(click.echo)
    asyncio.run(clear_host(config, facts, click.echo))
    restore_docker_socket(config, click.echo)
    if managed_engine.exists and plan is not EnginePlan.KEEP:
        managed_engine.shut_down(plan, click.echo)
    delete_directories(
        config, managed_engine.preserved_paths(plan) | volumes.preserved_paths | {*foreign_files}
    )
    remove_unused_locks()
    _verify_purge(config, facts)
    for line in describe_outcome(managed_engine, foreign, plan):
        click.echo(line)


def _inspect_host(config: Config, managed_engine: ManagedEngine) -> tuple[ForeignObjects | None, HostFacts]:
    """Return the foreign objects on the managed engine, and the host facts.

    Raises ClickException if the configuration conflicts with another daemon.
    """
    try:
        daemons = find_running_daemons()
    except DaemonNotInspectable as error:
        raise click.ClickException(str(error)) from error
    if reason := explain_daemon_conflict(config, daemons) or find_purge_blocker(config):
        raise click.ClickException(reason)
    if other_pid := managed_engine.find_foreign_dockerd():
        raise click.ClickException(
            f"cannot purge: {managed_engine.directory} is in use by another dockerd (process {other_pid}). "
            "Stop that process, or move the directory to a separate location"
        )
    foreign = managed_engine.fetch_foreign_objects(click.echo) if managed_engine.exists else ForeignObjects()
    facts = gather_facts(config, daemons)
    if reason := explain_daemon_conflict(config, daemons, facts.engine.holder):
        raise click.ClickException(reason)
    return foreign, facts


def _verify_purge(config: Config, before: HostFacts) -> None:
    """Inspect the host again and raise ClickException if anything was not removed."""
    after = gather_facts(config, find_running_daemons())
    for network, names in after.engine.standalone_containers.items():
        click.echo(
            f"Engine network {network} was not removed because non-swarm containers are attached: "
            f"{', '.join(names)}"
        )
    if remaining := list_leftovers(before, after):
        raise click.ClickException("failed to remove: " + "; ".join(remaining))


# -- messages ------------------------------------------------------------------------------------------------
def explain_daemon_conflict(config: Config, daemons: Sequence[DaemonProcess], holder: str = "") -> str:
    """Return why another daemon prevents a purge with this configuration, or an empty string.

    `holder` is another shoald that has claimed the engine.
    """
    for daemon in daemons:
        if not daemon.shares_filesystem:
            return (
                f"cannot purge: shoald is running in a container (process {daemon.pid}). Run the purge in "
                "that container, or stop the container first"
            )
        if not matches_daemon(config, daemon):
            return (
                f"cannot purge: shoald is running with a different configuration (process {daemon.pid}). "
                f"Run `{format_daemon_command(daemon)} purge` instead"
            )
    if holder:
        return (
            f"cannot purge: the engine is in use by another shoald ({holder}). Purge that daemon using its "
            "flags, or select a different engine with --engine"
        )
    return ""


def describe_purge(
    config: Config,
    facts: HostFacts,
    managed_engine: ManagedEngine,
    foreign: ForeignObjects | None,
    plan: EnginePlan,
) -> Sequence[str]:
    """Return the lines that describe the purge before confirmation."""
    tasks = len(facts.engine.task_containers)
    engine_suffix = ""
    if plan is EnginePlan.DELETE and config.engine_root:
        engine_suffix = f" and {managed_engine.directory}"
    lines = [
        (
            f"This will stop {format_count(tasks, 'task')} on this host and delete {config.data} and "
            f"{config.runtime}{engine_suffix}."
        )
    ]
    if facts.member is not None and facts.member.is_manager:
        lines.append(_format_manager_warning(facts.member, facts.swarm))
    if foreign == ForeignObjects():
        return lines
    if foreign is not None:
        description = f"also has non-swarm data: {foreign}"
    else:
        description = "may have non-swarm data"
    lines.append(f"The engine that shoald started {description}.")
    if plan is EnginePlan.DELETE:
        return [*lines, "This data will be DELETED because --engine-data is set."]
    return [
        *lines,
        f"This data will be preserved in {managed_engine.directory}. Use --engine-data to delete it.",
    ]


def list_leftovers(before: HostFacts, after: HostFacts) -> Sequence[str]:
    """List the resources that were not removed, or whose removal cannot be verified.

    A deleted engine has no leftovers, so a second purge does not report it.
    """
    remaining = []
    if after.daemon.pid:
        remaining.append(f"shoald (restarted as process {after.daemon.pid}; disable its supervisor)")
    if after.engine.problem and before.member is not None:
        remaining.append(
            f"swarm resources on the engine at {after.engine.address} (the engine is not responding; start "
            "it and rerun the purge)"
        )
    remaining += [finding.text for finding in check_leftovers(after) if finding.level != OK]
    return remaining


def describe_foreign_files(paths: Sequence[Path]) -> Sequence[str]:
    """Return a notice about non-Shoal files in the state directory, if there are any."""
    if not paths:
        return []
    return [
        f"Unrelated files in {paths[0].parent} will be preserved: {', '.join(path.name for path in paths)}."
    ]


def _format_manager_warning(member: MemberFacts, swarm: SwarmFacts | None) -> str:
    """Return a warning about the consequences of removing this manager."""
    managers = (() if swarm is None else swarm.managers) or member.managers
    other_managers = {*managers} - {member.address}
    if other_managers:
        return f"This node is one of {len(other_managers) + 1} managers. Demote it first to preserve quorum."
    text = "This node is the only manager, so all services, secrets and configs will be lost"
    if swarm is None or swarm.state != "active":
        return f"{text}."
    return f"{text}. Back them up with `{format_client_command(swarm)} cluster snapshot save FILE`."


def describe_outcome(
    managed_engine: ManagedEngine, foreign: ForeignObjects | None, plan: EnginePlan
) -> Sequence[str]:
    """Return the final message, with instructions for using a preserved engine."""
    if plan is EnginePlan.DELETE:
        return ["Removed Shoal from this host."]
    start_command = managed_engine.format_start_command()
    if plan is EnginePlan.KEEP:
        instructions = (
            "The engine and its containers are still running. List them with `docker -H "
            f"{managed_engine.address} ps`. After a reboot, start the engine with `{start_command}`."
        )
    else:
        instructions = f"The engine was stopped. Start it with `{start_command}`."
    return [
        f"Removed Shoal from this host, except for the engine in {managed_engine.directory} ({foreign}).",
        instructions,
    ]
