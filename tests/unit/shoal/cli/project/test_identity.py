"""A project with an inferred name does not replace an evidently different one."""

import socket
import subprocess
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from shoal.cli.project.identity import are_unrelated_projects, is_other_project
from tests.unit.stack_specs.compose.compose_projects import project

BLOG = {"web": "wordpress", "db": "postgres"}


@pytest.mark.parametrize(
    ("local", "is_moved", "expected"),
    [
        (BLOG, True, False),
        ({**BLOG, "cache": "redis", "mail": "postfix", "cron": "wordpress"}, True, False),
        ({"db": "postgres"}, True, False),
        ({"web": "mediawiki", "db": "postgres"}, True, True),
        ({"wiki": "mediawiki", "db": "postgres"}, True, True),
        ({"web": "mediawiki", "db": "postgres"}, False, False),
        ({"wiki": "mediawiki"}, False, True),
    ],
)
def test_services_decide_if_the_directory_cannot_be_seen(local, is_moved, expected):
    assert are_unrelated_projects(BLOG, local, set(), from_other_directory=is_moved) is expected


def test_built_images_are_not_compared():
    assert not are_unrelated_projects(BLOG, {**BLOG, "web": ""}, {"web"}, from_other_directory=True)


def test_another_directory_on_this_host_is_another_project_unless_it_is_a_link_or_a_clone(tmp_path):
    for name in ("blog", "wiki"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "compose.yaml").touch()
    (tmp_path / "current").symlink_to("blog")
    stored = {"Directory": f"{socket.gethostname()}:{tmp_path}/blog"}

    def is_other(name):
        local = replace(project("services: {db: {image: postgres}}"), directory=str(tmp_path / name))
        return is_other_project(SimpleNamespace(), local, stored)

    assert [is_other(name) for name in ("blog", "current", "wiki")] == [False, False, True]
    for name in ("blog", "wiki"):
        subprocess.run(("git", "init", "-q", tmp_path / name), check=True)
    git = ("git", "-C", tmp_path / "blog", "-c", "user.name=ann", "-c", "user.email=ann@example.org")
    for command in ("commit --allow-empty -m first", "clone . ../clone", "worktree add ../tree"):
        subprocess.run((*git, *command.split()), check=True)
    (tmp_path / "clone/docs").mkdir()
    assert [is_other(name) for name in ("clone", "tree", "clone/docs", "wiki")] == [False, False, True, True]
    for name in ("blog", "wiki"):
        subprocess.run(("git", "-C", tmp_path / name, "remote", "add", "origin", "../upstream"), check=True)
    assert not is_other("wiki")
