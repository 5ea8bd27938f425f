"""A project's logs are printed in batches, and a new container does not hide the log of one that exited."""

from contextlib import nullcontext
from io import BytesIO, StringIO
from types import SimpleNamespace

import pytest

from shoal.cli.commands.containers import container_logs
from shoal.cli.project.logs import LogOptions, _fetch_replaced_task_ids, show_logs
from shoal.client.flags.parser import parse_args
from shoal.deploy.deployed import ProjectTarget
from shoal_common.formats.docker_logs import SLOT_KEY, encode_log_frame, format_log_context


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


def test_consecutive_lines_of_a_container_take_one_write_and_keep_their_order():
    def frame(slot, stream, text):
        context = format_log_context(node_id="n", service_id="s", task_id=f"t{slot}")
        return encode_log_frame(stream, f"{context},{SLOT_KEY}={slot} {text}\n".encode())

    def output(stream):
        buffer = SimpleNamespace(write=lambda data: writes.append((stream, data)))
        return SimpleNamespace(isatty=bool, flush=bool, buffer=buffer)

    writes, lines = [], [(1, 1, "a"), (1, 1, "b"), (1, 2, "c"), (3, 1, "unselected"), (2, 1, "d")]
    log = BytesIO(b"".join(frame(*line) for line in lines))
    client = SimpleNamespace(stream=lambda *_: log, list=lambda *_: [])
    session = SimpleNamespace(
        open_client=lambda: nullcontext(client), out=output(1), err=output(2), use_color=False, flush=bool
    )
    spec = {"Mode": {"Replicated": {}}, "TaskTemplate": {"ContainerSpec": {}}}
    project = SimpleNamespace(services={"web": {"ID": "s", "Spec": spec}})
    show_logs(session, project, [ProjectTarget("web", "1"), ProjectTarget("web", "2")], LogOptions())
    assert writes == [(1, b"web-1  | a\nweb-1  | b\n"), (2, b"web-1  | c\n"), (1, b"web-2  | d\n")]
