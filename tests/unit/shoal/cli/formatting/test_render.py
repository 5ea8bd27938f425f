"""The promise: tables, JSON lines, quiet listings and times look as they do in Docker's CLI."""

import io
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

from shoal.cli.commands.services.service_list import (
    format_published_ports,
    format_replicas,
    format_service_mode,
    show_services,
)
from shoal.cli.formatting.render import Listing, format_table, print_inspect, print_listing, truncate
from shoal.cli.session import Session
from shoal.cli.views.task_table import build_task_row
from shoal.client.errors import CliError
from shoal.client.util import humanize
from shoal.client.util.names import natural_sort_key
from shoal_common.text.humanize import humanize_duration

LISTING = Listing(
    {"ID": "ID", "Name": "NAME", "Extra": "EXTRA"}, ("ID", "Name"), {"id": "ID", "name": "Name"}
)
ROWS: list[dict[str, Any]] = [
    {"ID": "abc", "Name": "web", "Extra": "<x>", "Label": lambda key: key.upper()},
    {"ID": "defghijklmn", "Name": "a-rather-long-name", "Extra": "", "Label": lambda key: ""},
]


def shown(form: str, *, quiet: bool = False) -> str:
    out = io.StringIO()
    print_listing(
        Session(host=None, tls=None, env={}, config_dir=Path("/"), out=out), LISTING, ROWS, form, quiet=quiet
    )
    return out.getvalue()


@pytest.mark.parametrize(
    ("form", "out"),
    [
        ("", "ID            NAME\nabc           web\ndefghijklmn   a-rather-long-name\n"),
        ("table", "ID            NAME\nabc           web\ndefghijklmn   a-rather-long-name\n"),
        (
            "table {{.Name}}\\t{{.Extra}}",
            "NAME                 EXTRA\nweb                  <x>\na-rather-long-name   \n",
        ),
        (
            'table {{.Name}}\\t{{.Label "tier"}}',
            "NAME                 tier\nweb                  TIER\na-rather-long-name   \n",
        ),
        ("{{.ID}}: {{.Name}}", "abc: web\ndefghijklmn: a-rather-long-name\n"),
        ("{{json .Extra}}", '"<x>"\n""\n'),
        (
            "{{json .}}",
            '{"Extra":"\\u003cx\\u003e","ID":"abc","Name":"web"}\n{"Extra":"","ID":"defghijklmn","Name":"a-rather-long-name"}\n',
        ),
        ("table {{upper .Name}}", "NAME\nWEB\nA-RATHER-LONG-NAME\n"),
        ("raw", "id: abc\nname: web\n\nid: defghijklmn\nname: a-rather-long-name\n\n"),
        (
            "json",
            '{"Extra":"\\u003cx\\u003e","ID":"abc","Name":"web"}\n{"Extra":"","ID":"defghijklmn","Name":"a-rather-long-name"}\n',
        ),
    ],
)
def test_a_listing_takes_the_form_that_was_asked_for(form: str, out: str) -> None:
    assert shown(form) == out


def test_quiet_shows_ids_alone() -> None:
    assert shown("", quiet=True) == "abc\ndefghijklmn\n"


def test_a_field_that_there_is_not_is_named_with_those_that_there_are() -> None:
    with pytest.raises(CliError, match=r"can't evaluate field Bogus.* Extra, ID, Label, Name"):
        shown("{{.Bogus}}")


def test_narrow_columns_are_ten_wide() -> None:
    assert format_table([["A", "B", "C"], ["1", "", "3"]]) == "A         B         C\n1                   3\n"


def test_inspect_knows_what_the_api_leaves_out_and_refuses_what_there_never_is() -> None:
    out = io.StringIO()
    session = Session(host=None, tls=None, env={}, config_dir=Path("/"), out=out)
    objects = [{"ID": "a", "Spec": {"Name": "x"}}]
    print_inspect(
        session,
        objects,
        "{{.Endpoint.Spec.Mode}}|{{.UpdateStatus}}|{{json .UpdateStatus}}|{{.ID}}",
        "Service",
    )
    assert out.getvalue() == "|<nil>|null|a\n"
    print_inspect(session, objects, "{{json .Shoal}}", "Service")  # a script asks all services for it
    with pytest.raises(CliError, match="can't evaluate field Bogus"):
        print_inspect(session, objects, "{{.Spec.Bogus}}", "Service")


def test_names_are_sorted_as_people_count() -> None:
    assert sorted(["web.10", "web.2", "a", "web.1", "10", "9"], key=natural_sort_key) == [
        "9",
        "10",
        "a",
        "web.1",
        "web.2",
        "web.10",
    ]


def test_long_texts_end_in_an_ellipsis() -> None:
    assert (truncate("12345", 5), truncate("123456", 5)) == ("12345", "1234…")


@pytest.mark.parametrize(
    ("seconds", "said"),
    [
        (0.4, "Less than a second"),
        (1, "1 second"),
        (59, "59 seconds"),
        (61, "About a minute"),
        (600, "10 minutes"),
        (3600, "About an hour"),
        (7200, "2 hours"),
        (3 * 86400, "3 days"),
        (20 * 86400, "2 weeks"),
        (90 * 86400, "3 months"),
        (800 * 86400, "2 years"),
    ],
)
def test_spans_are_said_as_people_say_them(seconds: float, said: str) -> None:
    assert humanize_duration(timedelta(seconds=seconds)) == said


