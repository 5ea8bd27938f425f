"""Recovery advice for hosts without a usable Raft log: recover elsewhere, or restore saved data."""

from collections.abc import Iterator, Mapping
from pathlib import Path
from shlex import quote

from msgspec.structs import replace

from manager.recovery.log_comparison import find_complete_log, includes_log
from node_agent.host_tools.recovery.advice_model import (
    START_COMMAND,
    STOP_COMMAND,
    RecoveryAdvice,
    RecoveryStep,
    choose_plural,
    format_if_lost,
    format_shoald_command,
    format_snapshot_time,
    local_advertise_addr,
    peer_manager_names,
    stop_commands,
    strip_default_port,
)
from node_agent.host_tools.recovery.inventory import RecoveryInventory, SavedSnapshot
from node_agent.host_tools.recovery.steps import (
    describe_log_differences,
    follow_leader_steps,
    format_token_hint,
    inspect_log_offline_step,
    is_log_corrupt,
    join_swarm_step,
    managers_with_other_ca,
    rejoin_with_token_step,
    reset_log_step,
    update_addresses_step,
)
from shoal_common.api.contracts import ManagerReport
from shoal_common.api.errors import Forbidden
from shoal_common.text.humanize import join_names


def diagnose_locked_log(inventory: RecoveryInventory) -> RecoveryAdvice | None:
    """Diagnose a log that cannot be read without the unlock key."""
    if inventory.log is None or not inventory.log.is_locked:
        return None
    text = "Check again, and enter the unlock key when prompted"
    if inventory.is_running:
        text = (
            "If `shoal info` reports that the swarm is locked, run `shoal swarm unlock`. Then check "
            "again, and enter the unlock key when prompted"
        )
    return RecoveryAdvice(
        diagnosis="This manager is locked. Reading its state requires the unlock key.",
        steps=(RecoveryStep(text=text, commands=(f"{format_shoald_command(inventory)} recover --unlock",)),),
    )


def diagnose_unresponsive_manager(inventory: RecoveryInventory) -> RecoveryAdvice | None:
    """Diagnose a local manager that is running but does not report its state."""
    if inventory.log is None or not inventory.is_running:
        return None
    return RecoveryAdvice(
        diagnosis=f"The cluster has no leader, and {inventory.log.problem}.",
        steps=(inspect_log_offline_step(inventory),),
    )


def diagnose_worker(inventory: RecoveryInventory) -> RecoveryAdvice | None:
    """Return advice for a worker, which stores no cluster state."""
    if inventory.node is None or inventory.is_manager:
        return None
    untrusted = managers_with_other_ca(inventory)
    if untrusted:
        return RecoveryAdvice(
            diagnosis="The cluster now uses a CA that this node does not trust.",
            steps=(rejoin_with_token_step(inventory, inventory.managers[untrusted[0]]),),
        )

    # Managers deny a worker's request, which still shows that they are running.
    running = [name for name, response in inventory.responses.items() if isinstance(response, Forbidden)]
    if running:
        address = inventory.managers[running[0]]
        check_status = RecoveryStep(
            text=(
                f"Check the cluster status on {strip_default_port(address)}. If there is no leader, run "
                "`shoald recover` on that host"
            ),
            commands=("shoal status",),
        )
        verb = choose_plural(len(running), "is", "are")
        return RecoveryAdvice(
            diagnosis=f"This host is a worker, and {join_names(running)} {verb} reachable.",
            steps=(
                *follow_leader_steps(inventory),
                check_status,
                *_compare_quarantined_steps(inventory, address),
            ),
        )

    names = peer_manager_names(inventory)
    hosts = join_names(names) if names else "a former manager"
    recover_managers = RecoveryStep(
        text=f"Recover the managers first. Run this command on {hosts}", commands=("shoald recover",)
    )
    return RecoveryAdvice(
        diagnosis="This host is a worker and stores no cluster state.",
        steps=(recover_managers, _rejoin_later_step(inventory)),
    )


def _rejoin_later_step(inventory: RecoveryInventory) -> RecoveryStep:
    commands = (STOP_COMMAND, f"{format_shoald_command(inventory)} rejoin MANAGER", START_COMMAND)
    return RecoveryStep(
        text="If the managers have new addresses after recovery, run these commands on this host",
        commands=commands,
    )


