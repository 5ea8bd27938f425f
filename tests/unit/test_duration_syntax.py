"""Every setting takes the same durations, and stores only spellings that version 1.5.0 reads."""

import re
from collections.abc import Callable, Mapping
from typing import NamedTuple

import pytest
from hypothesis import given
from hypothesis import strategies as st

from manager.controlapi.specs.validate_extensions import check_extensions
from manager.jobs.cron import parse_schedule_or_never, validate_schedule
from node_agent.docker_api.http.timestamps import parse_timestamp
from shoal.client.flags import parser
from shoal.client.flags.swarm import SETTINGS, merge_swarm_flags
from shoal_common.api.errors import InvalidArgument
from shoal_common.api.node_timeouts import parse_down_after
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.services.log_retention import LogLimits, log_limits_from_labels, parse_log_limits
from shoal_common.api.services.schedules import Schedule
from shoal_common.api.specs import ReplicatedJobMode, ServiceMode, ServiceSpec
from shoal_common.api.storage.snapshot_settings import snapshot_settings_from_labels
from shoal_common.api.storage.volume_replicas import replication_settings_from_labels
from shoal_common.text.stored_durations import respell_settings
from stack_specs.options.service_options import parse_service_options
from tests.unit.stack_specs.compose.compose_projects import project
from tests.unit.stack_specs.stack_files import container

SECOND, HOUR = 10**9, 3600
SPELLINGS = {"2h": 2 * HOUR, "0.5d": 12 * HOUR, "1d": 24 * HOUR, "0.125w": 21 * HOUR, "1.5h30m": 2 * HOUR}
"""Durations that are within the range of every setting, with their seconds."""


def store(flag: str, text: str) -> dict[str, str]:
    """Return the labels that `swarm update` sends."""
    labels: dict[str, str] = merge_swarm_flags({}, parser.parse_args([f"--{flag}={text}"], SETTINGS).flags)[
        "Labels"
    ]
    return labels


def read_schedule(expression: str) -> float:
    validate_schedule(expression, "")
    return (parse_schedule_or_never(expression, "").next_after(0) or 0) / SECOND


class Setting(NamedTuple):
    old_syntax: str
    """What version 1.4.0 accepts."""
    read_seconds: Callable[[Mapping[str, str]], object]
    prefix: str = ""


STORED = {
    "node-down-after": Setting(r"(\d{1,9}h)?(\d{1,9}m)?(\d{1,9}(\.\d+)?s)?", parse_down_after),
    "snapshot-every": Setting(
        r"(\d+d)?(\d+h)?(\d+m)?(\d+s)?",
        lambda labels: getattr(snapshot_settings_from_labels(labels), "every", 0),
    ),
    "keep-logs": Setting(
        r"\d{1,5}[hdw]", lambda labels: getattr(log_limits_from_labels(labels), "seconds", 0)
    ),
    "auto-update-at": Setting(
        r"@every (\d{1,9}(\.\d{1,9})?[hms]){1,3}", lambda labels: read_schedule(*labels.values()), "@every "
    ),
}


@pytest.mark.parametrize(("text", "seconds"), SPELLINGS.items())
def test_every_setting_reads_a_duration_alike(text: str, seconds: int) -> None:
    for flag, setting in STORED.items():
        assert setting.read_seconds(store(flag, setting.prefix + text)) == seconds, flag
        assert setting.read_seconds({f"io.shoal.{flag}": setting.prefix + text}) == seconds, flag
    for flag_type in (parser.DURATION, parser.POSITIVE_DURATION):
        assert flag_type.parse(text) == seconds * SECOND
    for flag_type in (parser.LONG_DURATION, parser.SECONDS, parser.TIME_LIMIT):
        assert flag_type.parse(text) == seconds
    replication = replication_settings_from_labels({"io.shoal.copy-every": text})
    assert replication is not None
    assert replication.every == seconds * SECOND
    assert parse_timestamp(text, now=10**18) == 10**18 - seconds * SECOND
    assert container(f"stop_grace_period: {text}")["StopGracePeriod"] == seconds * SECOND
    compose = project(f"services: {{a: {{image: b, stop_grace_period: {text}}}}}")
    assert compose.model.services["a"].stop_grace_period == f"{seconds // HOUR}h0m0s"
    options = parse_service_options(
        {
            "drain-timeout": text,
            "keep-logs": f"{text},1GB",
            "schedule": f"@every {text}",
            "backup-schedule": f"@every {text}",
        }
    )
    assert options["DrainTimeout"] == seconds * SECOND
    assert parse_log_limits(options["KeepLogs"]) == LogLimits(seconds=seconds, size=10**9)
    assert (
        read_schedule(options["Schedule"]["Expression"])
        == read_schedule(options["BackupSchedule"])
        == seconds
    )


_PARTS = st.tuples(
    st.sampled_from(["1", "36", "1.5", ".25", "0"]), st.sampled_from(["ms", "s", "m", "h", "d", "w"])
)


@pytest.mark.parametrize("flag", STORED)
@given(st.lists(_PARTS.map("".join), min_size=1, max_size=4).map("".join))
def test_a_manager_stores_only_what_the_previous_release_reads(flag: str, text: str) -> None:
    """This holds whether or not the client has converted the value."""
    setting = STORED[flag]
    for sent in (store(flag, setting.prefix + text), {f"io.shoal.{flag}": setting.prefix + text}):
        labels = respell_settings(sent)  # as the leader stores them
        try:
            setting.read_seconds(labels)
        except ValueError:
            continue
        assert re.fullmatch(setting.old_syntax, *labels.values())


@pytest.mark.parametrize(
    ("flag", "text", "stored"),
    [
        ("node-down-after", "90s", "90s"),
        ("node-down-after", "1.5h", "1h30m"),
        ("snapshot-every", "1d12h", "1d12h"),
        ("snapshot-every", "1w", "168h"),
        ("snapshot-every", "off", "off"),
        ("keep-logs", "2w, 1.5GiB", "2w, 1.5GiB"),
        ("keep-logs", "500M,1d12h", "500M,36h"),
        ("keep-logs", "1.5h", "2h"),
        ("keep-logs", "14d,500m", "14d,500m"),
        ("auto-update-at", "@every 1.5h", "@every 1.5h"),
        ("auto-update-at", "TZ=UTC @every 1d", "TZ=UTC @every 24h"),
    ],
)
def test_only_new_spellings_are_converted(flag: str, text: str, stored: str) -> None:
    assert store(flag, text) == {f"io.shoal.{flag}": stored}


@pytest.mark.parametrize(
    ("options", "stored"),
    [
        (Extensions(keep_logs="1.5h"), "2h"),
        (Extensions(schedule=Schedule(expression="@every 1d")), "@every 24h"),
        (Extensions(backup_schedule="@every 1d"), "@every 24h"),
    ],
)
def test_a_service_option_needs_a_spelling_that_the_previous_release_reads(options, stored) -> None:
    spec = ServiceSpec(name="job", mode=ServiceMode(replicated_job=ReplicatedJobMode()))
    with pytest.raises(InvalidArgument, match=f"as {stored},"):
        check_extensions(spec, options)
