"""Runs post-start and pre-stop lifecycle hooks inside a task's container."""

from collections.abc import Awaitable, Callable, Sequence

from shoal_common.aio.supervise import wait_first
from shoal_common.api.errors import describe_error
from shoal_common.api.services.hooks import Hook
from worker.interfaces import EngineError, EngineUnavailable
from worker.tasks.context import RunnerContext

# The directory and command are passed as positional arguments, so they need no quoting.
_CHDIR_SCRIPT = 'cd -- "$1" && shift && exec "$@"'
_KILLED = 137


async def run_hooks(
    context: RunnerContext,
    container_id: str,
    hooks: Sequence[Hook],
    wait_abort: Callable[[], Awaitable[object]],
    *,
    has_shut_down: Callable[[], Awaitable[bool]] | None = None,
) -> str:
    """Run hooks in order and return the first error, or an empty string if all succeed.

    A hook that is still running when `wait_abort` returns is killed. A hook such as `redis-cli shutdown` dies
    with its container, which is no error if `has_shut_down` returns True. Raises EngineUnavailable, after
    which the call can be retried.
    """
    # Returned if `wait_abort` finishes first.
    error = "timed out and was killed"

    async def run() -> None:
        nonlocal error
        failure = ""
        for hook in hooks:
            if failure := await _run_hook(context, container_id, hook, has_shut_down):
                break
        error = failure

    await wait_first(run, wait_abort)
    return error


async def _run_hook(
    context: RunnerContext, container_id: str, hook: Hook, has_shut_down: Callable[[], Awaitable[bool]] | None
) -> str:
    try:
        await context.standstills.wait_thawed(container_id)
        result = await context.engine.exec(container_id, build_hook_command(hook), user=hook.user)
    except EngineUnavailable:
        raise
    except EngineError as error:
        return describe_error(error)
    if not result.exit_code or (result.exit_code == _KILLED and has_shut_down and await has_shut_down()):
        return ""
    return f"exit code {result.exit_code}: {result.output}".rstrip(": ")


def build_hook_command(hook: Hook) -> tuple[str, ...]:
    """Return the argv for a hook. Variables need `env` in the container, and a working directory `sh`."""
    argv = (*hook.command, *hook.args)
    if hook.env:
        argv = ("env", *hook.env, *argv)
    if hook.dir:
        argv = ("/bin/sh", "-c", _CHDIR_SCRIPT, "sh", hook.dir, *argv)
    return argv
