"""Formatting of the daemon's service and task explanations for `why`, `status` and failed waits.

The daemon explains each task and, for a pending task, each node that rejects it. To avoid repetition, tasks
with the same reasons share a paragraph, and nodes with the same reason share a line:

    web.1, web.2 and web.3, pending (desired: running):
      no suitable node
        constraint: node.labels.disk==ssd; m1 has no such label (same for m2, w1, w2 and 26 more nodes)
"""

import re
from collections.abc import Iterator, Sequence

from shoal.cli.text_width import display_width, wrap_words
from shoal.client.connection.client import Json
from shoal.client.util.humanize import format_time_ago, utc_now
from shoal.client.util.names import natural_sort_key, short_id
from shoal_common.text.humanize import format_count, join_names
from shoal_common.text.suggestion import Suggestion

MAX_LISTED_NAMES = 3
"""Number of task or node names listed before a group is abbreviated."""
_TASK_ID = re.compile(r"\btask [a-z0-9]{25}\b")


def format_task_summary(explanation: Json) -> str:
    """Return the service's ready or completed task count, such as "2 of 3 tasks ready"."""
    ready, desired = explanation["RunningTasks"], explanation["DesiredTasks"]
    if "CompletedTasks" in explanation:
        running = f", {ready} running" if ready else ""
        return f"{explanation['CompletedTasks']} of {desired} tasks completed{running}"
    surplus = f", and {ready - desired} more during the rollout" if ready > desired else ""
    return f"{min(ready, desired)} of {desired} tasks ready{surplus}"


def format_remediation(problem: Json) -> str:
    """Return a problem's remediation, or "". Its text often makes no sense without its command."""
    remediation = problem.get("Cure") or {}
    return ": ".join(filter(None, (remediation.get("Text"), remediation.get("Command"))))


def format_problem_details(problem: Json, width: int = 0, *, indent: str = "  ") -> Iterator[str]:
    """Yield the indented lines that follow a problem's title, wrapped at `width` unless it is 0.

    The remediation's command stays in one line, so that it can be copied.
    """
    for text in filter(None, (problem.get("Reason"), problem.get("Meanwhile"))):
        yield from wrap_words(f"{indent}{text}", width)
    if not (remediation := format_remediation(problem)):
        return
    command = problem["Cure"].get("Command") or ""
    if not width or display_width(indent + remediation) <= width or remediation == command:
        yield indent + remediation
        return
    yield from wrap_words(indent + remediation.removesuffix(command).rstrip(), width)
    if command:
        yield f"{indent}  {command}"


def format_service_explanation(explanation: Json, *, max_node_lines: int) -> Iterator[str]:
    """Yield the lines of a service's explanation. `max_node_lines` is per paragraph; 0 is unlimited."""
    yield f"{explanation['Name']}: {format_task_summary(explanation)}"
    problem_lines = list[str]()
    for problem in explanation.get("Troubles") or ():
        if (problem.get("Cure") or {}).get("Code") == "explain_service":
            problem = {**problem, "Cure": None}  # noqa: PLW2901 - it recommends this very command
        problem_lines += (f"  {line}" for line in (problem["Title"], *format_problem_details(problem)))
    yield from problem_lines
    for reason in explanation.get("Reasons") or ():
        if not any(reason in line for line in problem_lines):
            yield f"  {reason}"
    for line in format_node_rejections(explanation.get("Nodes") or (), limit=max_node_lines):
        yield f"    {line}"
    for tasks in group_tasks_by_reason(explanation.get("Tasks") or ()):
        for line in format_task_explanation(*tasks, max_node_lines=max_node_lines):
            yield f"  {line}"
    if more := explanation.get("MoreTasks"):
        yield f"  and {format_count(more, 'more task')}: {Suggestion('service ps', explanation['Name'])}"
    yield from (f"  {data['Message']}" for data in explanation.get("Data") or ())


def format_connection(connection: Json) -> Iterator[str]:
    """Yield the verdict of `service why --to`, its causes, and what was tried."""
    host, address = connection["Host"], connection["Address"]
    verdict = {True: "reaches", False: "cannot reach", None: "could not try"}[connection["Reachable"]]
    yield f"{connection['Name']} {verdict} {f'[{host}]' if ':' in host else host}:{connection['Port']}"
    yield from (f"  {cause['Message']}" for cause in connection["Causes"])
    if connection["Task"]:
        yield f"  tried {f'{address} ' if address else ''}from task {connection['Task']}"


