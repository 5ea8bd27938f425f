"""The user of a chaos run: runs CLI commands and reads the API on whichever manager responds."""

import subprocess
from contextlib import suppress
from http.client import HTTPException
from random import Random
from shlex import join
from typing import Any, NamedTuple

from integration.chaos.history import History, Invariant
from integration.chaos.machines import MachineCluster
from testkit.api_client import send_request
from testkit.forked_cli import shoal

_USAGE_ERROR = 125


class NoManager(OSError):
    """No manager responded."""


class Result(NamedTuple):
    code: int | None
    """The exit status, or None if the client was killed."""
    output: str

    @property
    def is_accepted(self) -> bool:
        return self.code in (0, 2)  # 2 means accepted, but not converged


class User:
    def __init__(self, cluster: MachineCluster, history: History) -> None:
        self._cluster, self._history = cluster, history
        self._responsive = "m1"
        self.managers = ["m1"]
        """The managers, as of the last call to `list_nodes`."""

    def run(self, *arguments: str, node: str = "", timeout: float = 60, stdin: bytes = b"") -> Result:
        """Run `shoal`, and kill it after `timeout` seconds."""
        node = node or self._responsive
        self._history.record(f"{node}$ shoal {join(arguments)}")
        try:
            done = shoal("-H", self._cluster.daemons[node].url, *arguments, timeout=timeout, stdin=stdin)
            result = Result(done.returncode, (done.stdout + done.stderr).decode(errors="replace").strip())
        except subprocess.TimeoutExpired, TimeoutError, ProcessLookupError:
            result = Result(None, "")
        outcome = "killed" if result.code is None else f"exit {result.code}"
        self._history.record(f"  {outcome}: {result.output[-1500:]}")
        if "Traceback" in result.output or result.code == _USAGE_ERROR:
            self._history.report(Invariant.NO_TRACEBACK, f"shoal {join(arguments)}: {result.output}")
        return result

    def require(self, *arguments: str, stdin: bytes = b"") -> None:
        """Run a command that must succeed."""
        if (result := self.run(*arguments, stdin=stdin, timeout=300)).code != 0:
            raise RuntimeError(f"shoal {join(arguments)} failed: {result.output or 'timed out'}")

    def get(self, path: str, *, timeout: float = 10) -> Any:
        for node in dict.fromkeys((self._responsive, *self.managers)):
            with suppress(OSError, HTTPException):
                response = send_request(self._cluster.daemons[node], "GET", path, timeout=timeout)
                if response.status == 200:
                    self._responsive = node
                    return response.body
        raise NoManager(f"no manager responded to GET {path}")

    def list_nodes(self, *, timeout: float = 10) -> dict[str, Any]:
        nodes = {node["Description"]["Hostname"]: node for node in self.get("/nodes", timeout=timeout)}
        self.managers = sorted(name for name, node in nodes.items() if "ManagerStatus" in node)
        return nodes

    def list_services(self, *, timeout: float = 10) -> dict[str, Any]:
        return {service["Spec"]["Name"]: service for service in self.get("/services", timeout=timeout)}

    def pick_manager(self, rng: Random) -> str:
        """Usually choose a manager that responded recently, but sometimes one that may be cut off."""
        return rng.choice((self._responsive, self._responsive, rng.choice(self.managers)))
