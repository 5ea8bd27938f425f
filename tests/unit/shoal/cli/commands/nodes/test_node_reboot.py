"""`node reboot` follows the operation through outages of its daemon, and succeeds only if it completes."""

from itertools import count

import pytest

from shoal.cli.commands.nodes.node_reboot import REBOOT
from shoal.cli.services.maintenance_progress import follow_operation
from shoal.client.errors import ApiError, CliError, DaemonUnavailable
from shoal.client.waiting import Waiter
from tests.unit.shoal.cli.commands.volumes.test_volume_move import Here

RUNNING = {"ID": "r", "State": "running", "Done": [], "Pending": ["m1"], "Timeout": 900e9}
RUNNING |= {"Node": "m1", "Message": "rebooting"}
AWAY = DaemonUnavailable("unix:///shoal.sock")


def follow(*answers):
    session = Here(*answers)
    waiter = Waiter(session, sleep=lambda _: None, clock=count(step=25).__next__)
    follow_operation(session, waiter, session, REBOOT, "r")
    return session.said


def test_progress_continues_after_the_daemon_returns():
    done = {**RUNNING, "State": "completed", "Done": ["m1"], "Pending": []}
    lines = follow(RUNNING, *[AWAY] * 10, ApiError(503, "no leader"), done)
    assert lines == ["m1: rebooting", f"Waiting for the cluster to respond: {AWAY.cause}", "m1: rebooted"]


@pytest.mark.parametrize(
    "last",
    [AWAY, {**RUNNING, "State": "canceled"}, {**RUNNING, "ID": "other"}],
)
def test_any_other_end_is_an_error(last):
    with pytest.raises(CliError):
        follow(RUNNING, last)
