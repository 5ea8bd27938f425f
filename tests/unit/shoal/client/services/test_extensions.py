"""The promise: each of Shoal's own options can be said by a flag and in a stack file, and what cannot be meant
is refused by name.
"""

import base64
import json
from typing import Any

import pytest

from shoal.cli.commands.nodes.node import (
    _apply_drain_order,
    _build_updated_spec,
    _check_relay,
    _iter_label_warnings,
)
from shoal.cli.commands.services.service_history import build_history_rows
from shoal.cli.commands.services.service_inspect import format_service
from shoal.cli.views.explanations import format_service_explanation
from shoal.cli.views.task_table import add_scheduling_reasons
from shoal.client.errors import ApiError, CliError
from shoal.client.flags.parser import Flags, parse_args
from shoal.client.flags.service import CREATE, UPDATE
from shoal.client.services import extensions
from stack_specs.options import autoscale, hot_reload
from stack_specs.writing.difference import FieldChange, diff_specs, should_restart_tasks
from testkit.assertions import GoldenTable

GOLDEN = GoldenTable("cli_messages")
SECOND = 1_000_000_000


def asked(*words: str, current: dict[str, Any] | None = None, update: bool = False) -> dict[str, Any]:
    headers = extensions.build_headers_from_flags(
        parse_args(words, UPDATE if update else CREATE).flags, current
    )
    found: dict[str, Any] = json.loads(base64.b64decode(headers[extensions.EXTENSIONS_HEADER]))
    return found


