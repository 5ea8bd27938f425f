"""What the swarm's labels ask of its managers' snapshots is understood, or refused in a line."""

import pytest

from shoal_common.api.storage.snapshot_settings import (
    SNAPSHOT_DIR_LABEL,
    SNAPSHOT_INTERVAL_LABEL,
    SNAPSHOT_KEEP_LABEL,
    SNAPSHOT_KEY_LABEL,
    SnapshotSettings,
    snapshot_settings_from_labels,
)
from testkit.assertions import GoldenTable

GOLDEN = GoldenTable("snapshot_settings_errors")


@pytest.mark.parametrize(
    ("labels", "wish"),
    [
        (
            {SNAPSHOT_INTERVAL_LABEL: "6h"},
            SnapshotSettings(every=21600, keep=20, directory="/var/backups/shoal"),
        ),
        (
            {
                SNAPSHOT_INTERVAL_LABEL: "1d12h",
                SNAPSHOT_KEEP_LABEL: "3",
                SNAPSHOT_DIR_LABEL: "/srv/b",
                SNAPSHOT_KEY_LABEL: "age1x",
            },
            SnapshotSettings(every=129600, keep=3, directory="/srv/b", key="age1x"),
        ),
        ({SNAPSHOT_INTERVAL_LABEL: "0", SNAPSHOT_KEEP_LABEL: "3"}, None),
        ({SNAPSHOT_INTERVAL_LABEL: "off"}, None),
        ({SNAPSHOT_INTERVAL_LABEL: "Off"}, None),
        ({SNAPSHOT_KEEP_LABEL: "", SNAPSHOT_DIR_LABEL: ""}, None),
        ({}, None),
    ],
)
def test_labels_ask_for_snapshots(labels: dict[str, str], wish: SnapshotSettings | None) -> None:
    assert snapshot_settings_from_labels(labels) == wish


@pytest.mark.parametrize(
    "labels",
    [
        {SNAPSHOT_INTERVAL_LABEL: "often"},
        {SNAPSHOT_INTERVAL_LABEL: "5s"},
        {SNAPSHOT_INTERVAL_LABEL: "-6h"},
        {SNAPSHOT_INTERVAL_LABEL: "6h", SNAPSHOT_KEEP_LABEL: "0"},
        {SNAPSHOT_KEEP_LABEL: "1000000"},
        {SNAPSHOT_KEEP_LABEL: "many"},
        {SNAPSHOT_DIR_LABEL: "backups"},
    ],
)
def test_what_means_nothing_is_named(labels: dict[str, str]) -> None:
    with GOLDEN.raises(ValueError, repr(labels)):
        snapshot_settings_from_labels(labels)
