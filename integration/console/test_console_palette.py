"""One key finds anything, goes there, and asks before it does something."""

import re
import time

import pytest
from playwright.sync_api import Page, expect

from integration.console.conftest import Show
from testkit.console.fake_api_data import shop


def find(page: Page, words: str, key: str = "Control+k") -> None:
    page.keyboard.press(key)
    page.keyboard.type(words)


def test_what_there_is_is_found_by_its_words_from_every_page(show: Show) -> None:
    page, _ = show(shop(now=time.time(), well=True))
    first, heading = (
        page.get_by_role("dialog").get_by_role("option").first,
        page.locator("#page").get_by_role("heading", level=1),
    )
    for words, key, shown, title in (
        ("web", "/", re.compile("^web.*service$"), "web"),
        ("8443", "Control+k", re.compile("^8443.*port$"), "shop_front"),
        ("w1", "Control+k", re.compile("^w1.*node$"), "w1"),
        ("secrets", "Control+k", re.compile("^Secrets.*page$"), "Secrets"),
    ):
        find(page, words, key)
        expect(first).to_have_text(shown)
        page.keyboard.press("Enter")
        expect(heading).to_have_text(title)
        expect(page.get_by_role("dialog")).to_have_count(0)


@pytest.mark.soak
def test_an_action_opens_its_question_and_does_nothing(show: Show) -> None:
    page, served = show(shop(now=time.time(), well=True))
    for words, name in (("drain w1", "Drain w1"), ("mail rm", "Remove mail"), ("remove shop", "Remove shop")):
        find(page, words)
        expect(page.get_by_role("dialog").get_by_role("option").first).to_contain_text(name)
        for _ in range(8):
            page.keyboard.down("Enter")  # held
        page.keyboard.up("Enter")
        expect(page.locator(".asked:visible")).to_have_count(1)
    assert served.script(lambda daemon: daemon.asked) == []


def test_a_name_of_anybodys_stays_text_and_escape_leaves(show: Show) -> None:
    swarm = shop(now=time.time(), well=True)
    next(one for one in swarm.objects["services"].values() if one["Spec"]["Name"] == "mail")["Spec"][
        "Name"
    ] = "<img src=x>\u202e"
    page, _ = show(swarm)
    find(page, "<img")
    expect(page.get_by_role("dialog").get_by_role("option").first).to_contain_text("<img src=x>\\u202e")
    page.keyboard.press("Escape")
    expect(page.get_by_role("dialog")).to_have_count(0)
    find(page, "no such thing")
    expect(page.get_by_role("dialog").get_by_role("status")).to_have_text("No results")
