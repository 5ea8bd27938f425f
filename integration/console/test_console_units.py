"""The page's pure modules, tested in their own language: each `test_...` that a file of units/ exports is one
test here.

All run in one tab. They import the page's modules as it does (`/js/map/layout.js`), and fail by an exception.
"""

import re
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import Browser, Page

from testkit.console.fake_api_data import shop
from testkit.console.scripted_console import scripted_console

UNITS = Path(__file__).parent / "units"
FOUND = [
    (file.name, name)
    for file in sorted(UNITS.glob("test_*.js"))
    for name in re.findall(r"^export (?:async )?function (test_\w+)", file.read_text(), re.MULTILINE)
]


@pytest.fixture(scope="module")
def tab(browser: Browser) -> Iterator[Page]:
    with scripted_console(shop(now=time.time(), well=True)) as served:
        page = browser.new_page()
        page.route(
            "**/units/*",
            lambda route: route.fulfill(
                path=UNITS / route.request.url.rpartition("/")[2], content_type="text/javascript"
            ),
        )
        page.goto(served.address)
        page.locator("#map").wait_for(state="attached")
        yield page
        page.close()


@pytest.mark.parametrize(
    ("file", "name"), FOUND, ids=[f"{file.removesuffix('.js')}-{name}" for file, name in FOUND]
)
def test_unit(tab: Page, file: str, name: str) -> None:
    tab.evaluate("([file, name]) => import(`/units/${file}`).then((module) => module[name]())", [file, name])
