"""Data types and formatting helpers for the advice that `shoald recover` prints."""

import datetime
from collections.abc import Sequence
from pathlib import Path
from shlex import quote

from msgspec import Struct

from node_agent.config import Config
from node_agent.host_tools.recovery.inventory import LocalLog, RecoveryInventory
from shoal_common.api.contracts import ManagerReport
from shoal_common.api.errors import ShoalError
from shoal_common.api.operations.recoveries import Recovery
from shoal_common.api.specs import SECOND
from shoal_common.text.humanize import join_names

LOCAL_NAME = "this host"


START_COMMAND = "systemctl start shoald"


STOP_COMMAND = "systemctl stop shoald"


class RecoveryStep(Struct, frozen=True, kw_only=True):
    """One instruction, and the commands that carry it out."""

    text: str
    commands: tuple[str, ...] = ()


class RecoveryAdvice(Struct, frozen=True, kw_only=True):
    diagnosis: str
    steps: tuple[RecoveryStep, ...] = ()


def local_report(inventory: RecoveryInventory) -> ManagerReport | None:
    """Return the report derived from the local Raft log, or None if the log is unreadable."""
    return None if inventory.log is None else inventory.log.report


def local_advertise_addr(inventory: RecoveryInventory) -> str:
    """Return this node's advertised address, or an empty string if it is not in a swarm."""
    return "" if inventory.node is None else inventory.node.advertise_addr


def all_reports(inventory: RecoveryInventory) -> dict[str, ManagerReport]:
    local = local_report(inventory)
    if local is None:
        return peer_reports(inventory)
    return {LOCAL_NAME: local, **peer_reports(inventory)}


def peer_reports(inventory: RecoveryInventory) -> dict[str, ManagerReport]:
    """Return the reports of the other managers that responded, by name.

    Excludes responses from this host itself, which may have taken over a lost manager's address.
    """
    reports = {}
    for name, response in inventory.responses.items():
        if isinstance(response, ManagerReport) and inventory.managers.get(name) != local_advertise_addr(
            inventory
        ):
            reports[name] = response
    return reports


def is_wrong_cluster(response: ManagerReport | ShoalError | None) -> bool:
    """Return True if the manager that responded belongs to another cluster."""
    return isinstance(response, ShoalError) and response.code == "wrong_cluster"


def peer_manager_names(inventory: RecoveryInventory) -> list[str]:
    """Return the other managers' names, unless their address now leads here or to another cluster."""
    names = []
    for name, address in inventory.managers.items():
        if address != local_advertise_addr(inventory) and not is_wrong_cluster(inventory.responses.get(name)):
            names.append(name)
    return names


def stop_commands(inventory: RecoveryInventory) -> tuple[str, ...]:
    return (STOP_COMMAND,) if inventory.is_running else ()


def format_shoald_command(inventory: RecoveryInventory) -> str:
    """Return the shoald command, with `--data-root` if the state directory is not the default."""
    if inventory.data_dir == Path(Config().data_root):
        return "shoald"
    return f"shoald --data-root {quote(str(inventory.data_dir))}"


def strip_default_port(address: str) -> str:
    return address.removesuffix(":2377")


def choose_plural(count: int, singular: str, plural: str) -> str:
    return singular if count == 1 else plural


def format_if_lost(names: Sequence[str]) -> str:
    lost = choose_plural(
        len(names),
        "is permanently down or has lost its Raft log",
        "are permanently down or have lost their Raft logs",
    )
    return f"If {join_names(names)} {lost} (check with `shoald recover` there)"


def format_snapshot_time(path: Path) -> str:
    """Format the timestamp in a snapshot's file name."""
    stamp = path.name.partition(".snap")[0].rpartition("-")[2]
    return f"{stamp[:4]}-{stamp[4:6]}-{stamp[6:8]} {stamp[9:11]}:{stamp[11:13]} UTC"


def format_log_history(log: LocalLog) -> str:
    """Describe a log's last index and forced recoveries, or why it is unreadable."""
    if log.report is None:
        return log.problem
    return f"last index {log.report.last_entry[1]}{format_recoveries(log.report.recoveries)}"


def format_recoveries(recoveries: Sequence[Recovery]) -> str:
    """Format forced recoveries as a suffix, such as ", forced on 2026-12-22 18:03 UTC from 48"."""
    text = ""
    for recovery in recoveries:
        timestamp = datetime.datetime.fromtimestamp(recovery.at / SECOND, datetime.UTC)
        text += f", force-recovered on {timestamp:%Y-%m-%d %H:%M} UTC at index {recovery.index}"
    return text