@pytest.mark.parametrize(
    ("words", "stack", "members"),
    [
        (["--restart-backoff", "1m"], {"restart_backoff": "1m"}, {"RestartBackoff": 60 * SECOND}),
        (["--restart-backoff", "off"], {"restart_backoff": "Off"}, {"RestartBackoff": 0}),
        (["--restart-backoff", "0"], {"restart_backoff": "off"}, {"RestartBackoff": 0}),
        (
            ["-p", "10.0.0.1:8080:80"],
            {"publish_on": {8080: "10.0.0.1"}},
            {"PublishOn": {"8080/tcp": "10.0.0.1"}},
        ),
        (
            ["-p", "10.0.0.1:53-54:53-54/udp"],
            {"publish_on": {"53/udp": "10.0.0.1", "54/udp": "10.0.0.1"}},
            {"PublishOn": {"53/udp": "10.0.0.1", "54/udp": "10.0.0.1"}},
        ),
        (
            ["--publish", "target=80,published=8080,address=10.0.0.1,mode=host"],
            {"publish_on": {"8080/tcp": "10.0.0.1"}},
            {"PublishOn": {"8080/tcp": "10.0.0.1"}},
        ),
        (["--rebalance", "2"], {"rebalance": 2}, {"Rebalance": 2}),
        (["--schedule", "0 3 * * *"], {"schedule": "0 3 * * *"}, {"Schedule": {"Expression": "0 3 * * *"}}),
        (["--schedule", "off"], {"schedule": False}, {"Schedule": {"Expression": "off"}}),
        (
            [
                "--schedule=@daily",
                "--timezone=Asia/Tokyo",
                "--schedule-overlap=queue",
                "--schedule-deadline=1h",
                "--schedule-keep=9",
            ],
            {
                "schedule": {
                    "cron": "@daily",
                    "timezone": "Asia/Tokyo",
                    "overlap": "queue",
                    "deadline": "1h",
                    "keep": 9,
                }
            },
            {
                "Schedule": {
                    "Expression": "@daily",
                    "Timezone": "Asia/Tokyo",
                    "Overlap": "queue",
                    "Deadline": 3600 * SECOND,
                    "Keep": 9,
                }
            },
        ),
        (["--on-disconnect=stop"], {"on_disconnect": "stop"}, {"OnDisconnect": "stop"}),
        (
            ["--files-in-place", "SIGHUP"],
            {"files_in_place": "SIGHUP"},
            {"FilesInPlace": ["SIGNAL", "SIGHUP"]},
        ),
        (
            ["--files-in-place", "nginx -s reload"],
            {"files_in_place": "nginx -s reload"},
            {"FilesInPlace": ["CMD-SHELL", "nginx -s reload"]},
        ),
        (["--files-in-place=true"], {"files_in_place": True}, {"FilesInPlace": ["NONE"]}),
        (
            ["--endpoint-affinity", "client-ip"],
            {"endpoint_affinity": "client-ip"},
            {"EndpointAffinity": "client-ip"},
        ),
        (["--endpoint-prefer-local"], {"endpoint_prefer_local": True}, {"EndpointPreferLocal": True}),
        (["--endpoint-prefer-local=false"], {"endpoint_prefer_local": False}, {"EndpointPreferLocal": False}),
        (
            ["--readiness-cmd", "test -f /ok", "--readiness-interval", "2s", "--readiness-retries", "4"],
            {"readiness": {"test": "test -f /ok", "interval": "2s", "retries": 4}},
            {"Readiness": {"Test": ["CMD-SHELL", "test -f /ok"], "Interval": 2 * SECOND, "Retries": 4}},
        ),
        (
            ["--readiness-http", "8080/healthz", "--readiness-timeout", "1s"],
            {"readiness": {"http": "8080/healthz", "timeout": "1s"}},
            {"Readiness": {"Test": ["HTTP", "8080/healthz"], "Timeout": SECOND}},
        ),
        (
            ["--autoscale", "min=2,max=20,cpu=70%,http=8080/queue,per-task=100,down-after=1m"],
            {
                "autoscale": {
                    "min": 2,
                    "max": 20,
                    "cpu": "70%",
                    "http": "8080/queue",
                    "per_task": 100,
                    "down_after": "1m",
                }
            },
            {
                "Autoscale": {
                    "Min": 2,
                    "Max": 20,
                    "CPU": 70,
                    "Test": ["HTTP", "8080/queue"],
                    "PerTask": 100,
                    "DownAfter": 60 * SECOND,
                }
            },
        ),
        (
            ["--autoscale", 'min=1,max=3,"command=echo 1,2",target=5'],
            {"autoscale": 'max=3,"command=echo 1,2",target=5'},
            {"Autoscale": {"Max": 3, "Test": ["CMD-SHELL", "echo 1,2"], "Target": 5}},
        ),
        (
            ["--autoscale", "Min=2, MAX = 20, cpu=70 %, up_after=1m,"],
            {"autoscale": {"Min": 2, "max": " 20", "CPU": "70 %", "up-after": "1m"}},
            {"Autoscale": {"Min": 2, "Max": 20, "CPU": 70, "UpAfter": 60 * SECOND}},
        ),
        (["--files-in-place", "hup"], {"files_in_place": "sighup"}, {"FilesInPlace": ["SIGNAL", "SIGHUP"]}),
        (["--files-in-place", "TRUE"], {"files_in_place": "yes"}, {"FilesInPlace": ["NONE"]}),
        (["--update-canary", "25 %"], {"update_canary": "25 %"}, {"UpdateCanary": "25%"}),
        (["--readiness-tcp", "5432"], {"readiness": {"tcp": 5432}}, {"Readiness": {"Test": ["TCP", "5432"]}}),
        (
            ["--depends-on", "db", "--depends-on", "job:service_completed_successfully"],
            {"depends_on": {"db": None, "job": {"condition": "service_completed_successfully"}}},
            {
                "DependsOn": [
                    {"Service": "db"},
                    {"Service": "job", "Condition": "service_completed_successfully"},
                ]
            },
        ),
        (
            ["--device", "/dev/kvm:r", "--device", "/dev/a:/dev/b"],
            {"devices": ["/dev/kvm:r", "/dev/a:/dev/b"]},
            {
                "Devices": [
                    {"PathOnHost": "/dev/kvm", "PathInContainer": "/dev/kvm", "CgroupPermissions": "r"},
                    {"PathOnHost": "/dev/a", "PathInContainer": "/dev/b", "CgroupPermissions": "rwm"},
                ]
            },
        ),
        (
            ["--device", "nvidia.com/gpu=0", "--device", "/dev/a", "--gpus", '"device=0,1"'],
            {"devices": ["nvidia.com/gpu=0", "/dev/a"], "gpus": '"device=0,1"'},
            {
                "Devices": [
                    {"PathOnHost": "/dev/a", "PathInContainer": "/dev/a", "CgroupPermissions": "rwm"}
                ],
                "DeviceRequests": [
                    {"Capabilities": [["gpu"]], "DeviceIDs": ["0", "1"]},
                    {"Driver": "cdi", "DeviceIDs": ["nvidia.com/gpu=0"]},
                ],
            },
        ),
        (
            ["--gpus", "count=2,driver=x"],
            {"gpus": "count=2,driver=x"},
            {"DeviceRequests": [{"Capabilities": [["gpu"]], "Count": 2, "Driver": "x"}]},
        ),
        (
            ["--update-canary", "1", "--update-promote-after", "10m"],
            {"update_canary": 1, "update_promote_after": "10m"},
            {"UpdateCanary": "1", "UpdatePromoteAfter": 600 * SECOND},
        ),
        (["--gpus", "ALL"], {"gpus": "all"}, {"DeviceRequests": [{"Capabilities": [["gpu"]], "Count": -1}]}),
        (
            ["--gpus", "device=u1,u2"],
            {"gpus": "device=u1,u2"},
            {"DeviceRequests": [{"Capabilities": [["gpu"]], "DeviceIDs": ["u1", "u2"]}]},
        ),
    ],
)
def test_flags_and_stack_files_ask_for_the_same(
    words: list[str], stack: dict[str, Any], members: dict[str, Any]
) -> None:
    assert asked(*words) == members
    assert extensions.parse_stack_extensions(stack, "web") == members


