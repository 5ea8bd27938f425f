"""In a crash loop, a new container without output does not hide the log of the one that exited."""

from io import BytesIO, StringIO
from types import SimpleNamespace

import pytest

from shoal.cli.commands.containers import container_logs
from shoal.cli.project.logs import _fetch_replaced_task_ids
from shoal.client.flags.parser import parse_args


def build_session(previous_state, output=b""):
    """Return a session whose service has the tasks t1 to t3 in one slot. Only t3 runs."""
    tasks = [
        {"ID": f"t{age}", "ServiceID": "s", "Slot": 1, "CreatedAt": str(age), "Status": {"State": state}}
        for age, state in enumerate(("failed", previous_state, "running"), 1)
    ]
    labels = {"com.docker.swarm.service.name": "shop_web", "com.docker.swarm.task.id": "t3"}
    client = SimpleNamespace(
        get=lambda *_: {"Id": "c3", "Config": {"Tty": False, "Labels": labels}},
        list=lambda *_: tasks,
        stream=lambda *_: BytesIO(output),
    )
    warnings = []
    return SimpleNamespace(client=client, out=StringIO(), warn=warnings.append, warnings=warnings)


@pytest.mark.parametrize(
    ("previous_state", "output", "hidden"),
    [
        ("failed", b"", {"t1"}),
        ("complete", b"", {"t1"}),
        ("failed", b"listening", {"t1", "t2"}),
        ("shutdown", b"", {"t1", "t2"}),
    ],
)
def test_tail_includes_the_exited_task_until_its_replacement_has_output(previous_state, output, hidden):
    project = SimpleNamespace(services={"web": {"ID": "s", "Spec": {}}})
    assert _fetch_replaced_task_ids(build_session(previous_state, output), project, ["web"]) == hidden


@pytest.mark.parametrize(("previous_state", "count"), [("failed", 1), ("shutdown", 0)])
def test_empty_container_log_points_to_the_exited_task(previous_state, count):
    session = build_session(previous_state)
    container_logs.logs.handler(session, parse_args(["front"], container_logs.FLAGS))
    assert "".join(session.warnings).count("shoal service logs shop_web") == count
