"""A changed file has the effect that `develop.watch` names, and files that are not edited by hand have
none.
"""

from pathlib import Path

import pytest

from shoal.cli.project.watch_rules import (
    WatchActions,
    WatchRule,
    build_watch_rules,
    find_initial_sync_files,
    find_matching_files,
    plan_watch_actions,
)
from shoal.client.builder.dockerignore import IgnoreMatcher
from shoal.client.errors import CliError
from stack_specs.compose.model import Hook
from tests.unit.stack_specs.compose.compose_projects import FOLDER, project


def rules(*watch: str, ignored: IgnoreMatcher = IgnoreMatcher(())) -> list[WatchRule]:  # noqa: B008 - it never changes
    """Return the rules of a service that is built from ./app."""
    text = f"services: {{web: {{build: ./app, develop: {{watch: [{', '.join(watch)}]}}}}}}"
    return build_watch_rules(project(text).model, {f"{FOLDER}/app": ignored})


def work(found: list[WatchRule], *paths: str) -> dict[str, WatchActions]:
    return plan_watch_actions(found, [f"{FOLDER}/{path}" for path in paths])


SRC = "{path: ./app/src, target: /code, action: sync, ignore: [build/, '*.log']}"
BUILD = "{path: ./app/package.json, action: rebuild}"


def test_files_go_to_their_places_in_the_container() -> None:
    found = work(rules(SRC, BUILD), "app/src/a/b.py", "app/src", "app/other.py", "app/srcs/x")
    assert found == {
        "web": WatchActions({"/code/a/b.py": f"{FOLDER}/app/src/a/b.py", "/code": f"{FOLDER}/app/src"})
    }
    one = rules("{path: ./app/nginx.conf, target: /etc/nginx/nginx.conf, action: sync+restart}")
    (changed,) = work(one, "app/nginx.conf").values()
    assert ([*changed.files], changed.restart) == (["/etc/nginx/nginx.conf"], True)


def test_the_strongest_action_counts_and_commands_follow_the_files() -> None:
    command = "{path: ./app/src, target: /code, action: sync+exec, exec: {command: reload}}"
    found = rules(SRC, command, "{path: ./app/src/main.py, action: restart}", BUILD)
    assert work(found, "app/src/x")["web"].commands == (Hook(command=["reload"]),)
    assert not work(found, "app/src/x")["web"].restart
    assert work(found, "app/src/main.py")["web"].restart
    assert work(found, "app/src/main.py", "app/package.json")["web"].rebuild


@pytest.mark.parametrize(
    "name", ["build/x.js", "debug.log", "a.py~", ".a.py.swp", "4913", ".git/index", "tests/t.py"]
)
def test_what_is_ignored_or_temporary_has_no_effect(name: str) -> None:
    found = rules(SRC, ignored=IgnoreMatcher(["src/tests"]))
    assert not work(found, f"app/src/{name}")


def test_only_included_files_count() -> None:
    found = rules("{path: ./app/src, target: /code, action: sync, include: ['**/*.py']}")
    assert [*work(found, "app/src/a/b.py", "app/src/a/b.txt")["web"].files] == ["/code/a/b.py"]


def test_the_first_files_skip_ignored_folders(tmp_path: Path) -> None:
    for name in ("a/b", "build/c", "d.log", "e"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).touch()
    text = f"{{path: {tmp_path}, target: /code, action: sync, ignore: [build/, '*.log'], initial_sync: true}}"
    assert {*find_initial_sync_files(rules(text))} == {f"{tmp_path}/a/b", f"{tmp_path}/e"}


def test_a_service_without_a_build_cannot_be_rebuilt() -> None:
    text = "services: {web: {image: a, develop: {watch: [{path: ./a, action: rebuild}]}}}"
    with pytest.raises(CliError, match=r"rebuild .*`build:`"):
        build_watch_rules(project(text).model, {})


@pytest.mark.parametrize("action", ["sync", "rebuild"])
def test_new_empty_directory_is_synced_but_rebuilds_nothing(tmp_path: Path, action: str) -> None:
    (tmp_path / "new/empty").mkdir(parents=True)
    found = rules(f"{{path: {tmp_path}, target: /code, action: {action}}}")
    actions = plan_watch_actions(found, find_matching_files(found, f"{tmp_path}/new", with_empty=True))
    assert [[*item.files] for item in actions.values()] == [["/code/new/empty"]] * (action == "sync")
