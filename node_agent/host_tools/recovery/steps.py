"""Recovery steps shared by several failure cases."""

from collections.abc import Iterator, Sequence
from shlex import quote

from manager.recovery.log_comparison import format_unique_objects, includes_log
from manager.recovery.split_brain import find_unshared_recoveries, is_after_fork
from node_agent.host_tools.recovery.advice_model import (
    START_COMMAND,
    STOP_COMMAND,
    RecoveryStep,
    format_shoald_command,
    local_report,
    stop_commands,
    strip_default_port,
)
from node_agent.host_tools.recovery.inventory import LocalLog, RecoveryInventory
from shoal_common.api.contracts import ManagerReport
from shoal_common.rpc.client import unreachable_reason
from shoal_common.text.escape import escape_control_chars
from shoal_common.text.humanize import join_names


def is_local_manager_unresponsive(inventory: RecoveryInventory) -> bool:
    """Return True if the local manager is running but does not report its state. Its log may be corrupt."""
    log = inventory.log
    return inventory.is_running and log is not None and log.report is None and not log.is_locked


def inspect_log_offline_step(inventory: RecoveryInventory) -> RecoveryStep:
    """Return the step to stop the daemon and read its log directly.

    If the daemon is still loading, the step suggests waiting first.
    """
    # The log cannot be opened while the daemon is running.
    text = "Stop the daemon and inspect its Raft log offline"
    if inventory.log is not None and inventory.log.is_loading:
        text = (
            "Check again in a minute. If nothing has changed, stop the daemon and inspect its Raft log "
            "offline"
        )
    return RecoveryStep(text=text, commands=(STOP_COMMAND, f"{format_shoald_command(inventory)} recover"))


def follow_leader_steps(inventory: RecoveryInventory, address: str = "") -> Iterator[RecoveryStep]:
    """Yield the steps for this node to follow the leader. `address` is the leader's address, if known."""
    if is_log_corrupt(inventory):
        yield reset_log_step(inventory)
    elif inventory.can_rejoin:
        yield rejoin_recovered_swarm_step(inventory, address)
    elif inventory.is_removed and not inventory.is_running:
        yield RecoveryStep(
            text=(
                "This node was removed from the swarm. When the daemon starts, it leaves the swarm and "
                "deletes its task containers. Back up any data you need, then start the daemon and check "
                "again"
            ),
            commands=(START_COMMAND, f"{format_shoald_command(inventory)} recover"),
        )
    elif not inventory.is_running:
        yield RecoveryStep(
            text="Start the daemon on this host. It reconnects automatically", commands=(START_COMMAND,)
        )
    else:
        if address:
            if inventory.log is not None:
                location = "on this host"
            else:
                location = f"on {strip_default_port(address)}"
            yield RecoveryStep(
                text=f"Check for remaining cluster problems {location}", commands=("shoal status",)
            )
        yield RecoveryStep(text="If this host has problems, run diagnostics", commands=("shoal doctor",))


def is_log_corrupt(inventory: RecoveryInventory) -> bool:
    return inventory.log is not None and inventory.log.is_damaged


def reset_log_step(inventory: RecoveryInventory) -> RecoveryStep:
    """Return the step to move the corrupt log away, so that the manager resyncs from its peers."""
    raft = quote(str(inventory.data_dir / "swarm" / "raft"))
    return RecoveryStep(
        text="The local Raft log is corrupt. Start with an empty log to resync from the other managers",
        commands=(*stop_commands(inventory), f"mv {raft} {quote(str(inventory.spare_path))}", START_COMMAND),
    )


def rejoin_recovered_swarm_step(inventory: RecoveryInventory, address: str) -> RecoveryStep:
    """Return the step to rejoin a swarm that was recovered without this node."""
    host = strip_default_port(address)
    return RecoveryStep(
        text=(
            "Rejoin this node with its containers. Containers of services that are missing from the "
            f"cluster are stopped but not removed. {format_token_hint(host)}"
        ),
        commands=(
            *stop_commands(inventory),
            f"{format_shoald_command(inventory)} rejoin --token TOKEN {host}",
            START_COMMAND,
        ),
    )


def join_swarm_step(inventory: RecoveryInventory, address: str) -> RecoveryStep:
    """Return the step to join the swarm, for a host that left, was removed or lost its `swarm` directory."""
    host = strip_default_port(address)
    action, role = "Join this host to the swarm again", "worker"
    if inventory.worker_node_id:  # only the manager token can reclaim an existing node ID
        action, role = "Join this host to the swarm again. It keeps its node ID and containers", "manager"
    start = () if inventory.is_running else (START_COMMAND,)
    return RecoveryStep(
        text=f"{action}. {format_token_hint(host, role)}",
        commands=(*start, f"shoal swarm join --token TOKEN {host}"),
    )


