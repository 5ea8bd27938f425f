"""Text rendering of a migration plan, for readers who are new to Shoal."""

import re
import textwrap
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import zip_longest
from typing import Any

from node_agent.host_tools.adoption.inventory import Inventory, NetworkRow, ServiceRow
from node_agent.host_tools.adoption.plan import JOB_MODES, MigrationPlan
from node_agent.host_tools.adoption.plan_entries import PlanEntry
from shoal_common.text.escape import escape_control_chars

MAX_TEXT_WIDTH = 110
"""Lines are wrapped at this column even on wider terminals."""
GAP = "  "
MAX_CELL_WIDTH = 24
"""Longer table cells wrap onto the next line."""
_UNBREAKABLE = re.compile(r"`[^`]*`|\b\d+ (?:s|MiB)\b")
_NBSP = "\N{NO-BREAK SPACE}"
_WRAP_OPTIONS: Any = {"break_long_words": False, "break_on_hyphens": False}
INTRODUCTION = (
    "Shoal replaces Docker Swarm. It supports the same commands, stack files and API, and runs on your "
    "existing Docker engines."
)
UNCHANGED_ITEMS = (
    "Tasks are not restarted. Containers, volumes and in-memory state are preserved.",
    (
        "Nodes, services, networks, secrets and configs keep their IDs, names, labels and settings. "
        "Networks and tasks keep their addresses."
    ),
    "Stack files and commands work as before: `shoal service ls` is equivalent to `docker service ls`.",
    (
        "Until you run `shoal swarm adopt finish`, you can restore the old swarm with `shoal swarm adopt "
        "undo`. Doing so recreates all tasks."
    ),
)


def format_plan(plan: MigrationPlan, width: int) -> str:
    """Render the plan for a terminal of the given width."""
    blocks = (
        _wrap_paragraph(_format_verdict(plan), width),
        _wrap_paragraph(INTRODUCTION, width),
        *_format_inventory(plan.inventory, width),
        _format_section("IMPACT DURING MIGRATION", _format_entries(plan.impact, plan.inventory, width)),
        _format_section("UNCHANGED", (_wrap_item(text, width) for text in UNCHANGED_ITEMS)),
        _format_section("BEHAVIOR CHANGES", _format_entries(plan.differences, plan.inventory, width)),
        _format_section("POST-MIGRATION STEPS", _format_entries(plan.follow_ups, plan.inventory, width)),
        _format_section("BLOCKERS", _format_entries(plan.blockers, plan.inventory, width)),
        _wrap_paragraph(_format_next_steps(plan), width),
    )
    return "\n\n".join(escape_control_chars(block, keep="\n") for block in blocks if block)


def summarize_blockers(plan: MigrationPlan) -> str:
    """Return a one-line summary of the plan's blockers, or an empty string if there are none."""
    if not plan.blockers:
        return ""
    first, *others = plan.blockers
    more = f" (and {_format_count(len(others), 'more blocker')})" if others else ""
    hint = "No changes were made. Run `shoal swarm adopt plan` for suggested fixes"
    return f"{format_subject(first, plan.inventory)}: {first.text.rstrip('.')}{more}. {hint}"


def _format_verdict(plan: MigrationPlan) -> str:
    inventory = plan.inventory
    subject = (
        f"This swarm ({_format_count(len(inventory.nodes), 'node')}, "
        f"{_format_count(len(inventory.services), 'service')})"
    )
    if plan.blockers:
        return (
            f"{subject} cannot be migrated to Shoal yet. See the blockers at the end of this report. No "
            "changes were made."
        )
    return f"{subject} is ready to migrate to Shoal. This report describes the impact. No changes were made."


def _format_next_steps(plan: MigrationPlan) -> str:
    if plan.blockers:
        return "No changes were made. Resolve the blockers, then run `shoal swarm adopt plan` again."
    return (
        "No blockers found. No changes were made. To migrate, run `shoal swarm adopt save FILE`, then "
        "`shoal swarm adopt run`."
    )


# -- inventory -----------------------------------------------------------------------------------------------
def _format_inventory(inventory: Inventory, width: int) -> Iterator[str]:
    """Yield the node, service and network tables, then a list of the remaining objects."""
    nodes = []
    for node in inventory.nodes:
        state = node.availability if node.state == "ready" else node.state
        nodes.append((node.name, node.address, node.role, state, node.engine, _format_labels(node.labels)))
    services = []
    for service in inventory.services:
        placement = _format_placement(service, len(nodes))
        services.append(
            (service.name, service.mode, _format_task_counts(service), ", ".join(service.ports), placement)
        )
    networks = [
        (network.name, ", ".join(network.subnets), _format_network_flags(network))
        for network in inventory.networks
    ]
    yield "CURRENT SWARM\n" + _format_table(
        ("NODE", "ADDRESS", "ROLE", "STATE", "DOCKER", "LABELS"), nodes, width
    )
    yield _format_table(("SERVICE", "MODE", "TASKS", "PORTS", "RUNS ON"), services, width)
    yield _format_table(("NETWORK", "SUBNET", "KIND"), networks, width)

    stacks = [
        f"{name} ({_format_count(services, 'service')})"
        for name, services in sorted(inventory.stacks.items())
    ]
    lines = []
    for title, names in (("Stacks", stacks), ("Secrets", inventory.secrets), ("Configs", inventory.configs)):
        if names:
            lines.append(f"{title} ({len(names)}): {', '.join(names)}")
    settings = ", ".join(f"{name} {value}" for name, value in inventory.settings.items())
    lines.append(f"Settings: {settings}")
    yield "\n".join(_wrap_item(line, width) for line in lines)


