"""The frame around all pages: routes, headings, and what is said when no manager answers."""

import re

import pytest
from playwright.sync_api import Page, expect

from integration.console.tables import table_rows
from testkit.cluster_rig import Cluster, Daemon
from testkit.waits import wait_until

PAGES = ("Services", "Stacks", "Nodes", "Networks", "Volumes", "Secrets", "Configs", "Events", "Managers")


def test_every_page_has_its_place_and_says_where_its_news_are_from(page: Page) -> None:
    page.goto("/")
    expect(page.locator("#touch")).to_have_text("Live from m1")
    for name in PAGES:
        page.get_by_role("navigation").get_by_role("link", name=name, exact=True).click()
        expect(page).to_have_url(f"{page.url.rpartition('/')[0]}/{name.lower()}")
        expect(page.get_by_role("navigation").locator("[aria-current]")).to_have_text(name)
        expect(page.locator(":focus")).to_have_count(1)  # the keyboard continues from somewhere
        expect(page).to_have_title(f"{name} · Shoal")
    page.locator(".skip").press("Enter")
    expect(page.locator("#page")).to_be_focused()
    page.go_back()
    expect(page.get_by_role("navigation").locator("[aria-current]")).to_have_text(PAGES[-2])


def test_the_managers_tell_how_they_stand(page: Page, first: Daemon) -> None:
    page.goto("/managers")
    expect(page.locator(".stands")).to_contain_text(
        "All managers are reachable. The cluster cannot tolerate any failures: "
        "quorum requires 2 of 2 managers."
    )
    managers = [one for one in first.get("/nodes") if "ManagerStatus" in one]
    leads = any(
        one["ManagerStatus"].get("Leader") for one in managers if one["Description"]["Hostname"] == "m1"
    )
    assert [("Shoal" in one) for one in managers] == [
        leads,
        leads,
    ]  # only who leads knows how far the others are
    expect(table_rows(page, "Managers").get_by_text("up to date")).to_have_count(2 if leads else 0)


def test_the_leader_measures_what_the_swarm_uses(swarm: Cluster) -> None:
    managers = [swarm.daemons[name] for name in ("m1", "m2")]

    def latest() -> list[list[int | None]]:
        days = [manager.get("/shoal/load") for manager in managers]
        return [[day["NanoCPUs"][-1], day["MemoryBytes"][-1]] for day in days]

    wait_until(lambda: any(all(values) for values in latest()), what="there is a first value")


@pytest.mark.parametrize("address", ["/%zz"])
def test_an_address_that_is_none_says_so(page: Page, address: str) -> None:
    page.goto(address)
    expect(page.locator("#page").get_by_role("heading", level=1)).to_have_text("Page not found")


def test_a_daemon_that_stands_still_never_looks_healthy(page: Page, first: Daemon) -> None:
    page.goto("/services")
    expect(page.locator("#touch")).to_have_text("Live from m1")
    first.pause()
    try:
        expect(page.get_by_role("heading", name="Lost connection to m1")).to_be_visible()
        expect(page.locator("#touch")).to_contain_text("Last updated")
        expect(page.locator("#lost")).to_contain_text(
            re.compile(r"m2 is also a manager\. .*shoal -H ssh://10\.97\.0\.\d+ console")
        )
    finally:
        first.resume()
    expect(page.locator("#touch")).to_have_text("Live from m1")
    expect(page.locator("#lost")).to_be_hidden()


def test_managers_without_a_quorum_are_out_of_touch_though_they_answer(page: Page, swarm: Cluster) -> None:
    page.goto("/")
    expect(page.locator("#touch")).to_have_text("Live from m1")
    swarm.daemons["m2"].pause()
    try:
        expect(page.locator("#lost")).to_contain_text("The cluster has no leader")
    finally:
        swarm.daemons["m2"].resume()
    expect(page.locator("#touch")).to_have_text("Live from m1")


def test_a_node_that_was_killed_is_seen_on_the_map(page: Page, swarm: Cluster) -> None:
    page.goto("/")
    node = page.locator("#map").get_by_role("button", name=re.compile("^w1"))
    expect(node).to_have_accessible_name(re.compile(r"^w1, \d+ tasks?$"))
    swarm.daemons["m1"].set_down_after("3s")
    swarm.daemons["w1"].kill()
    try:
        expect(node).to_have_accessible_name(re.compile(r"^w1 down \d+ s, "))
        expect(page.locator(".troubles").get_by_role("button", name="Remove w1", exact=True)).to_be_visible()
    finally:
        swarm.daemons["m1"].set_down_after()
        swarm.daemons["w1"].start()
    expect(node).to_have_accessible_name(re.compile(r"^w1, \d+ tasks?$"))


def test_keys_go_everywhere_and_one_lists_them(page: Page) -> None:
    page.goto("/")
    expect(page.locator("#touch")).to_have_text("Live from m1")
    page.keyboard.press("4")
    expect(page).to_have_title("Nodes · Shoal")
    page.keyboard.press("?")
    expect(page.get_by_role("dialog").get_by_role("row").filter(has_text="Services")).to_have_text(
        "2Services"
    )
    page.keyboard.press("Escape")
    expect(page.get_by_role("dialog")).to_have_count(0)
