"""Runs a loop in a terminal, and tells from the file that it writes whether it still runs."""

import time
from contextlib import contextmanager

from testkit.pseudo_terminal import Terminal
from testkit.waits import wait_until


class Loop:
    """A shell loop that appends to a file in the volume that a service mounts at /data."""

    def __init__(self, manager, service, name):
        task, *_ = wait_until(lambda: manager.tasks(service), what=f"{service} to run")
        self.task, self.container = task["ID"], task["Status"]["ContainerStatus"]["ContainerID"]
        self._manager, self._name = manager, name
        self.command = f"while :; do echo x >>/data/{name}; sleep 0.1; done"

    def count(self):
        return int(
            self._manager.docker("exec", self.container, "sh", "-c", f"cat /data/{self._name} 2>&- | wc -l")
        )

    def wait_running(self):
        before = self.count()
        wait_until(lambda: self.count() > before, what=f"loop {self._name} to write")

    def wait_stopped(self):
        def is_quiet():
            before = self.count()
            time.sleep(1)
            return self.count() == before

        wait_until(is_quiet, what=f"loop {self._name} to stop", seconds=15)


@contextmanager
def run_in_terminal(command, loop, prefix="", cwd=None):
    """Type the loop into the shell that `command` opens."""
    with Terminal(command, cwd=cwd) as terminal:
        terminal.until("# ").type(f"{prefix}{loop.command}\n")
        loop.wait_running()
        yield terminal