def _format_labels(labels: Mapping[str, str]) -> str:
    return ", ".join(f"{name}={value}" if value else name for name, value in sorted(labels.items()))


def _format_task_counts(service: ServiceRow) -> str:
    if service.mode not in JOB_MODES:
        return f"{service.running}/{service.desired}"
    if service.running:
        return f"{service.completed} done, {service.running} running"
    return f"{service.completed} done"


def _format_placement(service: ServiceRow, node_count: int) -> str:
    if len(service.nodes) == node_count > 2 and set(service.nodes.values()) == {1}:
        return f"all {node_count} nodes"
    return ", ".join(name if tasks == 1 else f"{name} x{tasks}" for name, tasks in service.nodes.items())


def _format_network_flags(network: NetworkRow) -> str:
    flags = (
        ("ingress", network.ingress),
        ("attachable", network.attachable),
        ("internal", network.internal),
        ("encrypted", network.encrypted),
    )
    return ", ".join([network.driver, *(name for name, enabled in flags if enabled)])


# -- layout --------------------------------------------------------------------------------------------------
def _format_section(title: str, items: Iterable[str]) -> str:
    """Return a titled section, or an empty string if there are no items."""
    lines = tuple(items)
    return "\n".join((title, *lines)) if lines else ""


def _format_entries(entries: Sequence[PlanEntry], inventory: Inventory, width: int) -> Iterator[str]:
    for entry in entries:
        yield _wrap_item(f"{format_subject(entry, inventory)}: {entry.text.rstrip('.')}.", width)
        if entry.remediation:
            yield _wrap_item(f"-> {entry.remediation}", width, indent=2 * GAP)


def format_subject(entry: PlanEntry, inventory: Inventory) -> str:
    """Return an entry's subject, such as `Services api and web`."""
    kind = entry.kind[:1].upper() + entry.kind[1:]
    if len(entry.names) < 2:
        return " ".join((kind, *entry.names))
    if entry.kind == "service" and len(entry.names) == len(inventory.services):
        return f"All {len(entry.names)} services"
    return f"{kind}s {', '.join(entry.names[:-1])} and {entry.names[-1]}"


def _format_count(number: int, noun: str) -> str:
    return f"{number} {noun}" if number == 1 else f"{number} {noun}s"


def _wrap_paragraph(text: str, width: int) -> str:
    return _wrap(text, width, "", "")


def _wrap_item(text: str, width: int, *, indent: str = GAP) -> str:
    return _wrap(text, width, indent, indent + GAP)


def _wrap(text: str, width: int, initial_indent: str, subsequent_indent: str) -> str:
    """Wrap text without splitting commands (so they can be copied) or numbers from their units."""
    # `textwrap` does not break lines at a no-break space.
    protected = _UNBREAKABLE.sub(lambda match: match[0].replace(" ", _NBSP), text)
    lines = textwrap.wrap(
        protected,
        min(width, MAX_TEXT_WIDTH),
        initial_indent=initial_indent,
        subsequent_indent=subsequent_indent,
        **_WRAP_OPTIONS,
    )
    return "\n".join(lines).replace(_NBSP, " ")


def _format_table(header: Sequence[str], rows: Sequence[Sequence[str]], width: int) -> str:
    """Render a table. Long cells wrap, and the last column takes the remaining width."""
    all_rows = (header, *rows)
    cells = [
        [textwrap.wrap(cell, MAX_CELL_WIDTH, **_WRAP_OPTIONS) or [""] for cell in row[:-1]]
        for row in all_rows
    ]
    widths = [max(len(line) for cell in column for line in cell) for column in zip(*cells, strict=True)]
    used = sum(widths) + (len(widths) + 1) * len(GAP)
    # On a narrow terminal, overflowing reads better than one word per line.
    remaining = max(width - used, MAX_CELL_WIDTH // 2)
    lines = []
    for row, leading_cells in zip(all_rows, cells, strict=True):
        last = textwrap.wrap(row[-1], remaining, **_WRAP_OPTIONS)
        for line in zip_longest(*leading_cells, last, fillvalue=""):
            padded = (
                f"{part:<{column_width}}" for part, column_width in zip(line, (*widths, 0), strict=True)
            )
            lines.append(GAP + GAP.join(padded).rstrip())
    return "\n".join(lines)