def _compare_quarantined_steps(inventory: RecoveryInventory, address: str) -> Iterator[RecoveryStep]:
    """Yield the step to compare quarantined logs with the running swarm.

    The managers' CA differs from the one in those logs, so this host cannot authenticate as a manager.
    """
    # Skip empty logs, which come from managers that had only just joined.
    quarantined = [
        log.directory.name
        for log in inventory.quarantined_logs
        if log.report is not None and log.report.objects
    ]
    if not quarantined or inventory.node is None:
        return
    verb, pronoun = (
        choose_plural(len(quarantined), "was", "were"),
        choose_plural(len(quarantined), "it", "them"),
    )
    promote = f"`shoal node promote {inventory.node.node_id}`"
    yield RecoveryStep(
        text=(
            f"{join_names(quarantined)} {verb} quarantined on this host. Only a manager can compare "
            f"{pronoun} with the cluster state. Run {promote} on {strip_default_port(address)}, then check "
            "again on this host"
        ),
        commands=(f"{format_shoald_command(inventory)} recover",),
    )


def advise_restore(inventory: RecoveryInventory) -> RecoveryAdvice:
    """Return fallback advice for when the local log is missing or corrupt and no leader is known."""
    advice = _choose_restore_source(inventory)
    if inventory.is_certificate_expired and inventory.managers and is_log_corrupt(inventory):
        first = replace(
            reset_log_step(inventory),
            text=(
                "This node's certificate has expired, so it cannot query the other managers. If they have "
                "a leader, start with an empty Raft log to get a new certificate and resync all data"
            ),
        )
        return replace(advice, steps=(first, *advice.steps))
    if inventory.node is None and not inventory.managers and inventory.worker_node_id:
        # The `swarm` directory was lost, and with it the list of managers.
        join = join_swarm_step(inventory, "MANAGER")
        first = replace(join, text=f"If other managers are still running, no recovery is needed. {join.text}")
        return replace(advice, steps=(first, *advice.steps))
    return advice


def _choose_restore_source(inventory: RecoveryInventory) -> RecoveryAdvice:
    """Return advice to recover from another manager, a quarantined log or a snapshot."""
    log_problem = "This host has no Raft log."
    if inventory.log is not None:
        log_problem = f"The local Raft log is unreadable ({inventory.log.problem})."
    others = [name for name, response in inventory.responses.items() if isinstance(response, ManagerReport)]
    if others:
        step = RecoveryStep(
            text=f"Recover from a surviving manager. Run this command on {join_names(others)}",
            commands=("shoald recover",),
        )
        return RecoveryAdvice(diagnosis=log_problem, steps=(step,))

    logs = {log.directory.name: log.report for log in inventory.quarantined_logs if log.report is not None}
    # Prefer a log, which has the latest writes, unless the swarm kept running after the log was quarantined
    # and took a newer snapshot.
    has_newer_snapshot = bool(inventory.snapshots) and _is_snapshot_newer(inventory.snapshots[0], logs)
    if logs and not has_newer_snapshot:
        return RecoveryAdvice(diagnosis=log_problem, steps=tuple(_restore_quarantined_steps(inventory, logs)))
    if not inventory.snapshots:
        diagnosis = f"{log_problem} No snapshots were found."
        return RecoveryAdvice(diagnosis=diagnosis, steps=tuple(_search_other_hosts_steps(inventory)))
    steps = [*_restore_snapshot_steps(inventory)]
    if logs:
        text = "Then check the quarantined logs for changes that are missing from the cluster"
        steps.append(RecoveryStep(text=text, commands=(f"{format_shoald_command(inventory)} recover",)))
    return RecoveryAdvice(diagnosis=log_problem, steps=tuple(steps))


def _restore_quarantined_steps(
    inventory: RecoveryInventory, logs: dict[str, ManagerReport]
) -> Iterator[RecoveryStep]:
    """Yield the steps to recover from a quarantined log."""
    if inventory.managers and inventory.node is not None:
        yield update_addresses_step(inventory)
    best = find_complete_log(logs)
    if not best:
        differences = "; ".join(describe_log_differences(logs))
        yield RecoveryStep(
            text=f"Choose a quarantined log to restore. No single log contains all changes: {differences}"
        )
        best = next(iter(logs))
    prefix = f"{format_if_lost(list(inventory.managers))}, restore" if inventory.managers else "Restore"
    yield RecoveryStep(
        text=f"{prefix} quarantined log {best}",
        commands=(f"{format_shoald_command(inventory)} quarantine restore {best}", START_COMMAND),
    )
    yield from _other_node_steps(inventory)


