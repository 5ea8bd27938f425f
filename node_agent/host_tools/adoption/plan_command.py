"""`shoal swarm adopt plan`: a dry run of the migration."""

import shutil
import time
from collections.abc import Mapping

import click
import msgspec

from node_agent.host_tools.adoption.hosts import Host, StepRunner, hosts_from_nodes, is_root
from node_agent.host_tools.adoption.inspect_host import HostReport
from node_agent.host_tools.adoption.journal import MigrationJournal
from node_agent.host_tools.adoption.old_swarm import OldSwarm
from node_agent.host_tools.adoption.options import FROM_OPTION, REMOTE_SHELL_OPTION, get_config_file
from node_agent.host_tools.adoption.plan import MigrationPlan, make_plan
from node_agent.host_tools.adoption.plan_report import format_plan
from node_agent.host_tools.adoption.swarm_reader import read_unmigrated_swarm
from shoal_common.api.errors import Forbidden, ShoalError


@click.command("plan")
@FROM_OPTION
@REMOTE_SHELL_OPTION
@click.option("--format", "form", type=click.Choice(["text", "json"]), default="text", help="Output format")
@click.pass_context
def plan(context: click.Context, address: str, remote_shell: str, form: str) -> None:
    """Preview the migration and list any blockers.

    Makes no changes. Exits with status 1 if the migration is blocked.
    """
    if not is_root():
        raise Forbidden("inspecting the swarm's hosts requires root. Run the command with sudo")
    old_swarm = read_unmigrated_swarm(address, MigrationJournal(context.obj).read(), now=time.time_ns())
    hosts = StepRunner(
        hosts_from_nodes(old_swarm.nodes, local_id=old_swarm.info["Swarm"]["NodeID"]),
        remote_shell=remote_shell,
        config_file=get_config_file(context),
    )
    result = inspect_and_plan(old_swarm, hosts, address)
    if form == "json":
        click.echo(msgspec.json.encode(result))
    else:
        click.echo(format_plan(result, shutil.get_terminal_size((100, 0)).columns))
    raise SystemExit(int(bool(result.blockers)))


def inspect_and_plan(old_swarm: OldSwarm, hosts: StepRunner, address: str) -> MigrationPlan:
    """Inspect the hosts and build a plan. `address` is the local engine's address."""
    return make_plan(old_swarm, _inspect_hosts(old_swarm, hosts, address))


def _inspect_hosts(
    old_swarm: OldSwarm, hosts: StepRunner, address: str
) -> Mapping[str, HostReport | ShoalError]:
    """Inspect the hosts of ready nodes and return the results by node ID."""

    def look(host: Host) -> HostReport:
        step_input = {"engine": address} if host.is_local else {}
        return msgspec.convert(hosts.run(host, "look", step_input), HostReport)

    # A node that is not ready blocks the migration anyway, so skip its host.
    ready = {node["ID"] for node in old_swarm.nodes if node["Status"]["State"] == "ready"}
    results = hosts.map_hosts(look, [host for host in hosts.hosts if host.node_id in ready])
    return {host.node_id: result for host, result in results.items()}
