"""A key that is held, or pressed once more than meant, changes nothing that was not asked for."""

import time

import pytest
from playwright.sync_api import Locator, Page, expect

from integration.console.conftest import Show, follow
from testkit.console.fake_api_data import shop
from testkit.console.scripted_console import ScriptedConsole
from testkit.waits import wait_until


def hold(page: Page, what: Locator, times: int = 8) -> None:
    """Hold Enter on it: the keyboard repeats it until it is let go."""
    what.focus()
    for _ in range(times):
        page.keyboard.down("Enter")
    page.keyboard.up("Enter")


def changes(served: ScriptedConsole) -> list[str]:
    return [
        f"{method} {path.partition('?')[0]}" for method, path, _ in served.script(lambda daemon: daemon.asked)
    ]


def test_enter_held_on_remove_only_asks(show: Show) -> None:
    page, served = show(shop(now=time.time(), well=True))
    for address in ("/services/mail", "/stacks/shop", "/nodes/w1", "/secrets", "/networks"):
        follow(page, address)
        remove = page.get_by_role("button", name="Remove").first
        hold(page, remove)
        expect(page.locator(".asked:visible")).to_have_count(1)
        page.keyboard.press("Enter")  # once more, in haste
    assert changes(served) == []


def test_a_service_goes_when_its_button_is_chosen_with_the_keyboard(show: Show) -> None:
    page, served = show(shop(now=time.time(), well=True), at="/services/mail")
    page.get_by_role("button", name="Remove", exact=True).press("Enter")
    expect(page.locator(":focus")).to_have_text("Cancel")
    page.keyboard.press("Shift+Tab")
    expect(page.locator(":focus")).to_have_text("Remove mail")
    page.keyboard.press("Enter")
    expect(page.locator("#page").get_by_role("heading", level=1)).to_have_text("Services")
    mail = next(
        row["ID"] for row in served.daemon.swarm.objects["services"].values() if row["Spec"]["Name"] == "mail"
    )
    assert changes(served) == [f"DELETE /services/{mail}"]


def test_enter_in_a_field_that_nobody_changed_does_nothing(show: Show) -> None:
    page, served = show(shop(now=time.time(), well=True), at="/services/mail")
    page.get_by_role("button", name="Update image").press("Enter")
    expect(page.get_by_label("Image", exact=True)).to_be_focused()
    page.keyboard.press("Enter")
    expect(page.get_by_role("button", name="Pull mail:1.0")).to_be_visible()
    assert changes(served) == []


@pytest.mark.soak
def test_a_line_that_enter_is_held_in_is_changed_once_and_only_if_something_was_typed(show: Show) -> None:
    page, served = show(shop(now=time.time(), well=True), at="/services/mail?tab=configuration")
    hold(page, page.locator(".made-of").get_by_title("Edit replicas"))
    tasks = page.get_by_label("Value of replicas")
    expect(tasks).to_be_focused()
    hold(page, tasks)
    assert changes(served) == []
    page.keyboard.press("9")
    expect(page.get_by_role("button", name="Update mail")).to_be_visible()
    hold(page, tasks)
    expect(tasks).to_have_count(0)
    assert len(changes(served)) == 1


@pytest.mark.soak
def test_a_held_key_types_nothing_into_what_it_opened(show: Show) -> None:
    page, served = show(shop(now=time.time(), well=True))
    origin = served.origin
    page.route(
        "**/api/shoal/stacks/shop/file",
        lambda route: route.fulfill(json={"Text": "services: {}", "Variables": {}, "Differences": []}),
    )
    page.route("**/api/stacks/*", lambda _: None)
    page.route("**/versions", lambda route: route.fulfill(json=[]))
    page.goto(f"{origin}/stacks/shop")
    hold(page, page.get_by_role("button", name="Edit stack"))
    expect(page.get_by_label("Stack file")).to_have_value("services: {}")
    page.goto(f"{origin}/secrets")
    hold(page, page.get_by_role("button", name="Update, ").first)
    content = page.get_by_label("Content", exact=True)
    expect(content).to_be_focused()
    page.keyboard.press("Enter")  # once more, in haste
    page.keyboard.type("a\nb")
    expect(content).to_have_value("a\nb")
    page.keyboard.press("Escape")
    for _ in range(8):
        page.keyboard.down("/")
    page.keyboard.up("/")
    expect(page.get_by_role("dialog").get_by_role("combobox")).to_have_value("")
    assert changes(served) == []


@pytest.mark.soak
def test_a_line_that_is_typed_stays_above_what_it_would_do(show: Show) -> None:
    page, served = show(shop(now=time.time(), well=True))
    page.set_viewport_size({"width": 1280, "height": 600})
    lines = [{"Line": line, "Before": None, "After": "LOUD: 1"} for line in range(1, 7)]
    page.route("**/services/*/file", lambda route: route.fulfill(json={"Stack": "shop", "Lines": lines}))
    page.goto(served.origin + "/services/shop_front?tab=configuration")
    page.locator(".made-of").get_by_role("button", name="Add variable").press("Enter")
    page.keyboard.type("MODE")
    page.keyboard.press("Tab")
    page.keyboard.type("loud")
    expect(page.locator(".made-of .file-lines")).to_be_visible()  # they come later than the rest
    expect(page.get_by_role("button", name="Update shop_front")).to_be_in_viewport()

    def is_above() -> bool:
        typed, said = page.locator(":focus").bounding_box(), page.locator(".made-of > .asked").bounding_box()
        return typed is not None and said is not None and typed["y"] + typed["height"] <= said["y"]

    wait_until(is_above, what="the typed line is above its effect")


