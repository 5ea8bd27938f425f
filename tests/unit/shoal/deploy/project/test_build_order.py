"""Builds run together only if none can use another's image."""

import pytest

from shoal.deploy.project.build_order import group_builds, order_builds
from stack_specs.compose.model import Build, Service


@pytest.mark.parametrize(
    ("dockerfile", "groups"),
    [
        ("FROM node:${VERSION} AS a\nFROM scratch\nCOPY --from=a / /", 1),
        ("\ufefffrom --platform=$P docker.io/library/shop-base:latest\r\n", 2),
        ("FROM node\nRUN --mount=from=shop-base,target=/b true", 2),
        ("ARG BASE\nFROM ${BASE}", 2),
        ("FROM ${BASE:-library/node:1}", 2),
        ("FROM \\\n shop-base", 2),
    ],
)
def test_possible_dependency_keeps_the_order(tmp_path, dockerfile, groups):
    (tmp_path / "Dockerfile").write_text(dockerfile)
    builds = {
        "base": ("shop-base", Build(dockerfile_inline="FROM node")),
        "web": ("shop-web", Build(context=str(tmp_path))),
    }
    assert len(group_builds(builds, 4)) == groups


def test_groups_respect_the_limit_and_never_write_one_image_twice():
    build = Build(dockerfile_inline="FROM node")
    builds = {name: (image, build) for name, image in zip("abcd", "xxyz", strict=True)}
    assert group_builds(builds, 2) == [["a"], ["b", "c"], ["d"]]


@pytest.mark.parametrize(
    ("web", "base", "selected", "expected"),
    [
        ("shop-base", "node", ["web", "base"], ["base", "web"]),
        ("shop-base", "node", ["web"], ["web"]),
        ("shop-base:1", "node", ["web", "base"], ["web", "base"]),
        ("shop-base", "shop-web", ["web", "base"], ["web", "base"]),
    ],
)
def test_selected_base_image_is_built_first(web, base, selected, expected):
    services = {
        name: Service(build=Build(dockerfile_inline=f"FROM {image}"))
        for name, image in (("web", web), ("base", base))
    }
    assert order_builds(selected, services, {name: f"shop-{name}" for name in services}) == expected
