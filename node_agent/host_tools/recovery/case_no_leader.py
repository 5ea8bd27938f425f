"""Recovery advice for a swarm that has no leader, when the local Raft log is readable."""

from collections.abc import Iterator, Mapping, Sequence

from msgspec.structs import replace

from manager.recovery.log_comparison import find_complete_log
from node_agent.host_tools.recovery.advice_model import (
    LOCAL_NAME,
    START_COMMAND,
    RecoveryAdvice,
    RecoveryStep,
    choose_plural,
    format_if_lost,
    format_shoald_command,
    is_wrong_cluster,
    local_advertise_addr,
    local_report,
    peer_reports,
    stop_commands,
    strip_default_port,
)
from node_agent.host_tools.recovery.inventory import RecoveryInventory
from node_agent.host_tools.recovery.steps import (
    describe_log_differences,
    format_token_hint,
    managers_with_other_ca,
    missing_changes_steps,
    rejoin_with_token_step,
    update_addresses_step,
)
from shoal_common.api.contracts import ManagerReport
from shoal_common.rpc.client import unreachable_reason
from shoal_common.text.humanize import join_names

_HOST_REACHABLE_ERRORS = ("connection_refused", "untrusted_certificate")
"""Errors that prove that the peer's host is reachable."""


def diagnose_no_leader(inventory: RecoveryInventory) -> RecoveryAdvice | None:
    """Diagnose a loss of quorum. Returns None if the local log is unreadable."""
    ours = local_report(inventory)
    if ours is None:
        return None
    untrusted = managers_with_other_ca(inventory)
    if untrusted:
        return _advise_ca_mismatch(inventory, untrusted[0])
    if not inventory.managers:
        return _advise_single_manager(inventory, ours)

    peers = peer_reports(inventory)
    logs = {LOCAL_NAME: ours, **peers}
    unresponsive = [name for name in inventory.managers if name not in peers]
    full_disks = {name: report.problem for name, report in logs.items() if report.problem}
    total = len(inventory.managers) + 1
    quorum = total // 2 + 1
    # A manager that cannot write its log cannot vote.
    ready = total - len(unresponsive) - len(full_disks) - (not inventory.is_running)
    verb = choose_plural(ready, "is", "are")
    diagnosis = (
        f"The cluster has no leader: quorum requires {quorum} of {total} managers, and {ready} {verb} "
        "available."
    )

    # Prefer fixes that lose no data.
    if full_disks:
        return RecoveryAdvice(diagnosis=diagnosis, steps=tuple(_disk_repair_steps(inventory, full_disks)))
    # A manager reports its own name, which may differ from the one expected at that address.
    misplaced = {name: other.name for name, other in peers.items() if other.name not in ("", name)}
    if misplaced:
        return RecoveryAdvice(
            diagnosis=diagnosis, steps=(_swapped_addresses_step(inventory, ours, misplaced),)
        )
    # Quorum is reachable without discarding any log.
    if not unresponsive or (ready >= quorum and find_complete_log(logs)):
        return RecoveryAdvice(diagnosis=diagnosis, steps=(_start_or_wait_step(inventory),))

    # Quorum is lost. Forcing a new cluster is the last resort, because it can lose writes.
    stopped_names = join_names(unresponsive if inventory.is_running else [LOCAL_NAME, *unresponsive])
    start = RecoveryStep(
        text=(
            f"If {quorum} managers can be brought online, no data is lost. Start the daemon on "
            f"{stopped_names}"
        ),
        commands=(START_COMMAND,),
    )
    steps = (
        start,
        *_network_repair_steps(inventory, unresponsive),
        update_addresses_step(inventory),
        *_force_new_cluster_steps(inventory, ours, unresponsive),
    )
    return RecoveryAdvice(diagnosis=diagnosis, steps=steps)


def _advise_single_manager(inventory: RecoveryInventory, local_report: ManagerReport) -> RecoveryAdvice:
    step = RecoveryStep(text="Start the daemon", commands=(START_COMMAND,))
    if inventory.is_running:
        step = RecoveryStep(text="Check why this manager is not the leader", commands=("shoal doctor",))
    return RecoveryAdvice(
        diagnosis="This node is the cluster's only manager.",
        steps=(step, *missing_changes_steps(inventory, local_report)),
    )


def _disk_repair_steps(inventory: RecoveryInventory, problems: Mapping[str, str]) -> Iterator[RecoveryStep]:
    for name, problem in problems.items():
        yield RecoveryStep(text=f"Fix the disk problem on {name}: {problem}")
    yield RecoveryStep(text="Then check again", commands=(f"{format_shoald_command(inventory)} recover",))


