"""The pages of nodes, over a swarm whose tasks only say that they run."""

from collections.abc import Iterator

import pytest
from playwright.sync_api import Browser, Page, expect

from integration.console.tables import table_rows
from testkit.console_rig import FakeSwarmConsole, fake_swarm_console

HOSTILE = "<img src>"


@pytest.fixture(scope="module")
def made_up() -> Iterator[FakeSwarmConsole]:
    with fake_swarm_console("m1", "w1", "w2") as running:
        running.shoal(
            "service",
            "create",
            "-d",
            "--no-resolve-image",
            "--name",
            "db",
            "--constraint",
            "node.labels.disk==ssd",
            "postgres",
        )
        yield running


@pytest.fixture(scope="module")
def opened(browser: Browser, made_up: FakeSwarmConsole) -> Iterator[tuple[Page, list[str]]]:
    """Its log too."""
    context = browser.new_context(viewport={"width": 1280, "height": 900}, reduced_motion="reduce")
    context.grant_permissions(["clipboard-read", "clipboard-write"])
    page, said = context.new_page(), list[str]()
    page.on("console", lambda line: said.append(line.text))
    page.on("pageerror", lambda error: said.append(str(error)))
    page.goto(made_up.address)
    page.get_by_role("link", name="Nodes").click()
    yield page, said
    context.close()


@pytest.fixture
def page(opened: tuple[Page, list[str]]) -> Iterator[Page]:
    """On the list of nodes."""
    page, said = opened
    page.get_by_role("navigation").get_by_role("link", name="Nodes").click()
    yield page
    assert said == []


@pytest.mark.soak
def test_a_label_lets_a_task_come_and_a_drain_says_first_what_it_moves(
    page: Page, made_up: FakeSwarmConsole
) -> None:
    page.get_by_role("link", name="w1").click()
    page.get_by_role("button", name="Add label").click()
    page.get_by_label("Key").fill("disk=ssd")
    expect(page.locator(".labels .asked").get_by_role("button", name="Add label")).to_be_disabled()
    page.get_by_label("Key").fill("disk")
    page.get_by_label("Value").fill("ssd")
    expect(page.locator(".labels")).to_contain_text("Required by db. db.1 will start on w1.")
    page.get_by_role("button", name="Set disk=ssd").click()
    expect(page.locator(".tasks")).to_contain_text("db.1Running")
    page.get_by_role("button", name="Drain", exact=True).click()
    expect(page.locator(".page-header .asked")).to_contain_text(
        "db.1 will stop, and its replacement will stay pending."
    )
    expect(page.locator(".page-header .asked")).to_contain_text("db will be unavailable until a node can run")
    assert '"active"' in made_up.shoal("node", "inspect", "w1")
    page.get_by_label("Start replacement tasks first").check()
    expect(page.locator(".page-header .asked")).to_contain_text(
        "db.1 will stay because no other node can run it."
    )
    page.get_by_role("button", name="Drain w1").click()
    expect(page.locator(".stands")).to_have_text("Draining: 1 task still running.")
    assert "start-first" in made_up.shoal("node", "inspect", "w1")
    expect(page.locator(".page-header .buttons :focus")).to_have_count(
        1
    )  # the button that was pressed is there no more
    page.get_by_role("button", name="Cancel drain").press("Enter")
    expect(page.locator(".stands")).to_have_text("Ready, 1 task.")
    assert "start-first" not in made_up.shoal("node", "inspect", "w1")


def test_the_command_to_join_with_is_there_to_copy(page: Page) -> None:
    page.get_by_role("button", name="Add worker").click()
    expect(page.locator(".command")).to_contain_text(
        "shoal swarm join --token SWMTKN-1-made-up-worker 127.0.0.1:"
    )
    page.get_by_role("button", name="Copy command").click()
    expect(page.get_by_text("Copied.")).to_be_visible()
    assert str(page.evaluate("navigator.clipboard.readText()")).startswith("shoal swarm join --token ")


def test_nodes_are_found_and_their_labels_stay_text(page: Page, made_up: FakeSwarmConsole) -> None:
    made_up.shoal("node", "update", "--label-add", f"{HOSTILE}=\u202egnp.exe", "w2")
    expect(page.get_by_role("table", name="Nodes")).to_contain_text(HOSTILE)
    page.get_by_label("Search nodes").fill("<img")  # a random ID can contain "img"
    expect(table_rows(page, "Nodes")).to_have_count(1)
    page.keyboard.press("Enter")
    expect(table_rows(page, "Labels")).to_contain_text(f"{HOSTILE}\\u202egnp.exe")
    page.get_by_role("button", name="Remove").last.click()
    page.get_by_role("button", name=f"Remove {HOSTILE}").click()
    expect(page.locator(".labels")).to_contain_text("No labels.")
    expect(page.locator("img")).to_have_count(0)
