"""Hot reload of a running task's secrets and configs."""

from collections.abc import Awaitable, Callable, Sequence

from shoal_common.aio.supervise import wait_first
from shoal_common.api.assignment import AssignedTask
from shoal_common.api.services.templates import TemplateError
from worker.interfaces import ContainerState, EngineError, EngineUnavailable
from worker.tasks.container_plan import InvalidTaskError
from worker.tasks.context import RunnerContext

RELOAD_COMMAND_TIMEOUT = 30.0
"""In seconds."""


async def reload_task_files(
    context: RunnerContext,
    task: AssignedTask,
    container: ContainerState,
    *,
    wait_stop_requested: Callable[[], Awaitable[object]],
) -> str:
    """Replace a running task's secrets and configs, then run the service's reload action.

    Returns an error message, or an empty string on success. Raises EngineUnavailable, after which the call
    can be retried.
    """
    try:
        await context.dependencies.reload(task, context.host, context.engine.find_process(container))
        return await _run_reload_action(context, container.id, task.reload_action, wait_stop_requested)
    except EngineUnavailable:
        raise
    except (EngineError, InvalidTaskError, TemplateError, OSError) as error:
        return f"hot reload failed: {error}"


async def _run_reload_action(
    context: RunnerContext,
    container_id: str,
    action: Sequence[str],
    wait_stop_requested: Callable[[], Awaitable[object]],
) -> str:
    """Send the reload signal or run the reload command. Return an error message, or an empty string."""
    kind, *args = action or ("NONE",)
    if kind == "NONE":
        return ""
    if kind == "SIGNAL":
        await context.engine.signal(container_id, args[0])
        return ""

    command = ("/bin/sh", "-c", args[0]) if kind == "CMD-SHELL" else tuple(args)
    error_prefix = f"files were updated, but reload command {' '.join(args)!r}"
    error = ""

    async def run() -> None:
        nonlocal error
        await context.standstills.wait_thawed(container_id)
        result = await context.engine.exec(container_id, command)
        if result.exit_code:
            error = f"{error_prefix} failed with exit code {result.exit_code}: {result.output}".rstrip(": ")

    if await wait_first(run, lambda: context.clock.sleep(RELOAD_COMMAND_TIMEOUT), wait_stop_requested) == 1:
        return f"{error_prefix} timed out after {RELOAD_COMMAND_TIMEOUT:.0f} s and was killed"
    return error