def test_timestamps_with_nanoseconds_are_understood() -> None:
    now = datetime(2026, 1, 1, 0, 1, 0, tzinfo=UTC)
    assert humanize.format_time_ago("2026-01-01T00:00:00.123456789Z", now=now) == "59 seconds ago"
    assert humanize.format_time_ago("2026-01-01T01:00:30+01:00", now=now) == "30 seconds ago"


def test_sizes_are_printed_in_both_systems() -> None:
    assert (
        humanize.format_binary_size(67108864),
        humanize.format_decimal_size(1982000),
        humanize.format_binary_size(0),
    ) == (
        "64MiB",
        "1.982MB",
        "0B",
    )


def port(published: int, target: int, protocol: str = "tcp", publish_mode: str = "ingress") -> dict[str, Any]:
    return {
        "PublishedPort": published,
        "TargetPort": target,
        "Protocol": protocol,
        "PublishMode": publish_mode,
    }


def test_ports_that_follow_one_another_are_drawn_together() -> None:
    ports = [
        port(81, 8081),
        port(80, 8080),
        port(90, 90, "udp"),
        port(99, 99, publish_mode="host"),
        port(443, 443),
    ]
    assert format_published_ports(ports) == "*:80-81->8080-8081/tcp, *:443->443/tcp, *:90->90/udp"
    assert (
        format_published_ports([port(number, 80) for number in range(30005, 30011)])
        == "*:30005-30010->80/tcp"
    )
    assert format_published_ports([port(1, 80), port(2, 81), port(3, 81)]) == "*:1-2->80-81/tcp, *:3->81/tcp"


@pytest.mark.parametrize(
    ("service_mode", "status", "placement", "said"),
    [
        ({"Replicated": {"Replicas": 3}}, {"RunningTasks": 2, "DesiredTasks": 3}, {}, "2/3"),
        (
            {"Replicated": {"Replicas": 3}},
            {"RunningTasks": 2, "DesiredTasks": 3},
            {"MaxReplicas": 1},
            "2/3 (max 1 per node)",
        ),
        ({"Global": {}}, {"RunningTasks": 1, "DesiredTasks": 1}, {}, "1/1"),
        (
            {"ReplicatedJob": {"TotalCompletions": 5}},
            {"RunningTasks": 1, "DesiredTasks": 2, "CompletedTasks": 3},
            {},
            "1/2 (3/5 completed)",
        ),
        (
            {"GlobalJob": {}},
            {"RunningTasks": 0, "DesiredTasks": 0, "CompletedTasks": 1},
            {},
            "0/0 (1/1 completed)",
        ),
    ],
)
def test_replicas_say_how_much_runs_and_how_much_is_done(
    service_mode: dict[str, Any], status: dict[str, int], placement: dict[str, int], said: str
) -> None:
    service = {
        "Spec": {"Name": "x", "Mode": service_mode, "TaskTemplate": {"Placement": placement}},
        "ServiceStatus": status,
    }
    assert format_replicas(service) == said


def test_every_mode_has_its_word() -> None:
    words = [
        format_service_mode({member: {}}) for member in ("Replicated", "Global", "ReplicatedJob", "GlobalJob")
    ]
    assert words == ["replicated", "global", "replicated job", "global job"]


def test_a_task_is_shown_with_state_age_error_and_host_ports() -> None:
    task = {
        "ID": "0123456789abcdef",
        "Spec": {"ContainerSpec": {"Image": "busybox:1@sha256:" + "0" * 64}},
        "DesiredState": "running",
        "Status": {
            "State": "failed",
            "Timestamp": "2026-01-01T00:00:00Z",
            "Err": "a text of more than thirty characters",
            "PortStatus": {"Ports": [{"PublishedPort": 80, "TargetPort": 8080, "Protocol": "tcp"}]},
        },
    }
    now = datetime(2026, 1, 1, 0, 1, 5, tzinfo=UTC)
    short, whole = (build_task_row(task, "web.1", "host", now=now, no_trunc=whole) for whole in (False, True))
    assert short == {
        "ID": "0123456789ab",
        "Name": "web.1",
        "Image": "busybox:1",
        "Node": "host",
        "DesiredState": "Running",
        "CurrentState": "Failed about a minute ago",
        "Error": '"a text of more than thirty ch…"',
        "Ports": "*:80->8080/tcp",
    }
    assert (whole["ID"], whole["Error"]) == ("0123456789abcdef", '"a text of more than thirty characters"')


@pytest.mark.parametrize("form", ["", "json"])
def test_services_have_a_column_for_the_next_run_where_one_has_a_schedule(form: str) -> None:
    def listed(*services: dict[str, object]) -> str:
        out = io.StringIO()
        session = Session(host=None, tls=None, env={}, config_dir=Path("/"), out=out)
        show_services(
            session, [{"ID": "s", "Spec": {"Name": "web"}, **one} for one in services], form, quiet=False
        )
        return out.getvalue()

    scheduled = {"Shoal": {"Runs": {"Next": "2001-01-01T00:00:00Z"}}}
    assert "next" not in listed({}, {"Shoal": {"Runs": {}}}).lower()
    assert "now" in listed({}, scheduled)


def test_names_are_sorted_by_their_numbers_and_never_refused() -> None:
    assert sorted(["web.10", "web.2", "m²", "m1", "2"], key=natural_sort_key) == [
        "2",
        "m1",
        "m²",
        "web.2",
        "web.10",
    ]