def test_an_update_keeps_what_it_does_not_name() -> None:
    current = {
        "Rebalance": 1,
        "Readiness": {"Test": ["CMD", "a"], "Interval": 1},
        "PendingReason": "x",
        "Rebalancing": {},
    }
    assert asked("--readiness-retries", "2", current=current, update=True) == {
        "Rebalance": 1,
        "Readiness": {"Test": ["CMD", "a"], "Interval": 1, "Retries": 2},
    }
    named_host = {"Readiness": {"Test": ["HTTP", "80"], "Host": "a.example"}}
    assert asked("--readiness-tcp", "80", current=named_host, update=True) == {
        "Readiness": {"Test": ["TCP", "80"]}
    }
    assert asked("--readiness-host", "", current=named_host, update=True) == {
        "Readiness": {"Test": ["HTTP", "80"]}
    }
    named, gpu = {"Driver": "cdi", "DeviceIDs": ["a/b=c"]}, {"Capabilities": [["gpu"]], "Count": 1}
    both = {"DeviceRequests": [gpu, named]}
    assert asked("--device", "", current=both, update=True) == {"Devices": [], "DeviceRequests": [gpu]}
    assert asked("--gpus", "", current=both, update=True) == {"DeviceRequests": [named]}
    assert asked("--device", "a/b=c", current=both, update=True) == {"Devices": [], **both}
    assert asked("--no-readiness", current=current, update=True) == {"Rebalance": 1, "Readiness": None}
    assert asked("--depends-on", "", current={"DependsOn": [1]}, update=True) == {"DependsOn": []}


def test_autoscaling_is_shown_as_it_is_written() -> None:
    text = (
        'min=1,max=9,cpu=70%,memory=80%,connections=5,"command=echo '
        '1,2",target=2.5,up-after=0s,down-after=1m30s'
    )
    assert autoscale.format_autoscale(asked("--autoscale", text)["Autoscale"]) == text
    assert (
        autoscale.format_autoscale(asked("--autoscale", "max=3,http=80/x,per-task=100")["Autoscale"])
        == "min=1,max=3,http=80/x,per-task=100"
    )


@pytest.mark.parametrize(
    ("text", "members"),
    [
        ("max=9", {"Min": 2, "Max": 9, "CPU": 70, "Test": ["HTTP", "80/x"], "Target": 5.0}),
        ("min=1,cpu=0,per-task=3", {"Max": 4, "Test": ["HTTP", "80/x"], "PerTask": 3}),
        ("http=", {"Min": 2, "Max": 4, "CPU": 70}),
        ("command=x", {"Min": 2, "Max": 4, "CPU": 70, "Test": ["CMD-SHELL", "x"], "Target": 5.0}),
        (
            "up-after=0s",
            {"Min": 2, "Max": 4, "CPU": 70, "Test": ["HTTP", "80/x"], "Target": 5.0, "UpAfter": 0},
        ),
    ],
)
def test_an_update_of_autoscaling_changes_what_it_names(text: str, members: dict[str, Any]) -> None:
    current = {
        "Autoscale": {"Min": 2, "Max": 4, "CPU": 70, "Test": ["HTTP", "80/x"], "Target": 5.0},
        "Rebalance": 1,
    }
    assert asked("--autoscale", text, current=current, update=True) == {"Autoscale": members, "Rebalance": 1}
    assert asked("--no-autoscale", current=current, update=True) == {"Autoscale": None, "Rebalance": 1}


