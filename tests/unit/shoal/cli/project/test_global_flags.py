"""The flags of `docker compose` work where people type them: before the command."""

import pytest

from shoal.cli.main import parse_project_flags


@pytest.mark.parametrize(
    ("typed", "meant"),
    [
        ("--profile x up -d", "project --profile=x up -d"),
        ("-f a.yaml -f b.yaml ps", "project --file=a.yaml --file=b.yaml ps"),
        ("-p shop project logs -f", "project --project-name=shop logs -f"),
        ("--dry-run up", "project --dry-run=True up"),
    ],
)
def test_flags_of_a_project_choose_its_commands(typed: str, meant: str) -> None:
    parsed = parse_project_flags(typed.split())
    assert parsed is not None
    assert parsed.args == tuple(meant.split())


def test_flags_for_the_daemon_stay_before_them() -> None:
    parsed = parse_project_flags(["-H", "ssh://m1", "-f", "a.yaml", "up"])
    assert parsed is not None
    assert parsed.flags.text("host") == "ssh://m1"
    assert parsed.args == ("project", "--file=a.yaml", "up")


@pytest.mark.parametrize("typed", ["-f a.yaml network ls", "--profile x", "-x up", "--bogus ps"])
def test_what_is_not_certain_is_no_project(typed: str) -> None:
    assert parse_project_flags(typed.split()) is None
