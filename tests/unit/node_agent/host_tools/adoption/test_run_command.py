"""The flags of `shoald adopt run` reach the cutover."""

from unittest.mock import create_autospec

import pytest
from click.testing import CliRunner

from node_agent.host_tools.adoption import run_command
from node_agent.main import main


@pytest.mark.parametrize(("line", "seconds"), [("adopt run", 5), ("adopt run --at-once", 0)])
def test_time_for_open_connections(line, seconds, tmp_path, monkeypatch):
    for name in ("_prepare_migration", "cut_over_hosts"):
        monkeypatch.setattr(run_command, name, create_autospec(getattr(run_command, name)))
    run_command._prepare_migration.return_value.hosts = ()
    result = CliRunner().invoke(main, ["--data-root", str(tmp_path), *line.split()], catch_exceptions=False)
    assert result.exit_code == 0, result.output
    assert run_command.cut_over_hosts.call_args.kwargs["drain_timeout"] == seconds