def excluded_manager_steps(inventory: RecoveryInventory) -> Iterator[RecoveryStep]:
    """Yield the steps to rejoin a manager that has been excluded from the running swarm."""
    if not inventory.is_running:
        yield RecoveryStep(
            text=(
                "Start the daemon on this host. It quarantines its Raft log and rejoins as a worker, "
                "unless the node was removed"
            ),
            commands=(START_COMMAND,),
        )
    yield RecoveryStep(
        text="Then check the quarantined log for changes that are missing from the cluster",
        commands=(f"{format_shoald_command(inventory)} recover",),
    )


def missing_changes_steps(
    inventory: RecoveryInventory, current_report: ManagerReport
) -> Iterator[RecoveryStep]:
    """Yield a step for each local log that has changes missing from the swarm."""
    # A running daemon has either caught up with the swarm or quarantined its log.
    local = None if inventory.is_running else local_report(inventory)
    if local is not None and not includes_log(current_report, local):
        only_in_log = format_unique_objects(local, current_report)
        if only_in_log:
            yield RecoveryStep(
                text=(
                    f"The local Raft log contains changes that are missing from the cluster: {only_in_log}. "
                    "The log is quarantined when the daemon starts. Check again afterwards"
                ),
                commands=(f"{format_shoald_command(inventory)} recover",),
            )
    # Any quarantined log may contain the last acknowledged writes.
    for log in inventory.quarantined_logs:
        if log.report is None or includes_log(current_report, log.report):
            continue
        only_in_log = _format_own_changes(log.report, current_report)
        if only_in_log:
            yield _quarantined_changes_step(
                inventory, log, only_in_log, format_unique_objects(current_report, log.report)
            )


def _format_own_changes(report: ManagerReport, current: ManagerReport) -> str:
    """Format the objects that only a quarantined log has, and the requests that it accepted on its own."""
    objects = format_unique_objects(report, current)
    if not is_after_fork(report.last_change.index, report.recoveries, current.recoveries):
        # A log that was recovered and then left unchanged has only objects that the cluster has removed.
        return "" if find_unshared_recoveries(report.recoveries, current.recoveries) else objects
    requests = [
        f"`{escape_control_chars(action)}`"
        for index, action in report.requests
        if is_after_fork(index, report.recoveries, current.recoveries)
    ]
    listed = f". Its own requests were {join_names(requests)}" if requests else ""
    return f"{objects or 'updates or removals'}{listed}"


def _quarantined_changes_step(
    inventory: RecoveryInventory, log: LocalLog, only_in_log: str, only_in_swarm: str
) -> RecoveryStep:
    """Return the step for a quarantined log that has changes missing from the swarm."""
    summary = (
        f"Quarantined log {log.directory.name} contains changes that are missing from the cluster: "
        f"{only_in_log}."
    )
    if inventory.node is None or log.node is None or log.node.node_id != inventory.node.node_id:
        return RecoveryStep(
            text=(
                f"{summary} Reapply them manually. The node that wrote this log was removed from the swarm, "
                "so restoring the log would create a second cluster"
            )
        )
    choice = "Reapply the missing changes, or"
    # Restoring that log would discard the swarm's later changes.
    if only_in_swarm:
        choice = "Reapply the changes from the log. Only if they matter more than the cluster's changes,"
    return RecoveryStep(
        text=(
            f"{summary} Changes found only in the cluster: {only_in_swarm or 'none'}. {choice} restore the "
            "log, which quarantines the current one"
        ),
        commands=(
            STOP_COMMAND,
            f"{format_shoald_command(inventory)} quarantine restore {log.directory.name}",
            START_COMMAND,
        ),
    )


def update_addresses_step(inventory: RecoveryInventory) -> RecoveryStep:
    return RecoveryStep(
        text="If the other managers are running at new addresses, update the addresses on this host",
        commands=(
            *stop_commands(inventory),
            f"{format_shoald_command(inventory)} rejoin ADDRESS...",
            START_COMMAND,
        ),
    )


def managers_with_other_ca(inventory: RecoveryInventory) -> Sequence[str]:
    return [
        name
        for name, response in inventory.responses.items()
        if unreachable_reason(response) == "untrusted_certificate"
    ]


def rejoin_with_token_step(inventory: RecoveryInventory, address: str) -> RecoveryStep:
    """Return the step to rejoin with a token when the managers do not trust this node's certificate."""
    rejoin = f"{format_shoald_command(inventory)} rejoin --token TOKEN {strip_default_port(address)}"
    return RecoveryStep(
        text=(
            "Rejoin this node with its containers. The command reports an error if the node has been "
            f"removed from the swarm. {format_token_hint(address)}"
        ),
        commands=(*stop_commands(inventory), rejoin, START_COMMAND),
    )


def format_token_hint(host: str, role: str = "worker") -> str:
    return f"TOKEN is the output of `shoal swarm join-token -q {role}` on {host}"


def describe_log_differences(logs: dict[str, ManagerReport]) -> Iterator[str]:
    """Yield a description of the changes in each log that another log lacks."""
    for name, log in logs.items():
        differences = [
            format_unique_objects(log, other) for other in logs.values() if not includes_log(other, log)
        ]
        if any(differences):
            yield f"only {name} has {max(differences, key=len)}"
        elif differences:
            yield f"only {name} has changes up to index {log.last_entry[1]}"
