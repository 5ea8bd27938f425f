"""A repository's address has no secrets, and its secret has nothing but keys."""

import pytest

from shoal_common.api.storage.backup_settings import (
    BackupSettings,
    build_repository_url,
    check_no_inline_comments,
    parse_backup_settings,
    parse_restic_environment,
)
from testkit.assertions import GoldenTable

GOLDEN = GoldenTable("backup_settings_errors")
REPOSITORY, KEYS = "io.shoal.backup-repository", "io.shoal.backup-keys"


@pytest.mark.parametrize(
    "address",
    [
        "/mnt/backups",
        "sftp:ann@host:/backups",
        "sftp://ann@host:2222//backups",
        "s3:https://s3.example.org/volumes",
        "rest:https://h:8000/a",
        "b2:bucket:a",
    ],
)
def test_every_address_that_restic_has_is_taken(address: str) -> None:
    assert parse_backup_settings({REPOSITORY: address, KEYS: "keys"}) == BackupSettings(address, "keys")


@pytest.mark.parametrize(
    "labels",
    [
        {REPOSITORY: "backups", KEYS: "keys"},
        {REPOSITORY: "https://host/x", KEYS: "keys"},
        {REPOSITORY: "s3:", KEYS: "keys"},
        {REPOSITORY: "/a\nb", KEYS: "keys"},
        {REPOSITORY: "rest:https://ann:secret@host/x", KEYS: "keys"},
        {REPOSITORY: "/backups"},
        {KEYS: "keys"},
    ],
)
def test_what_cannot_work_is_refused_with_the_cure(labels: dict[str, str]) -> None:
    with GOLDEN.raises(ValueError, repr(labels)) as refused:
        parse_backup_settings(labels)
    assert "secret@" not in str(refused.value)


def test_an_empty_address_removes_the_repository() -> None:
    assert parse_backup_settings({REPOSITORY: "", KEYS: "keys"}) is None
    assert parse_backup_settings({}) is None


@pytest.mark.parametrize(
    "text",
    [
        "RESTIC_PASSWORD=a=b\nAWS_ACCESS_KEY_ID=k\n",
        "\ufeffRESTIC_PASSWORD=a=b\r\n\r\n# S3\r\nexport AWS_ACCESS_KEY_ID='k'",
        'AWS_ACCESS_KEY_ID = "k"\nRESTIC_PASSWORD="a=b"',
    ],
)
def test_keys_are_the_same_however_the_file_was_saved(text: str) -> None:
    assert parse_restic_environment(text.encode()) == {"RESTIC_PASSWORD": "a=b", "AWS_ACCESS_KEY_ID": "k"}


@pytest.mark.parametrize(
    "data",
    [
        b"hunter2",
        b"RESTIC_PASSWORD=hunter2\nLD_PRELOAD=hunter2",
        b"RESTIC_PASSWORD_COMMAND=hunter2",
        b"RESTIC_PASSWORD=hunter2\nAWS_SHARED_CREDENTIALS_FILE=hunter2",
        b"AWS_ACCESS_KEY_ID=hunter2",
        b"\xff\xfe",
    ],
)
def test_a_refusal_names_the_line_and_no_secret(data: bytes) -> None:
    with GOLDEN.raises(ValueError, repr(data)) as refused:
        parse_restic_environment(data)
    assert "hunter2" not in str(refused.value)


def test_a_rest_servers_password_is_put_into_the_address_for_restic() -> None:
    keys = {"RESTIC_REST_USERNAME": "ann", "RESTIC_REST_PASSWORD": "a/b@c"}
    assert (
        build_repository_url("rest:https://host:8000/x/", keys) == "rest:https://ann:a%2Fb%40c@host:8000/x/"
    )
    assert build_repository_url("/backups", keys) == "/backups"


@pytest.mark.parametrize("value", ["secret  # checked", '"secret" # checked'])
def test_comment_after_a_value_is_rejected(value):
    check_no_inline_comments(b'# a=b # c\nRESTIC_PASSWORD="a # b"\nAWS_ACCESS_KEY_ID=a#b')
    with pytest.raises(ValueError, match="line 1"):
        check_no_inline_comments(f"RESTIC_PASSWORD={value}".encode())
