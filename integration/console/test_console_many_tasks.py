"""A service of many tasks, on nodes without containers: what a page shows of them, and what it leaves for
those who ask.
"""

import subprocess
import sys
from collections.abc import Iterator

import pytest
from playwright.sync_api import Browser, Page, expect

from integration.console.conftest import sign_in
from integration.console.tables import table_rows
from testkit.cluster_rig import REPOSITORY
from testkit.forked_cli import shoal
from testkit.netlab import terminate_process


@pytest.fixture
def many(browser: Browser) -> Iterator[Page]:
    """The page of `web`: 40 tasks. An update has renewed the first 10, and waits."""
    command = (sys.executable, "-m", "testkit.fakes.fake_swarm", "0", "m1", "w1", "w2")
    process = subprocess.Popen(command, cwd=REPOSITORY, stdout=subprocess.PIPE, text=True)
    context = browser.new_context(viewport={"width": 1280, "height": 900})
    try:
        assert process.stdout is not None
        host, address = (process.stdout.readline().split()[-1] for _ in range(2))
        create = ("service", "create", "-d", "--no-resolve-image", "--name", "web", "--replicas", "40")
        assert (
            shoal(
                "-H", host, *create, "--update-parallelism", "10", "--update-delay", "1h", "nginx:1.26"
            ).returncode
            == 0
        )
        page = context.new_page()
        sign_in(page, address)
        page.goto(f"{address.partition('?')[0]}services/web")
        expect(page.locator(".stands")).to_have_text("Running 40/40")
        assert (
            shoal(
                "-H", host, "service", "update", "-d", "--no-resolve-image", "--image", "nginx:1.27", "web"
            ).returncode
            == 0
        )
        yield page
    finally:
        context.close()
        terminate_process(process)
        assert process.stdout is not None
        process.stdout.close()


@pytest.mark.soak
def test_many_tasks_are_few_rows_and_a_square_for_each_batch(many: Page) -> None:
    update, rows = many.get_by_role("region", name="Update"), table_rows(many, "Tasks")
    expect(update.get_by_role("heading")).to_have_text("Updating to nginx:1.27")
    expect(update).to_contain_text("10 of 40 tasks up to date. Batch 2 of 4")
    expect(update.locator(".batches svg")).to_have_count(4)
    expect(rows).to_have_count(12)
    many.get_by_role("button", name="Show all").click()
    expect(rows).to_have_count(40)
