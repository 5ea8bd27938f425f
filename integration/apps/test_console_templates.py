"""Each template of the console's "Deploy an app" form gives an application that works."""

import re
from collections.abc import Iterator
from urllib.parse import urlencode

import pytest
from playwright.sync_api import Page, Route, expect, sync_playwright

from integration.apps.image_builder import read_tagged_name
from integration.apps.rig import Rig
from testkit.console_rig import BROWSER_FLAGS, CHROMIUM, console
from testkit.registry import REGISTRY

PATIENCE = 300_000
"""In milliseconds. It includes pulling the images."""
OFFICIAL_IMAGE = re.compile(r'(?<=image: \\")(nginx|postgres|redis|mariadb|wordpress):[\d.]+')
QUERIES = {
    "PostgreSQL": 'psql "$0" -Atc "select 6 * 7"',
    "Redis": 'redis-cli --no-auth-warning -u "$0" incrby answer 42',
    "MariaDB": 'login=${0%@*}; mariadb -h app_db -u app -p"${login##*:}" -Nse "select 6 * 7" app',
}


def use_test_registry(route: Route) -> None:
    body = OFFICIAL_IMAGE.sub(
        lambda match: f"{REGISTRY}/{read_tagged_name(match[1])}", route.request.post_data or ""
    )
    route.continue_(post_data=body or None)


@pytest.fixture
def page(rig: Rig) -> Iterator[Page]:
    if CHROMIUM is None:
        pytest.skip("needs chromium-headless-shell")
    with console(rig.manager) as served, sync_playwright() as playwright:
        page = playwright.chromium.launch(executable_path=CHROMIUM, args=BROWSER_FLAGS).new_page()
        page.set_default_timeout(PATIENCE)
        page.route("**/api/stacks/*", use_test_registry)
        page.goto(served.address)
        page.goto(f"{served.origin}/run")
        yield page
    rig.manager.shoal("project", "-p", "app", "down", "--volumes", "--yes")


def deploy(page: Page) -> None:
    page.get_by_label("Name", exact=True).fill("app")
    page.get_by_role("button", name="Deploy", exact=True).click()
    expect(page.get_by_text(re.compile("service is running|services are running"))).to_be_visible(
        timeout=PATIENCE
    )


def find_port(rig: Rig, service: str) -> int:
    return int(rig.manager.get(f"/services/{service}")["Endpoint"]["Ports"][0]["PublishedPort"])


def test_static_page(rig: Rig, page: Page) -> None:
    html = "<h1>Tides at $5 {{ü}}</h1>\n"
    page.get_by_role("button", name="Static page").click()
    page.get_by_label("Page content").fill(html)
    deploy(page)
    assert rig.fetch(find_port(rig, "app_web"), "/") == html


@pytest.mark.parametrize("database", QUERIES)
def test_database_accepts_the_url_that_is_shown(rig: Rig, page: Page, database: str) -> None:
    page.get_by_role("button", name="Database", exact=True).click()
    page.get_by_role("combobox", name="Database", exact=True).select_option(label=database)
    deploy(page)
    page.get_by_role("button", name="Show password").click()
    url = page.locator(".connection-url").inner_text()
    assert rig.manager.shoal("exec", "app_db.1", "sh", "-c", QUERIES[database], url).strip() == "42"


def test_image_reaches_its_database(rig: Rig, page: Page) -> None:
    page.get_by_label("Image", exact=True).fill(f"{REGISTRY}/{read_tagged_name('redis')}")
    page.get_by_label("Container port").fill("6379")
    page.get_by_role("combobox", name="Database", exact=True).select_option(label="Redis")
    deploy(page)
    rig.manager.wait_running("app_app", 1)
    query = QUERIES["Redis"].replace("$0", "$REDIS_URL")
    assert rig.manager.shoal("exec", "app_app.1", "sh", "-c", query).strip() == "42"


def test_wordpress_is_installed(rig: Rig, page: Page) -> None:
    page.get_by_role("button", name="WordPress").click()
    deploy(page)
    port = find_port(rig, "app_web")
    assert "weblog_title" in rig.fetch(port, "/wp-admin/install.php?step=1")
    form = {"weblog_title": "Tide tables", "user_name": "editor", "admin_email": "editor@blog.test"}
    form |= dict.fromkeys(("admin_password", "admin_password2"), "a long password")
    assert "Success!" in rig.request(port, "/wp-admin/install.php?step=2", urlencode(form))[1]
    assert "<title>Tide tables" in rig.fetch(port, "/")