def test_a_stack_goes_when_its_name_is_typed(show: Show) -> None:
    page, _ = show(shop(now=time.time(), well=True), at="/stacks/shop")
    asked = list[str]()
    page.route(
        "**/api/stacks/remove",
        lambda route: (asked.append(route.request.post_data or ""), route.fulfill(json={"removed": True})),
    )
    page.get_by_role("button", name="Remove", exact=True).press("Enter")
    page.keyboard.type("sho")
    page.keyboard.press("Enter")
    expect(page.locator(".asked:visible").get_by_role("button", name="Remove")).to_be_disabled()
    page.keyboard.type("p")
    expect(page.get_by_role("button", name="Remove shop")).to_be_enabled()
    page.keyboard.press("Enter")
    expect(page.locator(".finder .total")).to_have_text("1 stack")
    assert asked == ['{"stack":"shop"}']


def test_a_second_enter_cures_nothing_else(show: Show) -> None:
    """The button that was pressed goes with its trouble, and the next one comes to its place."""
    page, served = show(shop(now=time.time()))
    page.get_by_role("button", name="Roll back to pay:2.3").press("Enter")
    confirm = page.locator(".asked:visible").get_by_role("button").first
    expect(confirm).to_be_enabled()
    confirm.press("Enter")
    expect(page.locator(".asked:visible")).to_have_count(0)
    served.script(lambda daemon: daemon.swarm.troubles.pop(1))
    expect(page.get_by_role("button", name="Roll back to pay:2.3")).to_have_count(0)
    page.keyboard.press("Enter")
    assert len(changes(served)) == 1


@pytest.mark.soak
def test_a_constraint_is_dropped_only_when_that_was_read(show: Show) -> None:
    page, served = show(shop(now=time.time()))
    anywhere = page.get_by_role("button", name="Allow search.2 to run on any node")
    expect(page.get_by_role("button", name="Add node label disk=ssd")).to_have_class("main")
    hold(page, anywhere)
    expect(page.get_by_text("search will no longer require node.labels.disk==ssd")).to_be_visible()
    page.keyboard.press("Enter")
    assert changes(served) == []
    page.get_by_role("button", name="Add node label disk=ssd").press("Enter")
    page.get_by_role("combobox", name="Node").select_option("w2")
    page.get_by_role("button", name="Add label to w2").press("Enter")
    expect(page.locator(".asked:visible")).to_have_count(0)
    ((method, path, body),) = served.script(lambda daemon: daemon.asked)
    w2 = next(
        row["ID"]
        for row in served.daemon.swarm.objects["nodes"].values()
        if row["Description"]["Hostname"] == "w2"
    )
    assert (method, path.partition("?")[0], body["Labels"]) == (
        "POST",
        f"/nodes/{w2}/update",
        {"disk": "ssd"},
    )


def test_a_lost_node_is_taken_out_only_when_it_was_read_what_that_costs(show: Show) -> None:
    page, served = show(shop(now=time.time()))
    out = page.get_by_role("button", name="Remove w1")
    hold(page, out)
    expect(page.get_by_text("w1 will be permanently removed from the cluster")).to_be_visible()
    page.keyboard.press("Enter")  # once more, in haste
    assert changes(served) == []
    out.press("Enter")
    page.locator(".asked:visible").get_by_role("button", name="Remove w1", disabled=False).press("Enter")
    expect(page.locator(".asked:visible")).to_have_count(0)
    w1 = next(
        row["ID"]
        for row in served.daemon.swarm.objects["nodes"].values()
        if row["Description"]["Hostname"] == "w1"
    )
    assert changes(served) == [f"DELETE /nodes/{w1}"]


def member(role: str) -> dict[str, object]:
    return {
        "Name": "ann",
        "Administrator": False,
        "Teams": [{"Name": "shop", "Stacks": ["sho*"], "Members": {"ann": role}}],
    }


def test_a_member_of_a_team_is_offered_what_the_role_allows(show: Show) -> None:
    page, served = show(shop(now=time.time()))
    pages, changing = page.get_by_role("navigation"), page.locator("#page .deeds > .buttons > button")
    for role, own in (("view", 0), ("deploy", 4)):
        served.script(lambda daemon, role=role: setattr(daemon, "person", member(role)))
        page.goto(f"{served.origin}/services/shop_front")
        expect(page.locator("header .who")).to_have_text(f"ann, {role} in shop")
        expect(pages.get_by_role("link", name="Managers")).to_have_count(0)
        expect(pages.get_by_role("link", name="Volumes")).to_have_count(1)
        expect(page.get_by_role("tab", name="Configuration")).to_be_visible()
        expect(page.locator(".page-header .deeds > .buttons > button")).to_have_count(own)
        expect(page.get_by_role("link", name="Terminal").first).to_be_visible(visible=own > 0)
        for address in ("/services/mail", "/nodes/m1", "/nodes"):
            follow(page, address)
            expect(page.get_by_role("heading").first).to_be_visible()
            expect(changing).to_have_count(0)
    for address in ("/managers", "/settings"):
        page.goto(served.origin + address)
        expect(page.get_by_role("heading")).to_have_text("Administrator access required")
    expect(page.get_by_role("link", name="Settings")).to_have_count(0)