def _start_or_wait_step(inventory: RecoveryInventory) -> RecoveryStep:
    if not inventory.is_running:
        return RecoveryStep(text="Start the daemon on this host", commands=(START_COMMAND,))
    text = "The managers should elect a leader within seconds. If they do not, run diagnostics"
    return RecoveryStep(text=text, commands=("shoal doctor",))


def _network_repair_steps(
    inventory: RecoveryInventory, unresponsive: Sequence[str]
) -> Iterator[RecoveryStep]:
    """Suggest a network check for the managers whose hosts are also unreachable."""
    unreachable = []
    for name in unresponsive:
        response = inventory.responses.get(name)
        if not is_wrong_cluster(response) and unreachable_reason(response) not in _HOST_REACHABLE_ERRORS:
            unreachable.append(name)
    if unreachable:
        verb = choose_plural(len(unreachable), "is", "are")
        text = f"If {join_names(unreachable)} {verb} running, check network connectivity between the managers"
        yield RecoveryStep(text=text, commands=("shoal doctor",))


def _advise_ca_mismatch(inventory: RecoveryInventory, name: str) -> RecoveryAdvice:
    """Return advice for a peer manager with a different CA, which prevents mutual authentication.

    The usual cause is a restore from before a CA rotation.
    """
    recheck = (f"{format_shoald_command(inventory)} recover",)
    follow = replace(
        rejoin_with_token_step(inventory, inventory.managers[name]),
        text=(
            f"If `shoal node ls` works on {name}, the cluster was recovered there. Rejoin it, which "
            f"quarantines the local Raft log. {format_token_hint(name)}"
        ),
    )
    compare = RecoveryStep(
        text="Then check the quarantined log for changes that are missing from the cluster", commands=recheck
    )
    outdated = RecoveryStep(
        text=(
            f"If `shoal node ls` fails on {name}, that manager is out of date. Stop its daemon, then check "
            "again on this host"
        ),
        commands=recheck,
    )
    return RecoveryAdvice(
        diagnosis=f"{name} uses a different CA than this manager.", steps=(follow, compare, outdated)
    )


def _swapped_addresses_step(
    inventory: RecoveryInventory, local_report: ManagerReport, misplaced: Mapping[str, str]
) -> RecoveryStep:
    """Return the step for managers whose hosts have swapped addresses."""
    description = join_names(
        [f"{other} is at the previous address of {name}" for name, other in misplaced.items()]
    )
    addresses = sorted({*local_report.managers.values()} - {local_advertise_addr(inventory)})
    others = " ".join(map(strip_default_port, addresses))
    return RecoveryStep(
        text=(
            f"Managers have swapped addresses: {description}. Update the peer addresses on this host. The "
            "managers should then elect a leader within seconds"
        ),
        commands=(
            *stop_commands(inventory),
            f"{format_shoald_command(inventory)} rejoin {others}",
            START_COMMAND,
        ),
    )


def _force_new_cluster_steps(
    inventory: RecoveryInventory, local_report: ManagerReport, unresponsive: Sequence[str]
) -> Iterator[RecoveryStep]:
    """Yield the steps to force a new cluster from one of the surviving logs."""
    logs = {LOCAL_NAME: local_report, **peer_reports(inventory)}
    # The log that includes all the others, if any.
    best = find_complete_log(logs)
    condition = format_if_lost(unresponsive)
    if not best:
        differences = "; ".join(describe_log_differences(logs))
        yield RecoveryStep(
            text=(
                f"{condition}, choose a log to recover from. No single log contains all changes: "
                f"{differences}"
            )
        )
        best = LOCAL_NAME
    if best != LOCAL_NAME:
        yield RecoveryStep(
            text=f"{condition}, force a new cluster on {best}, which has the most complete log",
            commands=("shoal swarm init --force-new-cluster",),
        )
    elif inventory.is_running:
        yield RecoveryStep(
            text=f"{condition}, force a new cluster on this manager",
            commands=("shoal swarm init --force-new-cluster",),
        )
    else:
        yield _offline_force_step(inventory, condition)
    yield RecoveryStep(
        text=(
            "Then start the remaining managers, which rejoin as workers. Promote them with `shoal node "
            "promote NAME`, and remove lost managers with `shoal node rm --force NAME`"
        )
    )
    yield from missing_changes_steps(inventory, local_report)


def _offline_force_step(inventory: RecoveryInventory, condition: str) -> RecoveryStep:
    """Return the step to force a new cluster from the local log while the daemon is stopped."""
    text = f"{condition}, force a new cluster on this manager"
    has_external_ca = inventory.log is not None and not inventory.log.has_ca_key
    # If the log had the CA key, this host could renew its own certificate.
    if inventory.is_certificate_expired and has_external_ca:
        text += ". Its certificate has expired, so add --new-ca if the external CA is no longer available"
    return RecoveryStep(
        text=text, commands=(f"{format_shoald_command(inventory)} force-new-cluster", START_COMMAND)
    )
