"""`shoal swarm adopt run`: migrates a Docker swarm to Shoal.

Until the first engine leaves, the old swarm is unchanged, and a rerun starts over from its current state.
After that, a rerun resumes from the journal.
"""

import sys
import time

import click
from click.core import ParameterSource

from node_agent.config import Config
from node_agent.host_tools.adoption.hosts import StepRunner, hosts_from_nodes
from node_agent.host_tools.adoption.journal import (
    PHASE_ERRORS,
    MigrationJournal,
    MigrationPhase,
    MigrationState,
)
from node_agent.host_tools.adoption.lan_networks import iter_lan_tasks, with_task_addresses
from node_agent.host_tools.adoption.migration import cut_over_hosts, has_any_engine_left, prepare_hosts
from node_agent.host_tools.adoption.options import FROM_OPTION, REMOTE_SHELL_OPTION, get_config_file
from node_agent.host_tools.adoption.plan_command import inspect_and_plan
from node_agent.host_tools.adoption.plan_report import summarize_blockers
from node_agent.host_tools.adoption.swarm_export import export_swarm
from node_agent.host_tools.adoption.swarm_reader import read_swarm
from node_agent.host_tools.http_client import REQUEST_ERRORS, call_api
from shoal.client.encryption_offer import ENCRYPTION_QUESTION, describe_unencrypted_traffic
from shoal_common.api.errors import FailedPrecondition
from shoal_common.api.network.wireguard import WIREGUARD_LABEL
from shoal_common.text.escape import escape_control_chars

DRAIN_TIMEOUT = 5.0
"""Seconds to wait for open connections to published ports to close before freezing tasks."""


def print_progress(text: str) -> None:
    """Print a progress message to stderr."""
    click.echo(text, err=True)


@click.command("run")
@FROM_OPTION
@REMOTE_SHELL_OPTION
@click.option(
    "--at-once",
    is_flag=True,
    help=f"Skip draining open connections to published ports (up to {DRAIN_TIMEOUT:g} s)",
)
@click.pass_context
def run(context: click.Context, address: str, remote_shell: str, at_once: bool) -> None:
    """Migrate the swarm to Shoal.

    Tasks are frozen for a few seconds but not restarted. New connections are delayed until the tasks resume.

    If the migration is interrupted, run the command again to resume it.
    """
    config: Config = context.obj
    start_time = time.monotonic()
    journal, daemon_config = MigrationJournal(config), get_config_file(context)
    migration = journal.read()
    if migration is not None and migration.phase is not MigrationPhase.PLACED:
        raise FailedPrecondition(PHASE_ERRORS[migration.phase])
    if migration is None:
        migration = _prepare_migration(journal, address, remote_shell, daemon_config)
    else:
        # When resuming, default to the remote shell recorded in the journal.
        if context.get_parameter_source("remote_shell") is ParameterSource.DEFAULT:
            remote_shell = migration.remote_shell
        if not has_any_engine_left(
            StepRunner(migration.hosts, remote_shell=remote_shell, config_file=daemon_config)
        ):
            migration = _prepare_migration(journal, migration.engine, remote_shell, daemon_config)
    hosts = StepRunner(migration.hosts, remote_shell=remote_shell, config_file=daemon_config)
    cut_over_hosts(
        migration,
        hosts,
        journal,
        socket=config.hosts[0],
        drain_timeout=0 if at_once else DRAIN_TIMEOUT,
        report=print_progress,
    )
    print_progress(f"Migrated the swarm to Shoal in {time.monotonic() - start_time:.1f} s.")
    try:
        _offer_encryption(config.hosts[0])
    except REQUEST_ERRORS as error:  # the migration has succeeded
        print_progress(f"Warning: cannot check or change the encryption: {error}. Run `shoal status`")


def _offer_encryption(socket: str) -> None:
    """Offer WireGuard if the new managers report unencrypted traffic."""
    warnings = describe_unencrypted_traffic(call_api(socket, "/shoal/status"))
    for warning in warnings:
        print_progress(f"Warning: {escape_control_chars(warning)}")
    if warnings and sys.stdin.isatty() and click.confirm(ENCRYPTION_QUESTION, err=True):
        swarm = call_api(socket, "/swarm")
        labels = {**(swarm["Spec"].get("Labels") or {}), WIREGUARD_LABEL: "true"}
        target = f"/swarm/update?version={swarm['Version']['Index']}"
        call_api(socket, target, method="POST", json_body={**swarm["Spec"], "Labels": labels})
        print_progress("The nodes are moving to WireGuard. To follow that, run `shoal status`.")


def _prepare_migration(
    journal: MigrationJournal, address: str, remote_shell: str, daemon_config: str
) -> MigrationState:
    """Read the old swarm and prepare the hosts.

    Always rereads the swarm, which may have changed since an earlier attempt.
    """
    swarm = read_swarm(address, now=time.time_ns())
    local_node_id = swarm.info["Swarm"]["NodeID"]
    hosts = StepRunner(
        hosts_from_nodes(swarm.nodes, local_id=local_node_id),
        remote_shell=remote_shell,
        config_file=daemon_config,
    )
    plan = inspect_and_plan(swarm, hosts, address)
    # Run all checks before reading the secrets, which starts a task in the old swarm.
    reason = summarize_blockers(plan)
    if reason:
        raise FailedPrecondition(reason)
    old = export_swarm(address, hosts, now=time.time_ns(), report=print_progress)
    for warning in old.warnings:
        print_progress(f"Warning: {warning}")
    old = with_task_addresses(old, (report.engine.lan_addresses for report in plan.hosts.values()))
    if not all(address for *_, address in iter_lan_tasks(old)):
        raise FailedPrecondition("a task on a macvlan network has just started. Run the command again")
    subnets = sorted({subnet for report in plan.hosts.values() for subnet in report.routes})
    migration = prepare_hosts(
        old, hosts, journal, engine=address, remote_shell=remote_shell, subnets=subnets, now=time.time_ns()
    )
    print_progress("Prepared all hosts")
    return migration
