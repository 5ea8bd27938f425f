"""Checks for swarm membership, manager reachability and scheduled snapshots."""

from collections.abc import Iterator

from node_agent.config import DEFAULT_SOCKET
from node_agent.host_tools.doctor.facts import HostFacts, SwarmFacts
from node_agent.host_tools.doctor.findings import Finding, fail, ok, warn
from node_agent.host_tools.doctor.firewall_checks import BOOTSTRAP_PORT_OFFSET
from node_agent.host_tools.doctor.host_checks import format_rounded_duration
from shoal_common.api.reports import MANAGER_FAILURE_PREFIX
from shoal_common.text.firewall_advice import format_firewall_commands
from worker.data_plane.plan.object_names import WIREGUARD_DEVICE

_RPC_ERROR_PREFIX = "rpc error: code = Unknown desc = "
_DEFAULT_REMEDIATION = (
    "fix the error, and the node will rejoin automatically; check the daemon log with `journalctl -u shoald`"
)


# -- daemon status -------------------------------------------------------------------------------------------
def check_swarm_status(facts: HostFacts) -> Iterator[Finding]:
    """Check the node's swarm state and report the daemon's warnings."""
    swarm = facts.swarm
    if swarm is None or (swarm.problem and not facts.is_root):
        return
    yield _check_node_state(facts, swarm)
    for warning in swarm.warnings:
        if swarm.error and swarm.error in warning:
            continue  # already reported with the node state
        text, remediation = _split_remediation(warning.removeprefix("WARNING: "))
        yield warn(
            "node",
            text,
            remediation or f"`{format_client_command(swarm)} info` shows this warning until it is resolved",
        )


def _check_node_state(facts: HostFacts, swarm: SwarmFacts) -> Finding:
    if swarm.problem:
        return _report_unresponsive_daemon(facts, swarm)
    if swarm.state == "locked":
        text = "this manager has been locked since the daemon started and is not participating in the swarm"
        return fail("swarm", text, f"{format_client_command(swarm)} swarm unlock")
    if swarm.error:
        return _report_node_error(facts, swarm)
    if swarm.state == "active":
        return ok("swarm", "this node is active")
    if swarm.state == "inactive":
        return ok("swarm", "this node is not part of a swarm")
    text = f"this node is {swarm.state}: no manager has accepted it yet"
    return warn("swarm", text, "check again in a few seconds")


def format_client_command(swarm: SwarmFacts) -> str:
    """Return the CLI command that connects to this daemon."""
    if swarm.address == DEFAULT_SOCKET:
        return "shoal"
    return f"shoal -H {swarm.address}"


def _report_unresponsive_daemon(facts: HostFacts, swarm: SwarmFacts) -> Finding:
    # The daemon queries its engine before responding, so the engine must be fixed first.
    if facts.engine.problem:
        text = f"the daemon is not responding on {swarm.address} because the engine is unresponsive"
        return warn("swarm", text, "check the engine")
    if swarm.address.startswith("tcp://"):
        text = f"cannot query the daemon on {swarm.address}: {swarm.problem}"
        return warn("swarm", text, f"docker --tlsverify -H {swarm.address} info")
    remediation = (
        "check the log with `journalctl -u shoald`, or run `systemctl restart shoald` (containers keep "
        "running)"
    )
    return fail("swarm", f"the daemon is not responding on {swarm.address}: {swarm.problem}", remediation)


def _report_node_error(facts: HostFacts, swarm: SwarmFacts) -> Finding:
    """Report why the node is not active, with the most specific remediation available."""
    text, remediation = _split_remediation(swarm.error.removeprefix(_RPC_ERROR_PREFIX))
    # For local causes, such as a port conflict, the daemon repeats the error as a warning.
    is_local_cause = any(
        warning.partition(MANAGER_FAILURE_PREFIX)[2].endswith(swarm.error) for warning in swarm.warnings
    )
    if swarm.state == "error" or is_local_cause:
        return fail("swarm", text, remediation or _DEFAULT_REMEDIATION)
    if not remediation and facts.uses_wireguard:
        remediation = f"check that the manager's daemon is running, and {facts.wireguard_remediation}"
    elif not remediation:
        remediation = (
            "check that the manager's daemon is running, the network link is up, and no firewall on either "
            "host blocks 2377/tcp"
        )
    elif "does not have a leader" in text and facts.member is not None and not facts.member.is_manager:
        # The error's own hint only applies to managers.
        remediation = (
            "a majority of managers must be running and able to reach each other; run `shoal doctor` on "
            "each manager"
        )
    return fail("swarm", text, remediation)


def _split_remediation(message: str) -> tuple[str, str]:
    """Split a message after its first sentence, into the problem and the remediation."""
    problem, _, remediation = message.partition(". ")
    return problem, remediation


# -- managers ------------------------------------------------------------------------------------------------
def check_managers(facts: HostFacts) -> Iterator[Finding]:
    """Report unreachable managers: as warnings, or as failures if none is reachable."""
    reachable = (facts.skews.keys() | facts.clockless.keys()) - facts.silent.keys()
    # The node needs only one reachable manager.
    report = warn if reachable else fail
    for manager, problem in sorted(facts.silent.items()):
        text = f"cannot connect to manager {manager}: {problem}"
        remediation = "start or unlock the manager's daemon, or allow the port on both hosts and between them"
        if facts.uses_wireguard:
            remediation = f"start or unlock the manager's daemon, or {facts.wireguard_remediation}"
        yield report("managers", text, remediation)
    for manager, problem in sorted(facts.clockless.items()):
        host, _, port = manager.rpartition(":")
        join_port = int(port) + BOOTSTRAP_PORT_OFFSET
        text = (
            f"manager {manager} is not responding on {join_port}/tcp (used for joins and clock checks): "
            f"{problem}"
        )
        remediation = f"allow {join_port}/tcp from interface {WIREGUARD_DEVICE} to {host}"
        if not facts.uses_wireguard:
            commands = format_firewall_commands([join_port])
            remediation = f"allow {join_port}/tcp to {host}, for example with {commands} on that manager"
        yield warn("managers", text, remediation)


# -- snapshots -----------------------------------------------------------------------------------------------
def check_snapshots(facts: HostFacts) -> Iterator[Finding]:
    """Check the age of this manager's newest snapshot. The daemon reports write errors itself."""
    status = facts.snapshots
    if status is None:
        return
    if status.newest is None:
        remediation = "check again in a minute; if there is still no snapshot, check the daemon log"
        yield warn("snapshots", f"no snapshots in {status.directory} yet", remediation)
        return
    age = facts.now - status.newest
    text = f"the latest snapshot in {status.directory} is {format_rounded_duration(max(0.0, age))} old"
    # Tolerate one late snapshot, for example after a daemon restart.
    if age > 2 * status.interval:
        remediation = (
            "check that the swarm has a leader with `shoal status`, and check the daemon log with "
            "`journalctl -u shoald`"
        )
        yield warn("snapshots", text, remediation)
    else:
        yield ok("snapshots", text)
