"""Of two nodes whose copy failed, the one that knows the cause is heard."""

import pytest

from manager.volumes.moves.transfer import find_root_cause
from shoal_common.api.storage.volume_transfer import CopyProgress, OperationResult

FULL = 'rsync: [receiver] write failed on "/v/big": No space left on device (28)'
UNREADABLE = 'rsync: [sender] read errors mapping "/v/big": Input/output error (5)'


@pytest.mark.parametrize(
    ("target", "home", "said"),
    [
        (FULL, "rsync: [sender] write error: Broken pipe (32)", f"node w3: {FULL}"),
        ("exit code 23", UNREADABLE, f"node w1: {UNREADABLE}"),
        ("", UNREADABLE, f"node w1: {UNREADABLE}"),
        ("it broke off", "", "node w3: it broke off"),
        ("it broke off", "the copy was ended", "node w1: the copy was ended"),
    ],
)
def test_root_cause_from_nodes_that_send_no_code(target: str, home: str, said: str) -> None:
    assert find_root_cause(("w3", OperationResult(error=target)), ("w1", CopyProgress(error=home))) == said


@pytest.mark.parametrize(
    ("message", "code", "node"),
    [
        ("any message", "rsync_exited", "w1"),
        ("any message", "stream_interrupted", "w1"),
        ("any message", "transfer_canceled", "w1"),
        ("rsync: [receiver] write error: Broken pipe (32)", "rsync_failed", "w1"),
        ("a message that mentions an exit code", "rsync_failed", "w3"),
    ],
)
def test_root_cause_is_chosen_by_code(message, code, node):
    source = CopyProgress(error=UNREADABLE, code="rsync_failed")
    assert find_root_cause(("w3", OperationResult(error=message, code=code)), ("w1", source)).startswith(
        f"node {node}: "
    )
