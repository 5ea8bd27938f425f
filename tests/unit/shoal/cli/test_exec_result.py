"""A command without an exit code has not succeeded."""

from types import SimpleNamespace

import pytest

from shoal.cli.containers.exec_result import fetch_finished_exec
from shoal.client.errors import CliError


@pytest.mark.parametrize("unfinished", [{"ExitCode": None}, {"Running": True, "ExitCode": 0}])
def test_exit_code_is_awaited(unfinished):
    replies = [unfinished, {"ExitCode": 7}, unfinished]
    client = SimpleNamespace(get=lambda _: replies.pop(0))
    assert fetch_finished_exec(SimpleNamespace(), client, "id", timeout=600)["ExitCode"] == 7
    with pytest.raises(CliError):
        fetch_finished_exec(SimpleNamespace(), client, "id", timeout=0)