def test_an_update_of_host_names_changes_what_it_names() -> None:
    routes = [{"Host": "a.example", "Port": 80}, {"Host": "a.example", "Path": "/b", "Port": 81}]
    current = {"Web": {"Routes": routes, "Sticky": True}, "HostNames": {"a.example": 80}, "Rebalance": 1}

    def after(*words: str) -> Any:
        found = asked(*words, current=current, update=True)
        assert found.pop("Rebalance") == 1
        assert found.keys() == {"Web"}
        return found["Web"]

    assert after("--web", "c.example=82") == {
        "Routes": [*routes, {"Host": "c.example", "Port": 82}],
        "Sticky": True,
    }
    assert after("--web", "A.example=90")["Routes"] == [{"Host": "a.example", "Port": 90}, routes[1]]
    assert after("--web-rm", "https://a.example/b/") == {"Routes": routes[:1], "Sticky": True}
    assert after("--web-rm", "a.example", "--web", "c.example=82")["Routes"] == [
        routes[1],
        {"Host": "c.example", "Port": 82},
    ]
    assert after("--web-sticky=false", "--web-auth=users") == {"Routes": routes, "Auth": "users"}
    assert after("--web-rm", "a.example", "--web-rm", "a.example/b") is None
    assert after("--no-web") is None
    with pytest.raises(CliError, match=r"b\.example.* a\.example, a\.example/b"):
        after("--web-rm", "b.example")


def test_a_wish_is_not_made_and_taken_back_at_once() -> None:
    with pytest.raises(CliError, match="--no-readiness"):
        asked("--no-readiness", "--readiness-tcp", "90", current={"Rebalance": 1}, update=True)


def test_no_gpu_is_none() -> None:
    assert (
        asked(
            "--gpus", "0", current={"DeviceRequests": [{"Capabilities": [["gpu"]], "Count": 1}]}, update=True
        )["DeviceRequests"]
        == []
    )
    assert extensions.parse_stack_extensions({"gpus": 0}, "web") == {}


@pytest.mark.parametrize(
    "words",
    [
        ["--autoscale", "min=2 max=3 cpu=70%"],
        ["--autoscale", "max=3,cpu=0.7"],
        ["--autoscale", "min=0,max=3,cpu=70%"],
        ["--autoscale", "max=3,cpu=70%,MAX=5"],
        ["--files-in-place", "SIGHPU"],
        ["--files-in-place", "1"],
        ["--readiness-cmd", " "],
        ["--web", "a.example"],
        ["--web", "a.example=http"],
        ["--web-sticky"],
        ["--schedule", "@daily", "--schedule-keep", "0"],
        ["--schedule", "@daily", "--schedule-deadline", "0"],
    ],
)
def test_a_slip_is_answered_with_what_to_write(words: list[str]) -> None:
    with GOLDEN.raises(CliError, f"flags: {words}"):
        extensions.build_headers_from_flags(parse_args(words, CREATE).flags)


@pytest.mark.parametrize(
    "words",
    [
        ["--device", "kvm"],
        ["--gpus", "some"],
        ["--depends-on", ":x"],
        ["--readiness-interval", "1s"],
        ["--autoscale", "max"],
        ["--autoscale", 'max=3,"command=x'],
        ["--autoscale", "most=3"],
        ["--autoscale", "max=3,cpu=much"],
        ["--autoscale", "max=3,http=80/x,command=y"],
        ["--autoscale", "max=3,target=1,per-task=1"],
        ["--autoscale", "max=3,command=x,target=inf"],
        ["--readiness-tcp", "1", "--readiness-cmd", "x"],
    ],
)
def test_a_flag_that_cannot_be_meant_is_refused(words: list[str]) -> None:
    with pytest.raises(CliError):
        extensions.build_headers_from_flags(parse_args(words, CREATE).flags)


@pytest.mark.parametrize(
    "written",
    [
        {"readiness": "x"},
        {"readiness": {}},
        {"readiness": {"test": "a", "x": 1}},
        {"readiness": {"test": "a", "tcp": 1}},
        {"gpus": "x"},
        {"devices": 5},
        {"endpoint_prefer_local": "yes"},
        {"rebalance": 1.7},
        {"rebalance": "no"},
        {"readiness": {"test": "a", "retries": 1.5}},
        {"schedule": None},
        {"schedule": {"cron": "@daily", "keep": 0}},
    ],
)
def test_a_stack_files_wish_that_cannot_be_meant_is_refused(written: dict[str, Any]) -> None:
    with pytest.raises(CliError, match="service web: x-shoal"):
        extensions.parse_stack_extensions(written, "web")


