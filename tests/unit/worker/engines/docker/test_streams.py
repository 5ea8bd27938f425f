"""Logs and events come in chunks cut anywhere; what was written comes out."""

import json

import pytest

from shoal_common.api.assignment import LogRange
from worker.engines.docker.events import EventParser, NonTaskEventDetector
from worker.engines.docker.logs import MultiplexedLogParser, TtyLogParser, build_log_query
from worker.engines.docker.states import is_shoal_daemon, parse_container_inspect, parse_engine_info
from worker.interfaces import CLUSTER_LABEL, EngineEvent, LogLine

STAMP, NANOSECONDS = b"2023-11-14T22:13:20.000000042Z ", 1_700_000_000_000_000_042


def frame(source: int, text: bytes) -> bytes:
    message = STAMP + text
    return bytes([source, 0, 0, 0]) + len(message).to_bytes(4, "big") + message


@pytest.mark.parametrize("size", [1, 3, 7, 1000])
def test_framed_lines_keep_their_source_time_and_bytes(size: int) -> None:
    content = frame(1, b"one\n") + frame(2, b"\xff two\n") + frame(1, b"a piece without an end")
    log = MultiplexedLogParser()
    lines = [line for at in range(0, len(content), size) for line in log.feed(content[at : at + size])]
    assert lines == [
        LogLine(source=1, timestamp=NANOSECONDS, line=b"one\n"),
        LogLine(source=2, timestamp=NANOSECONDS, line=b"\xff two\n"),
        LogLine(source=1, timestamp=NANOSECONDS, line=b"a piece without an end"),
    ]


@pytest.mark.parametrize("size", [1, 5, 1000])
def test_a_terminals_log_is_plain_text(size: int) -> None:
    content = STAMP + b"one\r\n" + STAMP + b"rest"
    log = TtyLogParser()
    lines = [
        line for at in range(0, len(content), size) for line in log.feed(content[at : at + size])
    ] + list(log.flush())
    assert lines == [
        LogLine(source=1, timestamp=NANOSECONDS, line=b"one\r\n"),
        LogLine(source=1, timestamp=NANOSECONDS, line=b"rest"),
    ]


def test_a_stamp_may_have_another_zone_or_no_fraction() -> None:
    log = TtyLogParser()
    assert [line.timestamp for line in log.feed(b"2023-11-14T23:13:20+01:00 x\nno stamp\n")] == [
        1_700_000_000_000_000_000,
        0,
    ]


def test_times_are_asked_for_to_the_nanosecond() -> None:
    query = build_log_query(LogRange(follow=True, tail=5, since=NANOSECONDS, stderr=False))
    assert query == {
        "follow": "1",
        "stdout": "1",
        "stderr": "0",
        "timestamps": "1",
        "tail": "5",
        "since": "1700000000.000000042",
    }


@pytest.mark.parametrize("size", [1, 10, 1000])
def test_events_are_put_together_and_exec_noise_is_left_out(size: int) -> None:
    messages = [
        {
            "Type": "container",
            "Action": "die",
            "Actor": {"ID": "c1", "Attributes": {"exitCode": "137", "name": "x"}},
        },
        {"Type": "container", "Action": "exec_start: sh", "Actor": {"ID": "c1", "Attributes": {}}},
        {"Type": "container", "Action": "health_status: healthy", "Actor": {"ID": "c2", "Attributes": {}}},
    ]
    content = "\n".join(json.dumps(message) for message in messages).encode()
    stream = EventParser()
    events = [event for at in range(0, len(content), size) for event in stream.feed(content[at : at + size])]
    assert events == [
        EngineEvent(container_id="c1", kind="die", labels={"exitCode": "137", "name": "x"}, exit_code=137),
        EngineEvent(container_id="c2", kind="health_status"),
    ]


