"""Tasks on containerd are listed, found and shown in Docker's words."""

from typing import Any

import pytest
from msgspec.structs import replace

from node_agent.containerd_api.containers import resolve_container_id
from node_agent.containerd_api.views import (
    container_matches_filters,
    container_summary_to_json,
    container_to_json,
    format_container_status,
)
from node_agent.docker_api.http.filters import Filters
from shoal_common.api.errors import InvalidArgument
from shoal_common.api.specs import SECOND, PortConfig
from testkit.assertions import raises_code
from worker.engines.containerd.details import ContainerDetails
from worker.engines.containerd.health import Health, Probe
from worker.interfaces import ContainerState, ExecResult

ID = "ab" * 32
NOON = 1_767_268_800 * SECOND
SPEC: dict[str, Any] = {
    "process": {
        "args": ["/sbin/docker-init", "--", "nginx", "-g", "off"],
        "env": ["PATH=/bin", "HOSTNAME=abab"],
        "cwd": "/srv",
        "user": {"uid": 3, "gid": 4},
    },
    "mounts": [
        {"destination": "/proc", "type": "proc", "source": "proc"},
        {"destination": "/etc/hosts", "type": "bind", "source": f"/state/containers/{ID}/hosts"},
        {
            "destination": "/data",
            "type": "bind",
            "source": "/state/volumes/data/_data",
            "options": ["rbind", "rprivate"],
        },
        {"destination": "/host", "type": "bind", "source": "/srv", "options": ["rbind", "ro", "rslave"]},
    ],
    "linux": {
        "resources": {"memory": {"limit": 64}},
        "namespaces": [{"type": "network", "path": "/run/netns/x"}],
    },
}
WEB = ContainerDetails(
    state=ContainerState(id=ID, name="web.1.x", labels={"a": "b"}, running=True, pid=7, health="healthy"),
    spec=SPEC,
    image="nginx:latest",
    image_id="sha256:" + "c" * 64,
    ports=(PortConfig(target_port=80, published_port=8080),),
    created_at=NOON,
    started_at="2026-01-01T12:00:00Z",
    addresses={"shoal-abc": "10.0.0.2"},
    health=Health(
        failures=1,
        probes=(
            Probe(
                started_at=NOON, finished_at=NOON + SECOND, result=ExecResult(exit_code=1, output="no answer")
            ),
        ),
    ),
)
ENDED = replace(WEB, state=ContainerState(id=ID, name="web.1.x", exit_code=3), finished_at=NOON)
CREATED = replace(WEB, state=ContainerState(id=ID, name="web.1.x", created_only=True))


@pytest.mark.parametrize(
    ("one", "words"),
    [
        (WEB, "Up 5 minutes (healthy)"),
        (replace(WEB, paused=True), "Up 5 minutes (Paused)"),
        (ENDED, "Exited (3) 5 minutes ago"),
        (CREATED, "Created"),
    ],
)
def test_a_state_is_said_in_dockers_words(one: ContainerDetails, words: str) -> None:
    assert format_container_status(one, NOON + 300 * SECOND) == words


def test_a_line_of_the_list() -> None:
    shown = container_summary_to_json(WEB, NOON)
    assert (shown["Names"], shown["Command"], shown["Created"]) == (
        ["/web.1.x"],
        "nginx -g off",
        NOON // SECOND,
    )
    assert shown["Ports"] == [{"IP": "0.0.0.0", "PrivatePort": 80, "PublicPort": 8080, "Type": "tcp"}]
    assert container_summary_to_json(ENDED, NOON)["Ports"] == []
    script = {**SPEC, "process": {"args": ["sh", "-c", "date; ls"]}}
    assert container_summary_to_json(replace(WEB, spec=script), NOON)["Command"] == "sh -c 'date; ls'"


@pytest.mark.parametrize(
    ("filters", "found"),
    [
        ({"name": ["^web\\."]}, True),
        ({"name": ["^/web\\."]}, True),
        ({}, True),
        ({"name": ["web"]}, True),
        ({"name": ["^/web"]}, True),
        ({"name": ["db"]}, False),
        ({"id": ["abab"]}, True),
        ({"label": ["a=b"]}, True),
        ({"label": ["a=c"]}, False),
        ({"status": ["exited"]}, False),
        ({"exited": ["0"]}, False),
        ({"ancestor": ["nginx"]}, True),
        ({"ancestor": ["redis"]}, False),
        ({"network": ["shoal-abc"]}, True),
        ({"network": ["other"]}, False),
        ({"volume": ["data"]}, True),
        ({"volume": ["/data"]}, True),
        ({"volume": ["/proc"]}, False),
        ({"health": ["healthy"]}, True),
        ({"publish": ["8080"]}, False),
    ],
)
def test_filters_choose_tasks(filters: dict[str, list[str]], found: bool) -> None:
    assert container_matches_filters(WEB, Filters(filters)) is found


