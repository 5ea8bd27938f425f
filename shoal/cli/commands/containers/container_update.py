"""`update`: changes the resource limits of running containers.

Use `service update` for tasks, because an updated container would eventually be replaced by one with the old
limits.
"""

from shoal.cli.cmdutil.batch import run_for_each
from shoal.cli.framework.command import Command, Names
from shoal.cli.session import Session
from shoal.client.errors import CliError
from shoal.client.flags.container import FIELD_PATHS, OTHER_FLAGS
from shoal.client.flags.parser import ParsedArguments

UPDATABLE_FLAGS = frozenset(
    (
        *(
            "blkio-weight",
            "cpu-period",
            "cpu-quota",
            "cpu-rt-period",
            "cpu-rt-runtime",
            "cpu-shares",
            "cpus",
            "cpuset-cpus",
            "cpuset-mems",
        ),
        *("memory", "memory-reservation", "memory-swap", "pids-limit", "restart"),
    )
)
"""Flags of `run` that can be changed on a running container."""


def _update(session: Session, parsed: ParsedArguments) -> None:
    """Update containers. Only the specified settings are sent, and the engine keeps the rest."""
    flags = parsed.flags
    if not flags.has_any(*UPDATABLE_FLAGS):
        raise CliError("you must provide one or more flags when using this command")
    body = {
        field_path.removeprefix("HostConfig."): flags.value(flag.name)
        for flag, field_path in FIELD_PATHS.items()
        if flag.name in flags
    }
    # These two flags need special handling.
    if "memory-swap" in flags:
        body["MemorySwap"] = flags.value("memory-swap")
    if "restart" in flags:
        body["RestartPolicy"] = flags.value("restart")
    run_for_each(
        session,
        parsed.args,
        lambda name: session.report_warnings(session.client.post(f"/containers/{name}/update", body)),
    )


update = Command(
    "update",
    _update,
    help="Update the resource limits of one or more containers",
    arguments="CONTAINER [CONTAINER...]",
    flags=tuple(flag for flag in (*FIELD_PATHS, *OTHER_FLAGS) if flag.name in UPDATABLE_FLAGS),
    complete="container",
    names=Names("container", "advise", "service update"),
)
