"""A phone of 390 px and a finger: what is pressed is large enough, nothing is cut off, and nothing needs a
mouse.
"""

import re
import time
from collections.abc import Iterator

import pytest
from playwright.sync_api import Browser, Page, expect

from integration.console.conftest import follow
from testkit.console.fake_api_data import shop
from testkit.console.scripted_console import ScriptedConsole, scripted_console

LEAST = 44
PAGES = (
    "/",
    "/services",
    "/services/mail",
    "/stacks",
    "/stacks/shop",
    "/nodes",
    "/nodes/w1",
    "/networks",
    "/secrets",
    "/events",
    "/audit",
    "/managers",
)
OUT_OF_REACH = """least => {
  const wrong = [], width = document.documentElement.clientWidth, named = one => `${one.tagName} ${one.ariaLabel ?? one.textContent}`;
  if (document.documentElement.scrollWidth > width) wrong.push(`the page is ${document.documentElement.scrollWidth} px wide`);
  for (const one of document.querySelectorAll("a[href], button, input, select, summary")) {
    const box = (one.type === "checkbox" ? one.closest("label") : one).getBoundingClientRect();
    if (!one.checkVisibility() || one.matches(".skip, p a, .soft a, .users a")) continue;  // links in a sentence are as high as it is
    if (Math.min(box.width, box.height) < least - 1) wrong.push(`${named(one)}: ${box.width} x ${box.height}`);
    if (box.right > width + 1 && !one.closest("nav")) wrong.push(`${named(one)} is cut off`);
  }
  return wrong;
}"""


@pytest.fixture(scope="module")
def phone(browser: Browser) -> Iterator[tuple[Page, ScriptedConsole]]:
    with scripted_console(shop(now=time.time())) as served:
        context = browser.new_context(
            viewport={"width": 390, "height": 844}, has_touch=True, is_mobile=True, reduced_motion="reduce"
        )
        page = context.new_page()
        page.goto(served.address)
        page.locator("#map .tile").first.wait_for(state="attached")
        yield page, served
        context.close()


@pytest.mark.parametrize("address", PAGES)
def test_a_finger_hits_everything_and_nothing_is_cut_off(
    phone: tuple[Page, ScriptedConsole], address: str
) -> None:
    page, _ = phone
    follow(page, address)
    expect(page.locator("#page").get_by_role("heading").first).to_be_visible()
    expect(page.locator("#touch")).to_have_text("Live from m1")
    assert page.evaluate(OUT_OF_REACH, LEAST) == []


def test_what_is_touched_on_the_map_can_be_opened(phone: tuple[Page, ScriptedConsole]) -> None:
    page, served = phone
    page.goto(served.origin)
    expect(page.locator("#page").get_by_role("heading", level=1).first).to_have_text(
        "3 problems"
    )  # they push the map down
    head = page.locator("#map").get_by_role("button", name=re.compile("^w2"))
    head.scroll_into_view_if_needed()
    box = head.bounding_box()
    assert box is not None
    page.touchscreen.tap(box["x"] + 10, box["y"] + 24)  # its name
    page.locator(".told").get_by_role("link", name="Open").tap()
    expect(page).to_have_title("w2 · Nodes · Shoal")


def test_the_keyboard_of_a_phone_leaves_what_is_typed_and_its_button_in_sight(
    phone: tuple[Page, ScriptedConsole],
) -> None:
    page, served = phone
    page.goto(served.origin + "/secrets")
    page.get_by_role("button", name="Update").last.tap()
    page.set_viewport_size({"width": 390, "height": 508})
    try:
        expect(page.get_by_label("Content", exact=True)).to_be_in_viewport(ratio=1)
        expect(page.get_by_role("button", name="Cancel")).to_be_in_viewport(ratio=1)
    finally:
        page.set_viewport_size({"width": 390, "height": 844})
