"""The promise: a relative path starts from the folder as the user named it, so a link to the current release
stays a link.
"""

from pathlib import Path

import pytest

from shoal.cli.commands.stacks.stack_deploy import resolve_base_directory
from shoal.client.errors import CliError
from shoal.client.flags.attachments import parse_mount_flag
from shoal.client.util.cwd import get_working_directory
from testkit.assertions import GoldenTable

GOLDEN = GoldenTable("cli_messages")


@pytest.fixture
def current(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    """One is in `current`, which links to a release."""
    (tmp_path / "releases" / "42").mkdir(parents=True)
    link = tmp_path / "current"
    link.symlink_to("releases/42")
    monkeypatch.chdir(link)
    monkeypatch.setenv("PWD", str(link))
    return str(link)


def test_the_name_that_led_here_is_kept(current: str) -> None:
    assert get_working_directory({"PWD": current}) == current


@pytest.mark.parametrize("named", ["", ".", "/", "/no/such/folder"])
def test_another_folder_s_name_is_not_taken(current: str, named: str) -> None:
    assert get_working_directory({"PWD": named}) == str(Path(current).resolve())


def test_a_folder_that_is_gone_is_said(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    gone = tmp_path / "gone"
    gone.mkdir()
    monkeypatch.chdir(gone)
    gone.rmdir()
    with GOLDEN.raises(CliError, "working directory removed"):
        get_working_directory({"PWD": str(gone)})


def test_a_stack_file_s_folder_and_a_relative_mount_start_there(current: str) -> None:
    env, above = {"PWD": current}, str(Path(current).parent)
    assert [
        resolve_base_directory([path], env) for path in ("stack.yml", "-", "../stack.yml", "a/stack.yml")
    ] == [
        current,
        current,
        above,
        f"{current}/a",
    ]
    assert resolve_base_directory(["/srv/current/stack.yml"], {}) == "/srv/current"
    assert parse_mount_flag("type=bind,source=./data,target=/data")["Source"] == f"{current}/data"
