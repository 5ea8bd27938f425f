"""`shoald recover`: lists the surviving swarm state, and prints the recovery commands for each host.

The command is read-only. `inventory` collects the facts, and `advice` derives the steps without I/O. The
printed commands can be pasted as is.
"""

import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import click

from node_agent.config import Config
from node_agent.host_tools.errors import fail
from node_agent.host_tools.find_daemon import DaemonNotInspectable, find_running_daemons, resolve_config
from node_agent.host_tools.recovery.advice import diagnose_recovery
from node_agent.host_tools.recovery.advice_model import (
    RecoveryAdvice,
    format_log_history,
    format_recoveries,
    format_snapshot_time,
)
from node_agent.host_tools.recovery.inventory import STATE_NOT_LOADED, RecoveryInventory, collect_inventory
from node_agent.state.damage import CorruptFileError
from node_agent.state.key_files import KeyFiles
from node_agent.state.keylock import WrongUnlockKey
from shoal_common.api.contracts import ManagerReport
from shoal_common.api.errors import Forbidden, NoLeader, ShoalError
from shoal_common.text.escape import escape_control_chars
from shoal_common.text.humanize import format_count


def _format_error(error: ShoalError) -> str:
    match error:
        case Forbidden():
            return "reachable (status is available to managers only)"
        case NoLeader():
            return f"reachable, but {STATE_NOT_LOADED}"
        case _:
            return str(error)


def format_report(inventory: RecoveryInventory, advice: RecoveryAdvice) -> Iterator[str]:
    """Yield the lines of the report."""
    yield "Surviving state"
    if inventory.log is not None:
        yield f"  Raft log on {inventory.name}: {format_log_history(inventory.log)}"
    for log in inventory.quarantined_logs:
        yield f"  quarantined log {log.directory.name}: {format_log_history(log)}"
    if inventory.snapshots:
        newest = inventory.snapshots[0].path
        snapshots = format_count(len(inventory.snapshots), "snapshot")
        yield f"  {snapshots} in {newest.parent}, latest taken on {format_snapshot_time(newest)}"
    for name, response in inventory.responses.items():
        yield f"  {_format_manager_line(inventory, name, response)}"
    if not (inventory.log or inventory.quarantined_logs or inventory.snapshots or inventory.responses):
        yield "  none on this host"
    yield ""

    yield advice.diagnosis
    for number, step in enumerate(advice.steps, start=1):
        yield f"{number}. {step.text}{':' if step.commands else '.'}"
        for command in step.commands:
            yield f"    {command}"


def _format_manager_line(
    inventory: RecoveryInventory, name: str, response: ManagerReport | ShoalError
) -> str:
    """Format the report line for another manager."""
    address = inventory.managers[name]
    if inventory.node is not None and address == inventory.node.advertise_addr:
        return f"{name}: previously at {address}, which is now this host's address"
    label = name if name == address else f"{name} ({address})"
    if isinstance(response, ManagerReport):
        return f"{label}: last index {response.last_entry[1]}{format_recoveries(response.recoveries)}"
    return f"{label}: {_format_error(response)}"


@contextmanager
def _show_progress_if_slow(text: str) -> Iterator[None]:
    """Show `text` on the terminal if the block takes longer than a second."""
    done = threading.Event()

    def show() -> None:
        if not done.wait(1.0):
            click.echo(text, err=True, nl=False)
            done.wait()
            # Erase the progress line.
            click.echo("\r\033[K", err=True, nl=False)

    thread = threading.Thread(target=show)
    if sys.stderr.isatty():
        thread.start()
    try:
        yield
    finally:
        done.set()
        if thread.ident is not None:
            thread.join()


@click.command("recover")
@click.option("--unlock", is_flag=True, help="Prompt for the unlock key to read a locked manager's Raft log.")
@click.option(
    "--snapshots",
    type=click.Path(path_type=Path),
    metavar="DIR",
    help="Snapshot directory (default: the manager's snapshot location).",
)
@click.pass_obj
def recover(config: Config, *, unlock: bool, snapshots: Path | None) -> None:
    """Show the surviving cluster state and the recovery steps.

    Inspects this host's Raft log, quarantined logs and snapshots, and queries the known managers. Makes no
    changes, and does not require a running daemon.
    """
    key = ""
    if unlock:
        key = str(click.prompt("Please enter unlock key", hide_input=True, err=True))
    try:
        # Without --data-root, use the running daemon's configuration.
        if config.data_root == Config().data_root:
            config = resolve_config(config, find_running_daemons())
        root = config.data
        keys = KeyFiles(root / "swarm")
        if key and keys.is_locked:
            keys.validate_lock_file()
            keys.unlock(key)
        with _show_progress_if_slow("Querying managers..."):
            inventory = collect_inventory(
                root, now=time.time_ns(), unlock=(lambda: key) if key else None, snapshots=snapshots
            )
    except PermissionError as permission_error:
        fail(f"cannot read {permission_error.filename}: permission denied. Run the command as root")
    except (WrongUnlockKey, DaemonNotInspectable, CorruptFileError) as error:
        fail(str(error))
    for line in format_report(inventory, diagnose_recovery(inventory)):
        click.echo(escape_control_chars(line))
