"""Reads the result of an exec instance, which its stream doesn't carry."""

from __future__ import annotations

import time

from shoal.client.connection.client import Client, Json
from shoal.client.errors import CliError

_RETRY_DELAYS = (0.01, 0.05, 0.2, 0.5, 1.0, 1.0, 2.0, 2.0, 3.0)
"""In seconds. An engine can close the stream before it records the exit."""


def fetch_finished_exec(client: Client, exec_id: str, delays: tuple[float, ...] = _RETRY_DELAYS) -> Json:
    """Inspect an exec instance whose stream has ended. Raises CliError if it has no exit code."""
    for delay in (0, *delays):
        time.sleep(delay)
        state = client.get(f"/exec/{exec_id}/json")
        if not state.get("Running") and state.get("ExitCode") is not None:
            return state
    raise CliError("the connection ended without an exit code. The command may still be running", code=125)
