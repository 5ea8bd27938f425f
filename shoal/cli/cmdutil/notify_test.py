"""Sends a test notification to the receivers of the swarm or of a team."""

from shoal.cli.session import Session
from shoal.client.errors import CliError, SilentExit


def send_test_notification(session: Session, path: str) -> None:
    """Send the test and print each receiver's response. Exits with status 1 if any delivery failed."""
    receivers = session.client.post(path)["Receivers"]
    if not receivers:
        raise CliError(
            "cannot send a test notification: no receivers are configured. Add one with --notify https://HOST/PATH"
        )
    for receiver in receivers:
        session.print_line(
            f"{receiver['Receiver']}: {'delivered' if receiver['Taken'] else 'failed'}: {receiver['Answer']}"
        )
    if not all(receiver["Taken"] for receiver in receivers):
        raise SilentExit(1)
