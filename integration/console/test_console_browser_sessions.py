"""A second browser signs in with a code that the first one shows, and each can sign the other out."""

import os
import re
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import Browser, Page, expect

from integration.console.conftest import Show
from integration.console.tables import table_entries
from testkit.cluster_rig import Daemon
from testkit.console.fake_api_data import shop
from testkit.waits import wait_until

PHONE = (
    "Mozilla/5.0 (Linux; Android 14; Pixel 8) AppleWebKit/537.36 (KHTML, like Gecko) Chrome/130.0 Mobile "
    "Safari/537.36"
)


@pytest.fixture
def phone(browser: Browser) -> Iterator[Page]:
    context = browser.new_context(user_agent=PHONE, viewport={"width": 390, "height": 844})
    yield context.new_page()
    context.close()


@pytest.mark.soak
def test_a_phone_signs_in_with_a_code_and_is_signed_out_again(show: Show, phone: Page) -> None:
    laptop, served = show(shop(now=time.time(), well=True))
    address = served.address.partition("?")[0]
    laptop.get_by_role("link", name="Sessions").click()
    laptop.get_by_role("button", name="Generate pairing code").click()
    code = laptop.locator(".code").inner_text()

    phone.goto(address)
    expect(phone.get_by_role("status")).to_contain_text("not signed in")
    phone.get_by_role("textbox").fill(f"{(int(code.replace(' ', '')) + 1) % 10**6:06}")
    phone.keyboard.press("Enter")
    expect(phone.get_by_role("status")).to_contain_text("expired code")
    phone.get_by_role("textbox").fill(code)
    phone.get_by_role("button", name="Sign in").click()
    expect(phone.locator("#touch")).to_have_text("Live from m1")

    expect(laptop.get_by_text("Chrome on Android is signed in.")).to_be_visible()
    row = table_entries(laptop, "Sessions").filter(has_text="Chrome on Android")
    row.get_by_role("button", name="Revoke").click()
    row.get_by_role("button", name="Revoke session").click()
    expect(row).to_have_count(0)
    expect(phone.get_by_role("alert")).to_contain_text("signed out from another")
    expect(laptop.locator("#touch")).to_have_text("Live from m1")


@pytest.mark.soak
def test_a_phone_can_sign_the_laptop_out(show: Show, phone: Page, said: list[str]) -> None:
    laptop, served = show(shop(now=time.time(), well=True))
    laptop.get_by_role("link", name="Sessions").click()
    laptop.get_by_role("button", name="Generate pairing code").click()
    phone.goto(served.address.partition("?")[0] + "browsers")
    phone.get_by_role("textbox").fill(laptop.locator(".code").inner_text())
    phone.keyboard.press("Enter")
    phone.get_by_role("link", name="Sessions").click()
    other = table_entries(phone, "Sessions").filter(has_not_text=re.compile("Current session"))
    other.get_by_role("button", name="Revoke").click()
    other.get_by_role("button", name="Revoke session").click()
    expect(laptop.get_by_role("alert")).to_contain_text("signed out from another")
    laptop.goto("about:blank")
    said.clear()  # it was refused


def test_the_opened_browser_gets_no_secret_in_its_command_line(
    first: Daemon, phone: Page, tmp_path: Path
) -> None:
    """Every user of the machine can read that."""
    launcher, arguments = tmp_path / "browser", tmp_path / "browser.arguments"
    launcher.write_text('#!/bin/sh\necho "$@" >"$0.part" && mv "$0.part" "$0.arguments"\n')
    launcher.chmod(0o755)
    environment = os.environ | {"DISPLAY": ":none", "BROWSER": str(launcher)}
    command = (sys.executable, "-m", "shoal.cli.main", "-H", first.url, "console", "--port=0")
    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True) as process:
        try:
            wait_until(arguments.exists, what="the browser is opened")
            origin = arguments.read_text().strip()
            assert re.fullmatch(r"http://127\.0\.0\.1:\d+", origin)
            assert process.stdout is not None
            code = next(match[0] for line in process.stdout if (match := re.search(r"\b\d{6}\b", line)))
            phone.goto(origin)
            phone.get_by_role("textbox").fill(code)
            phone.keyboard.press("Enter")
            expect(phone.get_by_role("main")).to_be_visible()
        finally:
            process.terminate()
