"""`project pull` fetches the images of hooks, unless the project builds them."""

from pathlib import Path

import pytest

from shoal.cli.commands.projects import project_images
from tests.unit.shoal.cli import test_redeploy

pytestmark = pytest.mark.slow

swarm, shoal = test_redeploy.swarm, test_redeploy.shoal
COMPOSE = """
name: shop
services:
  app: {build: ., image: app, pre_start: [{command: migrate}]}
  unnamed: {build: ., pre_start: [{command: migrate}]}
  proxy:
    image: proxy
    pre_start: [{image: "app:latest", command: assets}, {image: tool, command: check}, {command: test}]
"""


@pytest.mark.parametrize("arguments", ["", "--ignore-buildable", "proxy"])
def test_built_image_of_a_hook_is_skipped(shoal, monkeypatch, arguments):
    pulled = set()
    # This cluster has no engine API.
    monkeypatch.setattr(project_images, "pull_for_next_up", lambda _, image, *__, **___: pulled.add(image))
    monkeypatch.setattr(project_images, "is_published", lambda *_: False)
    Path("compose.yaml").write_text(COMPOSE)
    shoal(f"project pull {arguments}")
    assert pulled == {"proxy", "tool"}