def test_ended_ones_are_found_by_their_exit_code() -> None:
    assert container_matches_filters(ENDED, Filters({"exited": ["3"]}))
    assert not container_matches_filters(ENDED, Filters({"exited": ["0"]}))


def test_inspect_shows_what_runs_and_not_how_it_was_made_to() -> None:
    shown = container_to_json(WEB)
    assert (shown["Path"], shown["Args"], shown["HostConfig"]["Init"]) == ("nginx", ["-g", "off"], True)
    assert (shown["Config"]["Env"], shown["Config"]["User"], shown["HostConfig"]["Memory"]) == (
        ["PATH=/bin"],
        "3:4",
        64,
    )
    data, host = shown["Mounts"]
    assert (data["Type"], data["Name"], data["RW"]) == ("volume", "data", True)
    assert (host["Type"], host["Source"], host["RW"], host["Propagation"]) == (
        "bind",
        "/srv",
        False,
        "rslave",
    )
    assert shown["NetworkSettings"]["Ports"] == {"80/tcp": [{"HostIp": "0.0.0.0", "HostPort": "8080"}]}
    probe = {
        "Start": "2026-01-01T12:00:00Z",
        "End": "2026-01-01T12:00:01Z",
        "ExitCode": 1,
        "Output": "no answer",
    }
    assert shown["State"]["Health"] == {"Status": "healthy", "FailingStreak": 1, "Log": [probe]}
    assert container_to_json(ENDED)["State"]["FinishedAt"] == "2026-01-01T12:00:00Z"


def test_ports_at_which_an_image_listens_are_shown_beside_the_published_ones() -> None:
    web = replace(WEB, exposed_ports=("443/tcp", "80/tcp"))
    assert container_summary_to_json(web, NOON)["Ports"][1:] == [{"PrivatePort": 443, "Type": "tcp"}]
    assert list(container_to_json(web)["Config"]["ExposedPorts"]) == ["443/tcp", "80/tcp"]
    assert container_to_json(web)["NetworkSettings"]["Ports"] == {
        "443/tcp": None,
        "80/tcp": [{"HostIp": "0.0.0.0", "HostPort": "8080"}],
    }


@pytest.mark.parametrize(
    ("mount", "shown"),
    [
        (
            ("bind", f"/state/containers/{ID}/volumes/0", "rbind"),
            ("volume", f"/state/containers/{ID}/volumes/0", True),
        ),
        (("bind", "/run/secrets/x/0", "rbind", "rro", "rprivate"), ("bind", "/run/secrets/x/0", False)),
        (("tmpfs", "tmpfs", "noexec", "nosuid", "nodev", "rprivate"), ("tmpfs", "", True)),
        (("tmpfs", "shm", "nosuid", "noexec", "nodev", "mode=1777"), None),
    ],
)
def test_inspect_shows_each_mount_that_somebody_asked_for(
    mount: tuple[str, ...], shown: tuple[str, str, bool] | None
) -> None:
    kind, source, *options = mount
    spec = {**SPEC, "mounts": [{"destination": "/there", "type": kind, "source": source, "options": options}]}
    found = [
        (one["Type"], one["Source"], one["RW"])
        for one in container_to_json(replace(WEB, spec=spec))["Mounts"]
    ]
    assert found == ([] if shown is None else [shown])


def test_a_container_is_found_by_id_name_and_the_beginning_of_its_id() -> None:
    names = {ID: "web.1.x", "ac" * 32: "web.2.y"}
    assert [resolve_container_id(names, asked) for asked in (ID, "web.1.x", "/web.2.y", "aba", "web")] == [
        ID,
        ID,
        "ac" * 32,
        ID,
        "",
    ]
    with raises_code(InvalidArgument, "ambiguous_name", kind="container"):
        resolve_container_id(names, "a")