def format_task_explanation(task: Json, *others: Json, max_node_lines: int) -> Iterator[str]:
    """Yield the explanation for a task, or for a group of tasks with the same reasons."""
    if others:
        subject, reasons = _format_task_names([task, *others]), _normalize_reasons(task)
    else:
        subject, reasons = f"{_format_task_name(task)} ({short_id(task['ID'])})", task.get("Reasons") or ()
    ends = [each["EndedAt"] for each in (task, *others) if "EndedAt" in each]
    age = f" {format_time_ago(max(ends), now=utc_now()).lower()}" if ends else ""
    yield f"{subject}, {task['State']}{age} (desired: {task['DesiredState']}):"
    for reason in reasons:
        yield f"  {reason}"
    for line in format_node_rejections(task.get("Nodes") or (), limit=max_node_lines):
        yield f"    {line}"


def group_tasks_by_reason(tasks: Sequence[Json]) -> list[list[Json]]:
    """Group tasks that have the same state, reasons and node rejections."""
    groups: dict[object, list[Json]] = {}
    for task in tasks:
        rejections = tuple((node.get("Hostname", ""), *node["Refused"]) for node in task.get("Nodes") or ())
        key = (task.get("State"), task.get("DesiredState"), _normalize_reasons(task), rejections)
        groups.setdefault(key, []).append(task)
    return list(groups.values())


def _normalize_reasons(task: Json) -> tuple[str, ...]:
    """Return the task's reasons with task IDs and its node name masked, for comparison across tasks."""
    reasons = []
    for reason in task.get("Reasons") or ():
        text = _TASK_ID.sub("the previous task", reason)
        if node := task.get("Node"):
            # `m1` must not match within `m10` or `www.m1`.
            text = re.sub(rf"(?<![\w.-])(node )?{re.escape(node)}(?![\w-])", "its node", text)
        reasons.append(text)
    return tuple(reasons)


# -- node rejections -----------------------------------------------------------------------------------------
def format_node_rejections(nodes: Sequence[Json], *, limit: int) -> Iterator[str]:
    """Yield one line per distinct reason why nodes reject a task, using the first node's message."""
    by_reason: dict[str, list[tuple[str, str]]] = {}
    for node in nodes:
        name = node.get("Hostname", "")
        for reason in node["Refused"]:
            by_reason.setdefault(_mask_node_name(reason, name), []).append((name, reason))

    groups = list(by_reason.values())
    # A limit of 0 means unlimited.
    listed_groups = groups[: limit or None]
    for (_, reason), *others in listed_groups:
        if not others:
            yield reason
            continue
        names = sorted((name for name, _ in others), key=natural_sort_key)
        yield f"{reason} (same for {_join_abridged_names(names, 'more nodes', show_all=not limit)})"

    if len(groups) > len(listed_groups):
        omitted = _collect_node_names(groups) - _collect_node_names(listed_groups)
        # The omitted groups may contain only nodes that were already listed under another reason.
        remainder = format_count(len(omitted), "more node") if omitted else "more reasons"
        yield f"and {remainder} (use --nodes 0 to show all)"


def _collect_node_names(groups: Sequence[Sequence[tuple[str, str]]]) -> set[str]:
    return {name for group in groups for name, _ in group}


def _mask_node_name(text: str, name: str) -> str:
    """Mask the node name in a reason, for comparison across nodes."""
    if not name:
        return text
    return re.sub(rf"(?<![\w.-]){re.escape(name)}(?![\w-])", "it", text)


# -- names ---------------------------------------------------------------------------------------------------
def _format_task_name(task: Json) -> str:
    """Return a task's display name. Tasks of global services are identified by node."""
    service, _, slot = task["Name"].rpartition(".")
    if task.get("Node") and not slot.isdecimal():
        return f"{service} on {task['Node']}"
    return str(task["Name"])


def _format_task_names(tasks: Sequence[Json]) -> str:
    """Join task names without repeating the service name, as in "web on n1, n2 and n3"."""
    first, *others = sorted({_format_task_name(task) for task in tasks}, key=natural_sort_key)
    service, separator, _ = first.partition(" on ")
    if separator:
        nodes = [name.removeprefix(f"{service} on ") for name in others]
        return _join_abridged_names([first, *nodes], "more nodes")
    return _join_abridged_names([first, *others], "more")


def _join_abridged_names(names: Sequence[str], overflow_label: str, *, show_all: bool = False) -> str:
    """Return `a, b and c`, or `a, b, c and 9 more`."""
    items = list(names)
    if not show_all and len(names) > MAX_LISTED_NAMES + 1:  # never abbreviate a single name as "1 more"
        items = [*names[:MAX_LISTED_NAMES], f"{len(names) - MAX_LISTED_NAMES} {overflow_label}"]
    return join_names(items)
