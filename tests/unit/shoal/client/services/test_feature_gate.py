"""What an older daemon would ignore is refused before it is sent, in one line."""

from collections.abc import Mapping
from contextlib import nullcontext
from types import SimpleNamespace
from typing import Any, cast

import pytest
from shoal_common.api.feature_gates import EXTENSION_FEATURES

from shoal.client.connection.client import Client
from shoal.client.errors import ApiError, CliError
from shoal.client.flags import swarm
from shoal.client.services.extensions import encode_extensions_header
from shoal.client.services.feature_gate import (
    EXTENSION_LEVELS,
    check_extensions_supported,
    check_settings_supported,
    find_added_sticky_labels,
    require_feature_level,
)
from shoal_common.api.cluster_settings import CLUSTER_SETTINGS, SettingKind
from shoal_common.api.features import PROBE_HOSTS
from shoal_common.api.values import wire_name
from testkit.assertions import GoldenTable

GOLDEN = GoldenTable("cli_messages")
SCHEDULE = {"Schedule": {"Cron": "0 3 * * *"}}
HOST = {"Readiness": {"Test": ["HTTP", "80/"], "Host": "a.example"}}


def daemon(ping: str = "", metrics: str | None = None) -> Client:
    """One that says this of its level, in a ping and in its metrics. None: it has no metrics."""

    def stream(_: str) -> Any:
        if metrics is None:
            raise ApiError(404, "page not found")
        return nullcontext(SimpleNamespace(read=metrics.encode))

    headers = {"shoal-feature-level": ping} if ping else {}
    return cast("Client", SimpleNamespace(head=lambda _: headers, stream=stream))


@pytest.mark.parametrize(
    ("asked", "members", "refusal"),
    [
        (daemon(ping="4"), {**SCHEDULE, **HOST}, ""),
        (daemon(metrics="shoal_feature_level 3.0\n"), SCHEDULE, ""),
        (
            daemon(metrics="shoal_feature_level 3.0\n"),
            HOST,
            "older daemon, readiness host",
        ),
        (
            daemon(metrics="a 1\nshoal_feature_level 2.0\n"),
            SCHEDULE,
            "older daemon, schedule",
        ),
        (daemon(), SCHEDULE, "Docker daemon"),
        (
            daemon(metrics="# of a node outside a swarm\nshoal_info 1\n"),
            SCHEDULE,
            "older daemon outside a swarm",
        ),
        (
            daemon(metrics="shoal_feature_level 2.0\n"),
            {"Run": {"ShmSize": 1, "Init": True}},
            "older daemon, run options",
        ),
        (daemon(), {"DrainTimeout": 1, "Schedule": None}, ""),
    ],
)
def test_a_service_gets_all_that_it_asks_for_or_nothing(
    asked: Client, members: Mapping[str, Any], refusal: str
) -> None:
    if not refusal:
        check_extensions_supported(asked, encode_extensions_header(members), {})
        return
    with GOLDEN.raises(CliError, f"feature level: {refusal}"):
        check_extensions_supported(asked, encode_extensions_header(members))


def test_so_does_a_volume() -> None:
    """To an older daemon the label that keeps tasks with it means nothing."""
    older = daemon(metrics="shoal_feature_level 3.0\n")
    mount = {"Type": "volume", "Source": "data", "VolumeOptions": {"Labels": {"io.shoal.sticky": "true"}}}
    sticky = {"TaskTemplate": {"ContainerSpec": {"Mounts": [{"Type": "bind"}, mount]}}}
    check_extensions_supported(older, added_labels=find_added_sticky_labels(sticky, sticky))
    check_extensions_supported(older, added_labels=find_added_sticky_labels({}, sticky))
    with pytest.raises(CliError, match=r"io\.shoal\.sticky"):
        check_extensions_supported(older, added_labels=find_added_sticky_labels(sticky, {}))


def test_so_does_a_command() -> None:
    require_feature_level(daemon(ping="3"), 3, "cannot replace the data of a secret")
    with pytest.raises(
        CliError,
        match="cannot replace the data of a secret",
    ):
        require_feature_level(
            daemon(metrics="shoal_feature_level 2.0\n"), 3, "cannot replace the data of a secret"
        )


def test_so_does_the_swarm() -> None:
    older = daemon(metrics="shoal_feature_level 2.0\n")
    kept = {"io.shoal.allow-privileged": "false", "mine": "x"}
    check_settings_supported(older, kept, {**kept, "io.shoal.rebalance": "2", "mine": "y"})
    with pytest.raises(CliError, match="--snapshot-every"):
        check_settings_supported(older, kept, {**kept, "io.shoal.snapshot-every": "6h"})


def test_the_levels_are_those_that_the_managers_go_by() -> None:
    names = {wire_name(member): feature.level for member, feature in EXTENSION_FEATURES.items()}
    assert {name: level for name, level in names.items() if level > 2} == EXTENSION_LEVELS
    assert PROBE_HOSTS.level == 4


@pytest.mark.parametrize("setting", CLUSTER_SETTINGS.values(), ids=lambda setting: setting.name)
def test_a_setting_is_sent_only_to_a_daemon_that_supports_it(setting):
    def check(level):
        check_settings_supported(daemon(metrics=f"shoal_feature_level {level}\n"), {}, {setting.label: "x"})

    check(setting.daemon_level)
    with pytest.raises(CliError, match=f"--{setting.flag_name}"):
        check(setting.daemon_level - 1)


def test_every_flag_of_the_swarm_changes_its_spec():
    plain = {
        setting.flag_name for setting in CLUSTER_SETTINGS.values() if setting.kind is not SettingKind.OTHER
    }
    special = {"allow-host-path", "forbid-host-path", "dns-adopt", "notify", "notify-rm"}
    assert {flag.name for flag in swarm.SETTINGS} == plain | special | swarm._SPEC_FIELDS.keys()