def test_an_inspected_container_tells_created_running_and_ended_apart() -> None:
    never = parse_container_inspect(
        {"Id": "c", "Name": "/n", "State": {"Status": "created", "StartedAt": "0001-01-01T00:00:00Z"}}
    )
    assert (never.created_only, never.running, never.started_at, never.name) == (True, False, "", "n")
    health = {
        "Status": "unhealthy",
        "Log": [{"ExitCode": 1, "Output": "old"}, {"ExitCode": 1, "Output": "new"}, {"ExitCode": 0}],
    }
    leaving = {"Status": "removing", "StartedAt": "0001-01-01T00:00:00Z"}
    assert parse_container_inspect({"Id": "c", "State": leaving}).created_only
    assert not parse_container_inspect({"Id": "c", "State": {**leaving, "StartedAt": "t"}}).created_only
    running = parse_container_inspect(
        {
            "Id": "c",
            "State": {"Status": "running", "Running": True, "Pid": 5, "Health": health, "StartedAt": "t"},
        }
    )
    assert (running.running, running.pid, running.health, running.health_log) == (True, 5, "unhealthy", "new")
    ended = parse_container_inspect(
        {"Id": "c", "State": {"Status": "exited", "ExitCode": 137, "OOMKilled": True}}
    )
    assert (ended.running, ended.created_only, ended.exit_code, ended.oom_killed) == (False, False, 137, True)


@pytest.mark.parametrize(
    ("failures", "retries", "health"),
    [(0, 0, "starting"), (2, 0, "starting"), (3, 0, "unhealthy"), (3, 5, "starting"), (1, 1, "unhealthy")],
)
def test_a_container_is_only_unhealthy_by_failed_checks(failures: int, retries: int, health: str) -> None:
    """Docker says so of each one that is paused, and its program must go on afterwards."""
    state = {"Status": "paused", "Health": {"Status": "unhealthy", "FailingStreak": failures}}
    config = {"Healthcheck": {"Retries": retries}}
    assert parse_container_inspect({"Id": "c", "State": state, "Config": config}).health == health


def test_an_engine_in_swarm_mode_is_seen_and_our_own_daemon_is_not_taken_for_one() -> None:
    version = {"Version": "28.2.2", "ApiVersion": "1.50", "Components": [{"Name": "Engine"}]}
    assert parse_engine_info({"Swarm": {"LocalNodeState": "active"}}, version).in_swarm_mode
    assert parse_engine_info({"Swarm": {"LocalNodeState": "locked"}}, version).in_swarm_mode
    assert not parse_engine_info({"Swarm": {"LocalNodeState": "inactive"}}, version).in_swarm_mode
    assert is_shoal_daemon({"Components": [{"Name": "Shoal"}]})
    assert not is_shoal_daemon(version)


def test_an_engine_says_who_root_of_a_container_is_and_whether_files_need_labels() -> None:
    """As 20.10 and 28.5 answer with `"userns-remap": "daemon"`; the second by moby's source."""
    remapped = parse_engine_info(
        {
            "SecurityOptions": ["name=seccomp,profile=builtin", "name=userns"],
            "DockerRootDir": "/d/200000.200000",
        },
        {},
    )
    assert (remapped.container_root, remapped.enforces_selinux_labels) == ((200_000, 200_000), False)
    labelling = parse_engine_info(
        {"SecurityOptions": ["name=selinux"], "DockerRootDir": "/var/lib/docker/1.2"}, {}
    )
    assert (labelling.container_root, labelling.enforces_selinux_labels) == ((0, 0), True)


def test_what_happens_to_tasks_is_no_news_of_other_containers() -> None:
    others = NonTaskEventDetector()

    def heard(action: str, container: str, **attributes: str) -> bool:
        message = {
            "Type": "container",
            "Action": action,
            "Actor": {"ID": container, "Attributes": attributes},
        }
        return others.feed(json.dumps(message).encode())

    def joined(container: str) -> bool:
        actor = {"ID": "net1", "Attributes": {"container": container, "name": "front"}}
        return others.feed(json.dumps({"Type": "network", "Action": "connect", "Actor": actor}).encode())

    label = {CLUSTER_LABEL: "c"}
    assert not any(
        (
            heard("create", "task", **label),
            joined("task"),
            heard("start", "task", **label),
            heard("die", "task", **label),
        )
    )
    assert all(
        (
            heard("create", "box", name="box"),
            joined("box"),
            heard("start", "box", name="box"),
            heard("destroy", "box"),
        )
    )
    assert not heard("destroy", "task", **label)
    assert joined("task"), "it is forgotten"


def test_a_container_that_writes_an_impossible_time_ends_nobodys_logs() -> None:
    """Where a line was too long, its rest begins with text of the container."""
    log = TtyLogParser()
    first = b"2026-01-01T00:00:00Z ".ljust(65536, b".")
    lines = [*log.feed(first + b"9999-99-99T"), *log.feed(b"99:99:99Z end\n")]
    assert [(line.line[:4], line.timestamp > 0) for line in lines] == [(b"....", True), (b"9999", False)]
