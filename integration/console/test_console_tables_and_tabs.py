"""Sorting, tabs, badges and button styles, against a scripted cluster."""

import re
import time
from pathlib import Path

import pytest
from playwright.sync_api import Locator, Page, expect

from integration.console.conftest import Show, follow
from integration.console.tables import table_rows
from testkit.console.fake_api_data import shop


def first_cells(page: Page, table: str) -> Locator:
    return table_rows(page, table).locator("td:first-child > a")


def test_sort_order_follows_the_header_and_survives_updates_and_reloads(show: Show) -> None:
    """The keyboard sorts a column, and a live update reorders rows without moving the focus."""
    page, served = show(shop(now=time.time(), well=True), at="/services")
    services = {one["Spec"]["Name"]: one for one in served.daemon.swarm.objects["services"].values()}
    names, header = first_cells(page, "Services"), page.get_by_role("columnheader", name="Name")
    expect(names).to_have_text(sorted(services))
    expect(header).to_have_attribute("aria-sort", "ascending")
    header.get_by_role("button").press("Enter")
    expect(names).to_have_text(sorted(services, reverse=True))
    expect(header).to_have_attribute("aria-sort", "descending")

    replicas = page.get_by_role("button", name="Replicas")
    replicas.press("Space")
    replicas.press("Space")
    expect(page.locator("[aria-sort]")).to_have_text("Replicas")
    expect(page).to_have_url(re.compile(r"\?sort=-replicas$"))
    expect(names.first).not_to_have_text("mail")
    page.get_by_role("link", name="mail", exact=True).focus()
    services["mail"]["Spec"]["Mode"] = {"Replicated": {"Replicas": 100}}
    served.script(lambda daemon: daemon.change("services", services["mail"]))
    expect(names.first).to_have_text("mail")
    expect(names.first).to_be_focused()
    page.reload()
    expect(names.first).to_have_text("mail")


@pytest.mark.soak
def test_sorting_by_status_puts_failures_first(show: Show) -> None:
    """An unknown sort key in the URL falls back to the default order."""
    page, _ = show(shop(now=time.time()), at="/services?sort=unknown")
    expect(page.locator("[aria-sort]")).to_have_text("Name")
    page.get_by_role("button", name="Status").click()
    badges = table_rows(page, "Services").locator(".badge")
    expect(badges.first).to_have_text("Failed")
    expect(badges.first).to_have_class("badge danger")
    expect(badges.last).to_have_class("badge success")


@pytest.mark.soak
def test_service_tabs_follow_the_keyboard_and_the_url(show: Show) -> None:
    """Tabs keep unsaved input, and links from before there were tabs select the right one."""
    page, _ = show(shop(now=time.time(), well=True), at="/services/mail")
    selected, panel = page.get_by_role("tab", selected=True), page.get_by_role("tabpanel")
    expect(page.get_by_role("tab")).to_have_text(["Overview", "Logs", "Configuration", "History"])
    expect(panel).to_have_accessible_name("Overview")
    selected.focus()
    for key, title in (
        ("ArrowLeft", "History"),
        ("Home", "Overview"),
        ("ArrowRight", "Logs"),
        ("End", "History"),
    ):
        page.keyboard.press(key)
        expect(selected).to_be_focused()
        expect(panel).to_have_accessible_name(title)
    page.reload()
    expect(selected).to_have_text("History")

    page.keyboard.press("c")
    expect(page).to_have_url(re.compile(r"\?tab=configuration$"))
    page.get_by_role("button", name="Add variable").click()
    page.keyboard.type("MODE")
    page.get_by_role("tab", name="Overview").click()
    expect(page).to_have_url(re.compile(r"/services/mail$"))
    page.get_by_title("View logs").first.click()
    expect(selected).to_have_text("Logs")
    expect(page.get_by_label("Filter by task").locator("option:checked")).to_have_text("mail.1")
    page.get_by_role("tab", name="Configuration").click()
    expect(page.get_by_label("Name of environment variable")).to_have_value("MODE")

    for query, title in (("show=log", "Logs"), ("tab=unknown", "Overview"), ("show=why", "Overview")):
        follow(page, f"/services/mail?{query}")
        expect(selected).to_have_text(title)
    expect(page.get_by_role("heading", name="Diagnostics")).to_be_visible()


@pytest.mark.soak
def test_removals_and_their_confirmations_look_destructive(show: Show) -> None:
    page, _ = show(shop(now=time.time(), well=True))
    for address in ("/services/mail", "/stacks/shop", "/nodes/w1", "/secrets", "/networks", "/browsers"):
        follow(page, address)
        expect(page.get_by_role("button", name=re.compile("^(Remove|Revoke)")).first).to_have_class("danger")
    page.get_by_role("button", name="Revoke").click()
    expect(page.get_by_role("button", name="Revoke session")).to_have_class("danger")


@pytest.mark.soak
def test_pages_are_legible_in_both_color_schemes(show: Show) -> None:
    """Text has enough contrast and stays inside the window, on a desktop and on a phone."""
    page, _ = show(shop(now=time.time()))
    find_faults = (Path(__file__).parent / "looks.js").read_text()
    for address in (
        "/services",
        "/services/shop_pay",
        "/services/mail?tab=configuration",
        "/nodes",
        "/secrets",
    ):
        follow(page, address)
        expect(page.get_by_role("table").first).to_be_visible()
        for width in (390, 1400):
            page.set_viewport_size({"width": width, "height": 900})
            for scheme in ("light", "dark"):
                page.emulate_media(color_scheme=scheme)
                assert page.evaluate(find_faults) == [], (address, width, scheme)
