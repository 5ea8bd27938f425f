"""`shoal doctor`: runs the checks and prints the findings. Exits with status 1 if any check fails."""

import os
from collections.abc import Sequence

import click
import msgspec

from node_agent.config import Config
from node_agent.host_tools.doctor import host_checks, kernel_checks, network_checks, swarm_checks
from node_agent.host_tools.doctor.facts import HostFacts
from node_agent.host_tools.doctor.findings import FAIL, Check, Finding, fail
from node_agent.host_tools.doctor.firewall_checks import (
    check_firewall,
    check_ineffective_rules,
    check_web_ports,
)
from node_agent.host_tools.doctor.gather import gather_facts
from node_agent.host_tools.doctor.gather_engine import inspect_engine
from node_agent.host_tools.doctor.gather_swarm import fetch_swarm_facts
from node_agent.host_tools.doctor.leftovers import check_leftovers
from node_agent.host_tools.doctor.socket_check import check_docker_socket
from node_agent.host_tools.find_daemon import DaemonNotInspectable, find_running_daemons, resolve_config
from shoal_common.text.escape import escape_control_chars

CHECKS: tuple[Check, ...] = (
    host_checks.check_daemon,
    swarm_checks.check_swarm_status,
    swarm_checks.check_managers,
    host_checks.check_engine,
    host_checks.check_software,
    check_docker_socket,
    host_checks.check_node_certificate,
    host_checks.check_api_certificates,
    host_checks.check_clock,
    host_checks.check_disks,
    swarm_checks.check_snapshots,
    kernel_checks.check_features,
    kernel_checks.check_sysctls,
    kernel_checks.check_conntrack,
    network_checks.check_address,
    network_checks.check_mtu,
    network_checks.check_engine_mtu,
    network_checks.check_mesh_connectivity,
    network_checks.check_subnet_overlap,
    network_checks.check_port_conflicts,
    network_checks.check_http_ingress,
    network_checks.check_haproxy_version,
    check_leftovers,
    check_firewall,
    check_web_ports,
    check_ineffective_rules,
)
"""Ordered as an operator would troubleshoot."""


def run_checks(facts: HostFacts) -> list[Finding]:
    """Run all checks against the given facts."""
    return [finding for check in CHECKS for finding in check(facts)]


def diagnose_host(config: Config, address: str, peers: Sequence[str] = ()) -> list[Finding]:
    """Gather facts and run every check that the current privileges allow.

    `address` selects a daemon by its listen address if several are running.
    """
    if os.geteuid() != 0:
        return _diagnose_without_root(config, address)
    try:
        daemons = find_running_daemons()
        config = resolve_config(config, daemons, address=address)
    except DaemonNotInspectable as error:
        return [fail("daemon", error.reason, error.remediation)]
    return run_checks(gather_facts(config, daemons, peers))


def _diagnose_without_root(config: Config, address: str) -> list[Finding]:
    """Query only the daemon's swarm status, because most other facts require root."""
    engine_facts = inspect_engine(config, 0)
    # The address may belong to a daemon other than the configured one.
    if address:
        config = msgspec.structs.replace(config, hosts=(address,))
    facts = HostFacts(is_root=False, swarm=fetch_swarm_facts(config, engine_facts))
    return [*host_checks.check_daemon(facts), *swarm_checks.check_swarm_status(facts)]


def format_findings(findings: Sequence[Finding]) -> str:
    """Format one line per finding, with the remediation below each problem."""
    width = max((len(finding.subject) for finding in findings), default=0)
    lines = []
    for finding in findings:
        lines.append(f"{finding.level:<5} {finding.subject:<{width}}  {finding.text}")
        if finding.remediation:
            lines.append(f"{'':<5} {'':<{width}}  -> {finding.remediation}")
    # Findings can contain untrusted names.
    return "\n".join(map(escape_control_chars, lines))


@click.command("doctor")
@click.option("--format", "form", type=click.Choice(["table", "json"]), default="table", help="Output format")
@click.option(
    "--socket",
    "address",
    metavar="ADDRESS",
    default="",
    help="Listen address of the daemon to check",
)
@click.option("--peer", "peers", metavar="ID", multiple=True, help="Fail unless this node responds")
@click.pass_obj
def doctor(config: Config, form: str, address: str, peers: Sequence[str]) -> None:
    """Diagnose problems on this host and suggest fixes.

    Does not require a running daemon. If one is running, its settings are detected automatically. Exits with
    status 1 if a check fails, or 0 if there are only warnings.
    """
    results = diagnose_host(config, address, peers)
    if form == "json":
        click.echo(msgspec.json.encode(results).decode())
    else:
        click.echo(format_findings(results))
    has_failure = any(finding.level == FAIL for finding in results)
    raise SystemExit(int(has_failure))
