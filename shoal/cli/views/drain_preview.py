"""Output of `node update --availability drain --dry-run`.

Shows which tasks cannot be rescheduled and which services would be unavailable during maintenance.
"""

from collections.abc import Iterator

from shoal.client.connection.client import Json

MAX_REJECTING_NODES = 3
"""Maximum number of rejecting nodes listed per task. The closest matches come first."""


def format_drain_preview(preview: Json) -> Iterator[str]:
    """Yield lines with each task's outcome, each service's availability, and what becomes of the data."""
    yield from _format_tasks(preview)
    if copies := preview.get("Copies"):
        yield f"Data on {preview['Node']}:"
        yield from (
            f"  {copy['Description']} {describe_copy_outcome(copy, preview['Node'])}" for copy in copies
        )


def describe_copy_outcome(copy: Json, node: str) -> str:
    if copy["Node"]:
        return f"moves to {copy['Node']}"
    if copy["Reason"]:
        return f"stays on {node}: {copy['Reason']}"
    return f"stays on {node}" + (", unless you drain it with --move-volumes" if copy["IsMovable"] else "")


def _format_tasks(preview: Json) -> Iterator[str]:
    tasks, services = preview["Tasks"], preview["Services"]
    if not tasks:
        yield f"{preview['Node']} has no tasks"
        return
    yield f"Effect of draining {preview['Node']} ({preview['Order']}):"
    width = max(len(str(row["Name"])) for row in [*tasks, *services])
    for task in tasks:
        interrupted = "interrupted, and " if task.get("InterruptsJob") else ""
        yield f"  {task['Name']:<{width}}  {interrupted}{_describe_outcome(task)}"
        for node in task["Nodes"][:MAX_REJECTING_NODES]:
            yield from (f"  {'':<{width}}    {text}" for text in node["Refused"])
    if services:
        yield "Availability during the drain:"
    for service in services:
        yield f"  {service['Name']:<{width}}  {_describe_availability(service)}"


def _describe_outcome(task: Json) -> str:
    """Describe the drain's effect on a task. Unknown outcomes from a newer daemon are shown verbatim."""
    reason = f": {task['Reason']}" if task["Reason"] else ""
    match task["Outcome"]:
        case "moves":
            left = f" without the data in {', '.join(task['LeftData'])}" if task.get("LeftData") else ""
            return f"rescheduled to {task['Node']}{left}{reason}"
        case "stays":
            return f"keeps running (no eligible node for a replacement){reason}"
        case "held":
            return f"keeps running, {task['Reason']}"
        case "finishes":
            return f"keeps running until the job has finished{reason}"
        case "waits":
            return f"stopped (replacement stays pending){reason}"
        case "ends":
            return f"stopped (not replaced){reason}"
        case other:
            return f"{other}{reason}"


def _describe_availability(service: Json) -> str:
    """Describe the service's availability while its tasks are rescheduled."""
    if service["Away"]:
        return "unavailable"
    return f"{service['LeastTasks']} of {service['RunningTasks']} tasks ready"
