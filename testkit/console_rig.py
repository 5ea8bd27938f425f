"""Runs `shoal console` against a daemon, as a user would, and captures the URL that it prints.

The console can also run against a fake swarm without containers.
"""

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple

from testkit.cluster_rig import REPOSITORY, Daemon
from testkit.forked_cli import shoal
from testkit.netlab import terminate_process

CHROMIUM = shutil.which("chromium-headless-shell") or shutil.which("chromium")
"""Prefer the headless shell: full Chromium takes twice the CPU time for the same pages."""
BROWSER_FLAGS = ("--no-sandbox", "--renderer-process-limit=1")


class RunningConsole(NamedTuple):
    """A running console. `address` is valid for a single browser."""

    address: str
    process: subprocess.Popen[str]

    @property
    def origin(self) -> str:
        return self.address.partition("/?")[0]


class FakeSwarmConsole(NamedTuple):
    """A console backed by a fake swarm. `url` is the swarm's API endpoint."""

    address: str
    url: str

    def shoal(self, *arguments: str, stdin: bytes = b"") -> str:
        result = shoal("-H", self.url, *arguments, stdin=stdin)
        assert result.returncode == 0, result.stderr.decode()
        return result.stdout.decode()


@contextmanager
def fake_swarm_console(*nodes: str) -> Iterator[FakeSwarmConsole]:
    """Run a fake swarm and its console in a subprocess for the duration of the block.

    See `testkit.fakes.fake_swarm` for how its tasks behave.
    """
    command = (sys.executable, "-m", "testkit.fakes.fake_swarm", "0", *nodes)
    with subprocess.Popen(command, cwd=REPOSITORY, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        try:
            url, address = (process.stdout.readline().split()[-1] for _ in range(2))
            yield FakeSwarmConsole(address, url)
        finally:
            terminate_process(process)


@contextmanager
def console(daemon: Daemon, *flags: str, team: tuple[str, str] | None = None) -> Iterator[RunningConsole]:
    """Run the console for the duration of the block.

    `team` is the URL of a team listener and a member's token, to connect as that member.
    """
    headers = {"DOCKER_CUSTOM_HEADERS": f"Authorization=Bearer {team[1]}"} if team else {}
    command = (
        sys.executable,
        "-m",
        "shoal.cli.main",
        "-H",
        team[0] if team else daemon.url,
        "console",
        "--no-browser",
        "--port",
        "0",
        *flags,
    )
    process = subprocess.Popen(
        command,
        cwd=REPOSITORY,
        env=os.environ | headers,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )
    try:
        assert process.stdout is not None
        first_line = process.stdout.readline()
        assert "http" in first_line, first_line + process.stdout.read()
        yield RunningConsole(first_line.split()[-1], process)
    finally:
        terminate_process(process)
        assert process.stdout is not None
        process.stdout.close()