def test_nothing_asked_is_nothing_sent() -> None:
    assert extensions.build_headers_from_flags(Flags({"name": "web"})) == {}


# -- the order of a drain ------------------------------------------------------------------------------------
def test_the_order_of_a_drain_is_a_label_for_as_long_as_it_lasts() -> None:
    assert _apply_drain_order({"a": "b"}, "start-first", is_drained=True) == {
        "a": "b",
        "io.shoal.drain-order": "start-first",
    }
    assert _apply_drain_order({"io.shoal.drain-order": "start-first"}, "", is_drained=False) == {}
    for order, is_drained in (("start-first", False), ("sideways", True)):
        with pytest.raises(CliError):
            _apply_drain_order({}, order, is_drained=is_drained)


def test_a_worker_is_told_to_relay_only_where_that_does_something() -> None:
    worker = {"Spec": {"Role": "worker", "Labels": {"a": "b"}}, "Shoal": {"WireGuard": {}}}
    told = _build_updated_spec(worker["Spec"], Flags({"relay": True}))
    assert told["Labels"] == {"a": "b", "io.shoal.relay": "true"}
    assert _build_updated_spec(told, Flags({"relay": False}))["Labels"] == {"a": "b"}
    for node in ({"Spec": {"Role": "manager"}, "Shoal": {"WireGuard": {"Driver": "kernel"}}}, {"Spec": {}}):
        with pytest.raises(CliError):
            _check_relay(node)


def test_labels_that_no_constraint_would_find_are_told() -> None:
    said = [*_iter_label_warnings(["gpu\u00a0=true", "disk=ssd\u200b", "zone=b", "rack=row\u00a07"])]
    GOLDEN.check("labels with invisible characters", [text.partition(",")[0] for text in said])


# -- why -----------------------------------------------------------------------------------------------------
def test_an_answer_is_shown_service_task_and_node_by_node() -> None:
    nodes = [
        {
            "Hostname": f"n{number}",
            "Refused": [f"memory: needs 2 GiB; n{number} has {number} GiB free of 4 GiB"],
        }
        for number in range(3)
    ]
    task = {
        "ID": "t" * 25,
        "Name": "web.2",
        "State": "pending",
        "DesiredState": "running",
        "Reasons": ["no suitable node"],
        "Nodes": nodes,
    }
    answer = {
        "Name": "web",
        "RunningTasks": 1,
        "DesiredTasks": 2,
        "Reasons": ["update: paused: x"],
        "Tasks": [task],
    }
    GOLDEN.check("why: service, task and nodes", list(format_service_explanation(answer, max_node_lines=2)))


# -- differences and history ---------------------------------------------------------------------------------
def spec(image: str = "a", **members: Any) -> dict[str, Any]:
    return {
        "Name": "web",
        "TaskTemplate": {"ContainerSpec": {"Image": image}},
        "Mode": {"Replicated": {"Replicas": 1}},
        **members,
    }


def test_what_the_daemon_fills_in_is_no_difference() -> None:
    filled = {
        **spec(),
        "TaskTemplate": {
            "ContainerSpec": {"Image": "a", "Isolation": "default", "Env": []},
            "Runtime": "container",
            "ForceUpdate": 3,
        },
        "EndpointSpec": {"Mode": "vip"},
        "Labels": {},
    }
    assert diff_specs(spec(), filled) == []


def test_entries_are_known_by_name_not_by_place() -> None:
    networks = [{"Target": "a"}, {"Target": "b", "Aliases": ["x", "y"]}]
    before, after = spec(TaskTemplate={"Networks": networks}), spec(TaskTemplate={"Networks": networks[::-1]})
    assert diff_specs(before, after) == []
    gone = diff_specs(before, spec(TaskTemplate={"Networks": networks[:1]}))
    assert [str(one) for one in gone] == [
        "TaskTemplate.Networks[b].Aliases: x y -> (none)",
        "TaskTemplate.Networks[b].Target: b -> (none)",
    ]


