"""Recovery advice for a swarm that is still running, where recovery loses no data."""

from collections.abc import Iterator

from node_agent.host_tools.recovery.advice_model import (
    START_COMMAND,
    STOP_COMMAND,
    RecoveryAdvice,
    RecoveryStep,
    all_reports,
    choose_plural,
    format_shoald_command,
    local_report,
    stop_commands,
)
from node_agent.host_tools.recovery.inventory import RecoveryInventory
from node_agent.host_tools.recovery.steps import (
    excluded_manager_steps,
    follow_leader_steps,
    inspect_log_offline_step,
    is_local_manager_unresponsive,
    is_log_corrupt,
    join_swarm_step,
    missing_changes_steps,
    rejoin_recovered_swarm_step,
    reset_log_step,
)
from node_agent.membership.split_brain_detector import format_rejoin_command
from shoal_common.api.contracts import ManagerReport, RivalCluster
from shoal_common.api.errors import Fenced, NodeRemoved, NoLeader, Unavailable
from shoal_common.text.humanize import join_names


def diagnose_address_change(inventory: RecoveryInventory) -> RecoveryAdvice | None:
    """Diagnose a host that no longer has its advertised address."""
    if not inventory.new_address or inventory.node is None:
        return None
    previous_address = inventory.node.advertise_addr.rpartition(":")[0]
    rejoin = f"{format_shoald_command(inventory)} rejoin --advertise-addr {inventory.new_address}"
    step = RecoveryStep(
        text="Advertise the new address, and check again if problems remain",
        commands=(*stop_commands(inventory), rejoin, START_COMMAND),
    )
    diagnosis = f"This host no longer has its advertised address {previous_address}."
    return RecoveryAdvice(diagnosis=diagnosis, steps=(step,))


def diagnose_split_brain(inventory: RecoveryInventory) -> RecoveryAdvice | None:
    """Diagnose a split-brain that the local manager has detected."""
    ours = local_report(inventory)
    if ours is None or ours.rival is None or inventory.node is None:
        return None
    return _advise_split_brain(inventory, ours.rival, inventory.node.advertise_addr, ours)


def diagnose_live_leader(inventory: RecoveryInventory) -> RecoveryAdvice | None:
    """Return advice for a swarm that has a leader, which this host only needs to follow."""
    # One manager that reports a leader is enough, even if no other responds.
    with_leader = [report for report in all_reports(inventory).values() if report.leader]
    if not with_leader:
        return None
    with_split_brain = [
        report for report in with_leader if report.rival is not None
    ]  # followers do not report a split-brain
    leader_report = (with_split_brain or with_leader)[0]
    # Addresses reported by the managers override the stored ones.
    address = {**inventory.managers, **leader_report.managers}.get(leader_report.leader, "MANAGER")
    if leader_report.rival is not None and inventory.node is not None and inventory.is_running:
        return _advise_split_brain(inventory, leader_report.rival, address, leader_report)

    diagnosis = f"{leader_report.leader} is the cluster leader, so no forced recovery is needed."
    if is_local_manager_unresponsive(inventory) and inventory.log is not None:
        return RecoveryAdvice(
            diagnosis=f"{diagnosis} However, {inventory.log.problem}.",
            steps=(inspect_log_offline_step(inventory),),
        )
    repair_steps = (
        *_unresponsive_manager_steps(inventory, leader_report),
        *missing_changes_steps(inventory, leader_report),
    )
    if inventory.node is None:
        return RecoveryAdvice(diagnosis=diagnosis, steps=(join_swarm_step(inventory, address), *repair_steps))
    follow_steps = tuple(follow_leader_steps(inventory, address))
    # A running daemon already follows the leader, so list the repairs first.
    steps = (*repair_steps, *follow_steps) if inventory.is_running else (*follow_steps, *repair_steps)
    return RecoveryAdvice(diagnosis=diagnosis, steps=steps)


def diagnose_excluded_node(inventory: RecoveryInventory) -> RecoveryAdvice | None:
    """Diagnose a node that the running swarm no longer accepts."""
    # Fenced: the swarm was recovered without this manager. NodeRemoved: the node was removed.
    rejecting = [
        name for name, response in inventory.responses.items() if isinstance(response, Fenced | NodeRemoved)
    ]
    if not rejecting:
        return None
    address = inventory.managers[rejecting[0]]
    # After a recovery, the node only needs a new certificate.
    if inventory.can_rejoin and inventory.node is not None:
        diagnosis = "The cluster was recovered and has no record of this node."
        return RecoveryAdvice(diagnosis=diagnosis, steps=(rejoin_recovered_swarm_step(inventory, address),))

    diagnosis = "The cluster is running without this manager."
    if is_local_manager_unresponsive(inventory) and inventory.log is not None:
        return RecoveryAdvice(
            diagnosis=f"{diagnosis} In addition, {inventory.log.problem}.",
            steps=(inspect_log_offline_step(inventory),),
        )
    if is_log_corrupt(inventory):
        return RecoveryAdvice(diagnosis=diagnosis, steps=(reset_log_step(inventory),))
    if inventory.node is None:
        return RecoveryAdvice(diagnosis=diagnosis, steps=(join_swarm_step(inventory, address),))
    return RecoveryAdvice(diagnosis=diagnosis, steps=tuple(excluded_manager_steps(inventory)))


def _advise_split_brain(
    inventory: RecoveryInventory,
    other_cluster: RivalCluster,
    manager_address: str,
    current_report: ManagerReport,
) -> RecoveryAdvice:
    """Return advice for resolving a split-brain. `manager_address` is a manager on this side."""
    # Both sides agree on which one steps down, so the advice is consistent on every host.
    if other_cluster.should_step_down:
        where = f"on {other_cluster.addr} and every other manager on that side"
        leader, shoald = manager_address, "shoald"
    else:
        where = "on this host and every other manager on this side"
        leader, shoald = other_cluster.addr, format_shoald_command(inventory)
    token = ""
    if other_cluster.has_other_ca:
        token = f". TOKEN is the output of `shoal swarm join-token -q worker` on {leader}"
    resolve_step = RecoveryStep(
        text=f"To resolve the split-brain, run these commands {where}{token}",
        commands=(
            STOP_COMMAND,
            f"{shoald} {format_rejoin_command(other_cluster, manager_address)}",
            START_COMMAND,
        ),
    )
    return RecoveryAdvice(
        diagnosis=(
            f"Split-brain detected: this cluster is also running at {other_cluster.addr}, because one side "
            "was recovered without the other. Services may be running on both sides."
        ),
        steps=(resolve_step, *missing_changes_steps(inventory, current_report)),
    )


def _unresponsive_manager_steps(
    inventory: RecoveryInventory, leader_report: ManagerReport
) -> Iterator[RecoveryStep]:
    """Suggest running `shoald recover` on the managers that do not respond.

    The cause, such as a corrupt log or a changed address, is only visible there.
    """
    if not inventory.is_running:
        return
    # Ignore former managers that this host still has on record.
    members = {*leader_report.managers.values()}
    absent = []
    for name, response in inventory.responses.items():
        is_unreachable = isinstance(response, Unavailable) and not isinstance(response, NoLeader)
        if is_unreachable and inventory.managers[name] in members:
            absent.append(name)
    if absent:
        verb = choose_plural(len(absent), "is", "are")
        text = (
            f"{join_names(absent)} {verb} not responding. If possible, run this command on "
            f"{join_names(absent)}"
        )
        yield RecoveryStep(text=text, commands=("shoald recover",))