def _search_other_hosts_steps(inventory: RecoveryInventory) -> Iterator[RecoveryStep]:
    """Yield the steps to look for surviving state on other hosts, when this one has none."""
    hosts = "any other former manager"
    names = peer_manager_names(inventory)
    if names:
        hosts = f"{join_names(names)}, or on {hosts}"
    yield RecoveryStep(text=f"Run this command on {hosts}", commands=("shoald recover",))
    if inventory.node is not None:
        yield _rejoin_later_step(inventory)
    copied = SavedSnapshot(path=Path("FILE"), is_encrypted=False)
    yield RecoveryStep(
        text="If you have a snapshot elsewhere, copy it to this host and restore it",
        commands=_restore_commands(inventory, copied),
    )
    yield from _other_node_steps(inventory)


def _is_snapshot_newer(snapshot: SavedSnapshot, logs: Mapping[str, ManagerReport]) -> bool:
    """Return True if the snapshot is newer than all the quarantined logs.

    Encrypted snapshots are compared by timestamp.
    """
    report = snapshot.report
    if report is None:
        # Only the file name of an encrypted snapshot is readable. Both names contain a timestamp.
        snapshot_time = _digits(snapshot.path.name.rpartition("-")[2])
        return all(_digits(name) < snapshot_time for name in logs)
    for log in logs.values():
        # A snapshot does not record the term of its last entry, so use the log's.
        entry = (log.last_entry[0], report.last_entry[1])
        if includes_log(log, replace(report, last_entry=entry)):
            return False
    return True


def _digits(text: str) -> str:
    return "".join(filter(str.isdigit, text))


def _restore_snapshot_steps(inventory: RecoveryInventory) -> Iterator[RecoveryStep]:
    """Yield the steps to restore the newest snapshot."""
    newest = inventory.snapshots[0]
    if inventory.managers:
        hosts = join_names(peer_manager_names(inventory) or ["another manager"])
        yield RecoveryStep(
            text=(
                "A manager's Raft log is more recent than any snapshot. If possible, run this command on "
                f"{hosts}"
            ),
            commands=("shoald recover",),
        )
        if inventory.node is not None:
            yield _rejoin_later_step(inventory)
    commands = _restore_commands(inventory, newest)
    yield RecoveryStep(
        text=f"Restore the latest local snapshot, taken on {format_snapshot_time(newest.path)}",
        commands=commands,
    )
    gets_new_ca = any("--new-ca" in command for command in commands)
    yield from _other_node_steps(inventory, has_other_ca=newest.has_other_ca or gets_new_ca)


def _restore_commands(inventory: RecoveryInventory, snapshot: SavedSnapshot) -> tuple[str, ...]:
    """Return the commands that restore a snapshot, reusing the ID of the node whose containers run here."""
    commands = [*stop_commands(inventory)]
    if inventory.node is not None:
        # `restore` rejects a state directory that already has a cluster. Move the old data instead of
        # deleting it, because its certificate may be needed.
        commands.append(f"mv {quote(str(inventory.data_dir / 'swarm'))} {quote(str(inventory.spare_path))}")

    restore = f"{format_shoald_command(inventory)} restore {quote(str(snapshot.path))}"
    if snapshot.is_encrypted:
        restore += " --identity KEYFILE"
    restore += f" --advertise-addr {local_advertise_addr(inventory) or 'ADDRESS'}"
    if snapshot.has_node and inventory.worker_node_id:
        restore += f" --node {inventory.worker_node_id}"
    # With an external CA, the restore needs either a previously issued certificate or a new CA.
    if not snapshot.has_ca_key:
        has_certificate = (
            inventory.node is not None and inventory.is_manager and not inventory.is_certificate_expired
        )
        certificate_dir = inventory.spare_path if has_certificate else snapshot.certificate_dir
        restore += " --new-ca" if certificate_dir is None else f" --certificate {quote(str(certificate_dir))}"
    return (*commands, restore, START_COMMAND)


def _other_node_steps(inventory: RecoveryInventory, *, has_other_ca: bool = False) -> Iterator[RecoveryStep]:
    """Yield the steps to run on the other nodes after this host is recovered."""
    address = strip_default_port(local_advertise_addr(inventory)) or "ADDRESS"
    if has_other_ca:
        yield RecoveryStep(
            text=(
                "The other nodes trust a different CA. Run these commands on each of them. Their "
                f"containers keep running. {format_token_hint('this host')}"
            ),
            commands=(STOP_COMMAND, f"shoald rejoin --token TOKEN {address}", START_COMMAND),
        )
        return
    yield RecoveryStep(
        text=(
            "Run this command on every other node before restarting its daemon. Skip workers that already "
            "list this address as a manager"
        ),
        commands=(f"shoald rejoin {address}",),
    )
