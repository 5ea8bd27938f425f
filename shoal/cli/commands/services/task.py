"""`shoal task`: list and inspect individual tasks.

The Docker CLI has no such command group. Its equivalents, `inspect --type task` and `service logs TASK`, also
work.
"""

from shoal.cli.cmdutil.inspection import inspect_each
from shoal.cli.commands.services.service_logs import SERVICE_LOG_FLAGS, stream_task_logs
from shoal.cli.formatting.render import INSPECT_FORMAT
from shoal.cli.framework.command import Command, CommandGroup, LazyCommand, Names
from shoal.cli.session import Session
from shoal.cli.views.task_table import TASK_TABLE_FLAGS, resolve_task_filters, show_tasks
from shoal.client.flags.key_values import group_filters
from shoal.client.flags.parser import ParsedArguments


def _ls(session: Session, parsed: ParsedArguments) -> None:
    task_filters = resolve_task_filters(session, group_filters(parsed.flags.get_list("filter")))
    show_tasks(session, session.client.list("/tasks", task_filters), parsed.flags)


def _inspect(session: Session, parsed: ParsedArguments) -> None:
    inspect_each(session, parsed, lambda name: session.client.get(f"/tasks/{name}"), kind="Task")


def _logs(session: Session, parsed: ParsedArguments) -> None:
    stream_task_logs(session, parsed.flags, session.client.get(f"/tasks/{parsed.args[0]}"))


ls = Command(
    "ls",
    _ls,
    help="List tasks",
    flags=TASK_TABLE_FLAGS,
    aliases=("list",),
    names=Names("service", "resolve", limit=0),
)
inspect = Command(
    "inspect",
    _inspect,
    help="Show details of one or more tasks",
    arguments="TASK [TASK...]",
    flags=(INSPECT_FORMAT,),
    complete="task",
    names=Names("service", "resolve"),
)
logs = Command(
    "logs",
    _logs,
    help="Show task logs",
    arguments="TASK",
    flags=SERVICE_LOG_FLAGS,
    complete="task",
    names=Names("service", "resolve"),
)

group = CommandGroup(
    "task",
    {
        "inspect": inspect,
        "logs": logs,
        "ls": ls,
        "why": LazyCommand(
            "shoal.cli.commands.services.why", "task_why", "Explain why tasks are not running"
        ),
    },
    help="Inspect tasks",
    scope="cluster",
)