def test_only_the_template_and_a_tasks_own_ports_and_devices_restart() -> None:
    assert should_restart_tasks(diff_specs(spec("a"), spec("b")))
    assert not should_restart_tasks(
        diff_specs(spec(), spec(Labels={"x": "y"}, Mode={"Replicated": {"Replicas": 5}}))
    )
    host = {"Ports": [{"TargetPort": 80, "PublishMode": "host"}]}
    assert should_restart_tasks(diff_specs(spec(), spec(EndpointSpec=host)))
    assert not should_restart_tasks(
        diff_specs(spec(), spec(EndpointSpec={"Ports": [{"TargetPort": 80, "PublishedPort": 80}]}))
    )
    assert should_restart_tasks([FieldChange("Shoal.Devices[0].PathOnHost", "", "/dev/kvm")])


def test_history_tells_what_each_version_changed() -> None:
    specs = [
        {
            "Version": {"Index": 9},
            "ReplacedAt": "0001-01-01T00:00:00Z",
            "Spec": spec("b"),
            "Shoal": {"Rebalance": 1},
        },
        {"Version": {"Index": 4}, "ReplacedAt": "2026-01-01T00:00:00Z", "Spec": spec("a")},
    ]
    found = build_history_rows(specs, no_trunc=True)
    assert [(row["Version"], row["Image"]) for row in found] == [("9", "b"), ("4", "a")]
    assert found[0]["Replaced"] == ""
    assert found[0]["Changes"] == "Shoal.Rebalance: (none) -> 1; TaskTemplate.ContainerSpec.Image: a -> b"


class Explains:
    """A daemon that knows why, or one that does not know the question."""

    def __init__(self, *, knows: bool) -> None:
        self._knows = knows

    def get(self, path: str) -> Any:
        if not self._knows:
            raise ApiError(404, "page not found")
        return {"Nodes": [{"Refused": [f"cpu: needs 9; n{number} has 1 free of 4"]} for number in range(5)]}


@pytest.mark.parametrize(
    ("knows", "said"),
    [
        (
            True,
            "with node details",
        ),
        (False, "from an older daemon"),
    ],
)
def test_a_waiting_task_in_full_tells_what_the_nearest_nodes_lack(knows: bool, said: str) -> None:
    waiting = {"ID": "t1", "Status": {"State": "pending", "Err": "no suitable node"}}
    running = {"ID": "t2", "Status": {"State": "running"}}
    add_scheduling_reasons(Explains(knows=knows), [waiting, running])  # type: ignore[arg-type] # all that is asked of a client
    GOLDEN.check(f"pending task error {said}", waiting["Status"]["Err"])
    assert running["Status"] == {"State": "running"}


def test_a_port_that_is_published_anew_has_the_address_of_then() -> None:
    current = {"PublishOn": {"8080/tcp": "10.0.0.1", "53/udp": "10.0.0.1"}}
    moved = asked("--publish-add", "10.0.0.2:8080:80", current=current, update=True)
    assert moved["PublishOn"] == {"8080/tcp": "10.0.0.2", "53/udp": "10.0.0.1"}
    assert asked("--publish-add", "8080:80", current=current, update=True)["PublishOn"] == {
        "53/udp": "10.0.0.1"
    }
    assert (
        extensions.build_headers_from_flags(parse_args(["--publish-add", "81:81"], UPDATE).flags, current)
        == {}
    )


@pytest.mark.parametrize("text", ["10.0.0.1::80", "::1:80:80", "host:80:80", "target=80,address=10.0.0.1"])
def test_an_address_needs_a_published_port_and_is_one(text: str) -> None:
    with pytest.raises(CliError, match="address"):
        asked("-p", text)


@pytest.mark.parametrize("wish", ["SIGHUP", "reload now", "true"])
def test_how_files_change_in_running_tasks_is_shown_as_it_was_said(wish: str) -> None:
    page = format_service(
        {"ID": "i", "Spec": {"Name": "web"}, "Shoal": {"FilesInPlace": hot_reload.parse_reload_action(wish)}},
        {},
    )
    assert f"Files In Place:\t{wish}" in page.splitlines()


def test_a_service_without_its_former_constraints_keeps_its_tasks() -> None:
    def spec(*constraints: str) -> Any:
        return {"TaskTemplate": {"Placement": {"Constraints": [*constraints]}}}

    assert not should_restart_tasks(diff_specs(spec("node.id == n1"), spec()))
    assert should_restart_tasks(diff_specs(spec("node.id == n1"), spec("node.id == n2")))
