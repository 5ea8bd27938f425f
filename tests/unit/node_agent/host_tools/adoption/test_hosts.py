"""A step is run on each host. If one cannot run it, the error names the host and the reason."""

import pytest

from node_agent.host_tools.adoption.hosts import Host, HostStepError, StepRunner
from shoal_common.api.errors import InvalidArgument

M2 = Host(node_id="2", name="m2", address="192.0.2.2")


def test_the_answer_comes_from_there() -> None:
    assert StepRunner([M2], remote_shell="""sh -c 'echo "[\\"{name}\\"]"'""").run(M2, "look") == ["m2"]


def test_a_shell_that_greets_is_named_and_what_it_says() -> None:
    with pytest.raises(HostStepError, match=r"m2 .*'Welcome to m2'"):
        StepRunner([M2], remote_shell="sh -c 'echo Welcome to {name}; echo []'").run(M2, "look")


@pytest.mark.parametrize("way", ["ssh {host}", "ssh {0}", "ssh 'x", "ssh {", ""])
def test_a_way_that_cannot_be_read_is_refused_before_anything_is_done(way: str) -> None:
    with pytest.raises(InvalidArgument, match="--remote-shell"):
        StepRunner([M2], remote_shell=way)
