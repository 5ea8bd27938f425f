"""Reads the result of an exec instance, which its stream doesn't carry."""

from shoal.client.connection.client import Client, Json
from shoal.client.context import ClientContext
from shoal.client.errors import CliError
from shoal.client.waiting import Poller


def fetch_finished_exec(context: ClientContext, client: Client, exec_id: str, timeout: float = 10.0) -> Json:
    """Inspect an exec instance whose stream has ended. Raises CliError if it has no exit code."""
    poller = Poller(context, timeout=timeout)  # an engine can close the stream before it records the exit
    while (state := client.get(f"/exec/{exec_id}/json")).get("Running") or state.get("ExitCode") is None:
        if poller.is_expired:
            raise CliError(
                "the connection ended without an exit code. The command may still be running", code=125
            )
        poller.pause()
    return state
