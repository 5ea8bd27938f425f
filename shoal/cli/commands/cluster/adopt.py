"""`shoal swarm adopt`: converts a running Docker Swarm without stopping its tasks.

The conversion modifies the host and requires root, so this command only execs `shoald`.
"""

import os
import sys
from collections.abc import Sequence
from pathlib import Path

from shoal.cli.commands.cluster.doctor import find_daemon_executable
from shoal.cli.framework.command import Command
from shoal.cli.session import Session
from shoal.client.flags.parser import ParsedArguments


class _DelegatedCommand(Command):
    """A command that passes its arguments to `shoald` without parsing or documenting them."""

    # `path` is unused because `shoald` prints its own usage.
    def run(self, session: Session, path: str, args: Sequence[str]) -> None:  # noqa: ARG002
        executable = find_daemon_executable(
            Path(sys.executable),
            session.env,
            "Run `shoal swarm adopt` on a manager of the swarm",
        )
        # exec discards buffered output.
        session.out.flush()
        os.execv(executable, [executable, "adopt", *args])


def _unused_handler(_: Session, __: ParsedArguments) -> None:
    """Never called, because `_DelegatedCommand.run` execs `shoald`."""


adopt = _DelegatedCommand(
    "adopt",
    _unused_handler,
    help="Migrate this host's Docker Swarm to Shoal without stopping its tasks",
    arguments="COMMAND",
    scope="host",
)
