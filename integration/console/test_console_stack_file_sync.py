"""What is changed on a service's page is in the file of its stack, too, or the page has the lines to commit."""

import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import Browser, Page, expect

from integration.console.conftest import sign_in
from testkit.console_rig import FakeSwarmConsole, fake_swarm_console
from testkit.git_server import Repository, serve_repository

STACK = """\
services:
  web:
    image: nginx:1  # ours
    deploy:
      replicas: 2
"""


@pytest.fixture(scope="module")
def made_up() -> Iterator[FakeSwarmConsole]:
    with fake_swarm_console("m1", "w1") as running:
        yield running


@pytest.fixture
def page(browser: Browser, made_up: FakeSwarmConsole) -> Iterator[Page]:
    origin = made_up.address.partition("/?")[0]
    context = browser.new_context(base_url=origin, reduced_motion="reduce")
    context.grant_permissions(["clipboard-read", "clipboard-write"])
    page = context.new_page()
    sign_in(page, made_up.address)
    yield page
    context.close()


def scale(page: Page, tasks: int) -> None:
    page.get_by_role("button", name="Scale").click()
    page.get_by_label("Replicas", exact=True).fill(str(tasks))


@pytest.mark.soak
def test_a_change_is_in_the_file_or_in_a_patch(made_up: FakeSwarmConsole, page: Page, tmp_path: Path) -> None:
    made_up.shoal("stack", "deploy", "-c", "-", "shop", stdin=STACK.encode())
    page.goto("/services/shop_web")
    scale(page, 3)
    expect(page.locator(".in-file")).to_contain_text(
        "The stack file for shop will be updated:5replicas: 2 replicas: 3"
    )
    page.get_by_role("button", name="Scale to 3 replicas").click()
    expect(page.get_by_text('Updated line 5 of the stack file for shop to "replicas: 3".')).to_be_visible()
    assert made_up.shoal("stack", "config", "--deployed", "shop") == STACK.replace("2", "3")

    scale(page, 1)
    page.get_by_label("Do not update the stack file").check()
    page.get_by_role("button", name="Scale to 1 replica").click()
    page.get_by_role("tab", name="History").click()
    expect(page.get_by_text("replicas: 3 → 1").first).to_be_visible()
    assert made_up.shoal("stack", "config", "--deployed", "shop") == STACK.replace("2", "3")

    # The next commit would undo a change of the file here.
    repository = Repository(tmp_path)
    repository.push("First", stack__yml=STACK)
    with serve_repository(repository):
        made_up.shoal("stack", "deploy", "--git", f"{repository.url}#main:stack.yml", "blog")
    page.goto("/services/blog_web")
    scale(page, 4)
    expect(page.locator(".in-file")).to_contain_text("is synced from Git")
    page.get_by_role("button", name="Scale to 4 replicas").click()
    page.get_by_role("link", name="blog", exact=True).first.click()
    page.get_by_role("button", name="Copy as patch").click()
    expect(page.get_by_text("Copied.")).to_be_visible()
    patch = page.evaluate("navigator.clipboard.readText()")
    subprocess.run(["git", "apply", "-"], cwd=repository.tree, input=patch.encode(), check=True)
    assert (repository.tree / "stack.yml").read_text() == STACK.replace("2", "4")
