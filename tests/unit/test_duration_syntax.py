"""Every setting takes the same durations."""

from collections.abc import Callable, Mapping
from typing import NamedTuple

import pytest

from manager.controlapi.specs.validate_extensions import check_extensions
from manager.jobs.cron import parse_schedule_or_never, validate_schedule
from node_agent.docker_api.http.timestamps import parse_timestamp
from shoal.client.flags import parser
from shoal.client.flags.swarm import SETTINGS, merge_swarm_flags
from shoal_common.api.node_timeouts import parse_down_after
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.services.log_retention import LogLimits, log_limits_from_labels, parse_log_limits
from shoal_common.api.services.schedules import Schedule
from shoal_common.api.specs import ReplicatedJobMode, ServiceMode, ServiceSpec
from shoal_common.api.storage.snapshot_settings import snapshot_settings_from_labels
from shoal_common.api.storage.volume_replicas import replication_settings_from_labels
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
    read_seconds: Callable[[Mapping[str, str]], object]
    prefix: str = ""


STORED = {
    "node-down-after": Setting(parse_down_after),
    "snapshot-every": Setting(
        lambda labels: getattr(snapshot_settings_from_labels(labels), "every", 0),
    ),
    "keep-logs": Setting(lambda labels: getattr(log_limits_from_labels(labels), "seconds", 0)),
    "auto-update-at": Setting(lambda labels: read_schedule(*labels.values()), "@every "),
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


@pytest.mark.parametrize(
    ("flag", "text", "seconds"),
    [
        ("snapshot-every", "90.5s", 91),
        ("keep-logs", "1.5h", 2 * HOUR),
        ("keep-logs", "99999w", 99999 * 168 * HOUR),
    ],
)
def test_a_setting_is_stored_as_written_and_read_with_its_precision(flag, text, seconds):
    assert store(flag, text) == {f"io.shoal.{flag}": text}
    assert STORED[flag].read_seconds(store(flag, text)) == seconds


@pytest.mark.parametrize("flag", STORED)
@pytest.mark.parametrize("text", ["-2h", "2", "h"])
def test_no_setting_reads_an_invalid_duration(flag, text):
    with pytest.raises(ValueError):
        STORED[flag].read_seconds({f"io.shoal.{flag}": STORED[flag].prefix + text})


@pytest.mark.parametrize(
    "options",
    [
        Extensions(keep_logs="1.5h"),
        Extensions(schedule=Schedule(expression="@every 1d")),
    ],
)
def test_a_service_option_is_admitted_in_any_spelling(options):
    check_extensions(ServiceSpec(name="job", mode=ServiceMode(replicated_job=ReplicatedJobMode())), options)
