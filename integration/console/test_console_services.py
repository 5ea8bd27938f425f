"""The pages of services: what a person does there happens in the swarm, and what happens there is seen."""

import re
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from urllib.parse import quote

import pytest
from playwright.sync_api import Browser, Page, expect

from integration.console.conftest import follow, sign_in
from integration.console.tables import table_rows
from testkit.api_client import filtered
from testkit.cluster_rig import Daemon
from testkit.commands import CommandFailed
from testkit.console_rig import console
from testkit.waits import wait_until

HOSTILE = "<img src=x onerror=alert(1)>"
TURNED = "\u202egnp.exe"


def create(first: Daemon, name: str, *flags: str, does: tuple[str, ...] = ("sleep", "10000")) -> None:
    first.shoal(
        "service",
        "create",
        "-d",
        "--no-resolve-image",
        "--stop-grace-period",
        "1s",
        "--name",
        name,
        *flags,
        "shoal-lab",
        *does,
    )


@pytest.fixture
def made(page: Page, first: Daemon) -> Iterator[list[str]]:
    """The names of services that go with the test."""
    names: list[str] = []
    yield names
    # it would look for a service that has just changed and is gone, and the browser's log would have that
    page.close()
    if names:
        first.shoal("service", "rm", *names)


def test_scaling_says_what_it_will_do_and_does_it(page: Page, first: Daemon, made: list[str]) -> None:
    create(first, "scaled")
    made.append("scaled")
    page.goto("/services/scaled")
    expect(page.locator(".stands")).to_have_text("Running 1/1")
    page.get_by_role("button", name="Scale", exact=True).click()
    page.get_by_label("Replicas", exact=True).press("Control+a")
    page.keyboard.type("3")
    expect(page.get_by_text("Scale scaled from 1 to 3 replicas. 2 tasks will start.")).to_be_visible()
    assert len(first.tasks("scaled")) == 1
    page.keyboard.press("Enter")
    expect(page.locator(".stands")).to_have_text("Running 3/3")
    expect(page.get_by_role("button", name="Scale", exact=True)).to_be_focused()
    expect(table_rows(page, "Tasks")).to_have_count(3)
    expect(page.locator(".tasks td.uses").first).to_contain_text("CPU")  # the curve has begun


@pytest.mark.soak
def test_the_daemons_no_is_said_where_it_was_pressed(
    page: Page, first: Daemon, made: list[str], said: list[str]
) -> None:
    create(first, "refused")
    made.append("refused")
    page.goto("/services/refused")
    page.get_by_role("button", name="Update image").click()
    page.get_by_label("Image", exact=True).fill("No Image")
    page.get_by_role("button", name="Update to No Image").click()
    expect(page.locator(".page-header .failed")).to_contain_text("No Image")
    page.close()  # its log is whole
    assert all("400" in line for line in said)
    said.clear()


@pytest.mark.soak
def test_an_update_that_fails_is_gone_back_from(page: Page, first: Daemon, made: list[str]) -> None:
    # A busy machine may tell of a task's end later than in the 5 s for which an update watches it by default.
    create(first, "fails", "--replicas", "2", "--restart-delay", "1s", "--update-monitor", "1h")
    made.append("fails")
    first.wait_running("fails", 2)
    page.goto("/services/fails")
    first.shoal("service", "update", "-d", "--args", "sh -c 'exit 7'", "fails")
    update = page.get_by_role("region", name="Update")
    expect(update.get_by_role("heading")).to_contain_text("failed")
    expect(page.locator(".tasks")).to_contain_text("exit 7")
    expect(page.locator("#why")).to_contain_text("exit code 7")
    update.get_by_role("button", name="Roll back", exact=True).click()
    expect(update).to_contain_text("command: sh -c 'exit 7' → sleep 10000")
    update.get_by_role("button", name="Confirm rollback").click()
    expect(page.locator(".stands")).to_have_text("Running 2/2")
    page.get_by_role("tab", name="History").click()
    expect(table_rows(page, "History").first).to_contain_text("command: sh -c 'exit 7' → sleep 10000")


@pytest.mark.soak
def test_rollback_says_that_it_restores_an_old_secret(page: Page, first: Daemon, made: list[str]) -> None:
    def wait_for_value(value: str) -> None:
        def read() -> str:
            with suppress(CommandFailed):
                return first.shoal("exec", "keyed.1", "cat", "/run/secrets/api-key")
            return ""

        wait_until(lambda: read() == value, what=f"the container has the {value} value", every=0.5)

    first.shoal("secret", "create", "api-key", "-", stdin=b"old")
    create(first, "keyed", "--secret=api-key", "--update-monitor=100ms", "--stop-grace-period=0s")
    made.append("keyed")
    first.shoal("service", "update", "-d", "--env-add=A=1", "keyed")
    first.shoal("secret", "update", "-d", "api-key", "-", stdin=b"new")
    wait_for_value("new")
    page.goto("/services/keyed")
    page.get_by_role("tab", name="History").click()
    table_rows(page, "History").last.get_by_role("button", name="Roll back").click()
    confirmation = page.locator(".asked:visible")
    expect(confirmation).to_contain_text("restores an old value of secret api-key (version 1)")
    confirmation.get_by_role("button", name="Roll back").click()
    wait_for_value("old")

    page.get_by_role("link", name="Secrets", exact=True).click()
    row = page.get_by_role("row").filter(has_text="api-key").first
    expect(row).to_contain_text("keyed uses version 1")
    row.get_by_role("button", name="Update").click()
    page.get_by_label("Content", exact=True).fill("new")
    confirmation.get_by_role("button", name="Update api-key").click()
    wait_for_value("new")
    expect(row).not_to_contain_text("uses version")


def test_an_update_is_held_and_goes_on_batch_by_batch(page: Page, first: Daemon, made: list[str]) -> None:
    create(first, "steps", "--replicas", "3", "--update-delay", "1h")
    made.append("steps")
    first.wait_running("steps", 3)
    page.goto("/services/steps")
    page.get_by_role("button", name="Restart", exact=True).click()
    expect(page.get_by_text("3 tasks will be recreated, 1 at a time, 1 h apart,")).to_be_visible()
    page.get_by_role("button", name="Restart steps").click()
    update = page.get_by_role("region", name="Update")
    expect(update).to_contain_text("Restarting")
    expect(update).to_contain_text("1 of 3 tasks up to date. Batch 2 of 3")
    expect(update.locator(".batches > span")).to_have_count(3)
    update.get_by_role("button", name="Pause").click()
    expect(update).to_contain_text("update paused by")
    update.get_by_role("button", name="Resume").click()
    expect(update.get_by_role("button", name="Pause")).to_be_visible()


@pytest.mark.soak
def test_an_update_that_was_tried_is_promoted(page: Page, first: Daemon, made: list[str]) -> None:
    create(first, "tries", "--replicas", "2", "--update-canary", "1", "--update-monitor", "1s")
    made.append("tries")
    first.wait_running("tries", 2)
    first.shoal("service", "update", "-d", "--env-add", "A=b", "tries")
    page.goto("/services/tries")
    update = page.get_by_role("region", name="Update")
    expect(update.get_by_role("heading")).to_contain_text("awaiting promotion")
    expect(update).to_contain_text("canary: 1 of 1")
    update.get_by_role("button", name="Promote").click()
    expect(update).to_be_hidden()
    expect(page.locator(".stands")).to_have_text("Running 2/2")


def test_the_log_of_a_task_on_another_node_is_live_and_stays_text(
    page: Page, first: Daemon, made: list[str], tmp_path: Path
) -> None:
    line = f"\x1b[31mred\x1b[0m {HOSTILE} {TURNED} \x1b[2J"
    create(
        first,
        "talks",
        "--constraint",
        "node.role==worker",
        "--env",
        f"LINE={line}",
        does=("sh", "-c", 'echo "$LINE"; sleep 1; echo later; sleep 10000'),
    )
    made.append("talks")
    page.goto("/services/talks?tab=logs")
    shown, search = page.locator(".log .lines"), page.get_by_label("Search logs")
    expect(shown).to_contain_text(f"red {HOSTILE} \\u202egnp.exe \\e[2J")
    expect(shown).to_contain_text("later")
    search.fill("later")
    expect(shown.locator("> div")).to_have_count(1)
    with page.expect_download() as taken:
        page.get_by_role("button", name="Download").click()
    taken.value.save_as(tmp_path / "log")
    assert taken.value.suggested_filename == "talks.log"
    assert (tmp_path / "log").read_text().endswith(" talks.1 later\n")
    search.fill("")
    page.get_by_label("Filter by task").select_option(label="talks.1")
    expect(shown).to_contain_text("later")


@pytest.mark.soak
def test_the_retained_log_of_a_removed_service_opens(page: Page, first: Daemon, said: list[str]) -> None:
    first.shoal("swarm", "update", "--keep-logs", "1d")
    try:
        create(first, "retired", does=("sh", "-c", "echo needle; seq 600; sleep 10000"))
        page.goto("/services/retired?tab=logs")
        shown = page.locator(".log .lines")
        expect(shown).to_contain_text("600")
        first.shoal("service", "rm", "retired")
        expect(page.get_by_role("heading", name="No such service: retired")).to_be_visible()
        wait_until(lambda: "600" in first.shoal("service", "logs", "retired"), what="the log is retained")
        page.get_by_role("button", name="View retained logs").click()
        expect(shown).to_contain_text("600")
        page.get_by_role("button", name="Load older", exact=True).click()
        expect(shown).to_contain_text("needle")

        page.goto("/services")
        page.keyboard.press("Control+k")
        page.keyboard.type("retired log")
        page.get_by_role("option", name="View retained logs for retired").click()
        expect(shown).to_contain_text("600")
        page.get_by_label("Search logs").fill("needle")
        expect(page.locator(".log .bar")).to_contain_text("1 match")
        page.goto("/services/unknown?show=retained")
        expect(page.locator(".log .bar")).to_contain_text("service unknown not found")
    finally:
        first.shoal("swarm", "update", "--keep-logs", "off")
    said[:] = [line for line in said if "404" not in line]  # requests that the removal overtook


@pytest.mark.soak
def test_a_find_goes_back_to_the_first_line(page: Page, first: Daemon, made: list[str]) -> None:
    create(first, "long", does=("sh", "-c", "echo needle; seq 3000; sleep 10000"))
    made.append("long")
    wait_until(
        lambda: "3000" in first.shoal("service", "logs", "--tail", "1", "long"), what="it has written all"
    )
    page.goto("/services/long?show=log")
    shown, search = page.locator(".log .lines"), page.get_by_label("Search logs")
    expect(shown).to_contain_text("3000")
    search.fill("needle")
    expect(page.locator(".log .bar")).to_contain_text("1 match in all available logs")
    expect(shown.locator("> div")).to_have_count(1)
    search.fill("299")
    expect(page.locator(".log .bar")).to_contain_text("10 matches in the last 500 lines")
    search.press("Enter")
    expect(page.locator(".log .bar")).to_contain_text("13 matches in all available logs")
    shown.locator(".hit").first.click()
    expect(shown.locator(".near > span")).to_have_text(
        [str(number) for number in range(291, 308) if number != 299]
    )
    search.fill("")
    page.get_by_role("button", name="Load older").click()
    expect(shown).to_contain_text("needle")
    search.fill("no such")
    expect(page.locator(".log .bar")).to_contain_text("No matches")


@pytest.mark.soak
def test_the_log_of_a_place_goes_on_with_the_next_task(page: Page, first: Daemon, made: list[str]) -> None:
    create(
        first, "follows", "--restart-delay", "0s", does=("sh", "-c", 'echo "began as $HOSTNAME"; sleep 10000')
    )
    made.append("follows")
    page.goto("/services/follows?tab=logs")
    shown, choice = page.locator(".log .lines"), page.get_by_label("Filter by task")
    choice.select_option(label="follows.1")
    expect(shown.get_by_text("began as")).to_have_count(1)
    first.shoal("service", "update", "-d", "--force", "follows")
    expect(shown.get_by_text("began as")).to_have_count(2)
    expect(shown.locator(".own")).to_contain_text("follows.1 stopped")
    expect(choice.locator("option")).to_have_text(["All tasks", "follows.1"])
    expect(choice.locator("option:checked")).to_have_text("follows.1")


def test_names_of_others_stay_text_and_lead_where_they_say(
    page: Page, first: Daemon, made: list[str]
) -> None:
    create(first, "named", "--label", f"com.docker.stack.namespace={HOSTILE}", "--env", f"A={TURNED}")
    made.append("named")
    first.shoal("service", "update", "-d", "--env-add", "A=x", "named")
    page.goto("/services/named")
    expect(page.locator(".page-header").get_by_role("link")).to_have_text(HOSTILE)
    expect(page.locator(".page-header").get_by_role("link")).to_have_attribute(
        "href", f"/stacks/{quote(HOSTILE, safe='()')}"
    )
    expect(page.locator(".history")).to_contain_text("environment variable A: \\u202egnp.exe → x")
    follow(page, "/services")
    expect(page.get_by_role("table", name="Services")).to_contain_text("<img src=x")
    expect(page.locator("img")).to_have_count(0)


def test_a_service_is_found_by_what_is_known_of_it_and_tells_why_it_waits(
    page: Page, first: Daemon, made: list[str]
) -> None:
    create(first, "waits", "--constraint", "node.labels.disk==ssd")
    create(first, "other")
    made += ["waits", "other"]
    page.goto("/services")
    expect(table_rows(page, "Services")).to_have_count(2)
    page.get_by_label("Search services").fill("shoal-lab waits")
    expect(table_rows(page, "Services")).to_have_count(1)
    page.keyboard.press("Enter")
    expect(page.locator("#page").get_by_role("heading", level=1)).to_have_text("waits")
    expect(page.locator("#why")).to_contain_text("node.labels.disk==ssd")
    follow(page, "/events")
    page.get_by_label("Search events").fill("change create waits")
    expect(table_rows(page, "Events").first).to_contain_text("service create waits")
    follow(page, "/services/waits")
    expect(page.locator(".problem")).to_contain_text("waits.1")
    follow(page, "/audit")
    page.get_by_label("Search records").fill("create waits")
    expect(table_rows(page, "Audit log").first).to_contain_text("service create waits")


@pytest.mark.soak
def test_a_console_that_only_shows_has_no_buttons_that_act(
    browser: Browser, first: Daemon, made: list[str]
) -> None:
    create(first, "shown")
    made.append("shown")
    with console(first, "--read-only") as served:
        context = browser.new_context()
        tab = context.new_page()
        sign_in(tab, served.address)
        tab.goto(f"{served.origin}/services/shown")
        expect(tab.locator(".stands")).to_have_text("Running 1/1")
        expect(tab.locator("#page .deeds button")).to_have_count(0)
        expect(tab.get_by_role("link", name="Terminal")).to_have_count(0)
        tab.get_by_role("tab", name="Logs").click()
        expect(tab.get_by_role("button", name="Download")).to_be_visible()
        tab.get_by_role("tab", name="Configuration").click()
        expect(table_rows(tab, "Settings").first).to_be_visible()
        expect(tab.get_by_role("button", name=re.compile("^(Edit|Add)"))).to_have_count(0)
        context.close()


def test_stalled_update_shows_the_serving_and_the_starting_container(
    page: Page, first: Daemon, made: list[str], tmp_path: Path
) -> None:
    """The CLI and the console both list the two containers of the slot, and tell them apart."""
    (tmp_path / "compose.yaml").write_text("""
services:
  web:
    image: shoal-lab
    command: [sh, -c, "echo old; exec httpd -f -p 8000"]
    stop_grace_period: 0s
    x-shoal: {web: {routes: [stall.example=8000], plain: true}}
""")
    project = ("project", "-p", "stall", "-f", str(tmp_path / "compose.yaml"))
    first.shoal(*project, "up", "-d", "--pull", "never")
    made.append("stall_web")
    release = ("--update-order", "start-first", "--args", "sh -c 'echo new; exec sleep 1000'")
    first.shoal("service", "update", "-d", "--no-resolve-image", *release, "stall_web")

    def list_statuses() -> list[str]:
        lines = first.shoal(*project, "ps", "--format", "{{.Status}}").splitlines()
        return [re.sub(r"^Up [^(]*", "", line) for line in lines]

    wait_until(lambda: list_statuses() == ["(serving)", "(not ready)"], what="ps lists both containers")
    wait_until(
        lambda: (
            set(first.shoal(*project, "logs", "--tail", "1").splitlines())
            == {"web-1 (serving)  | old", "web-1 (not ready)  | new"}
        ),
        what="logs shows both containers",
    )
    tasks = first.get(filtered("/tasks", service=["stall_web"]))
    listed = first.shoal("stack", "ps", "--no-trunc", "stall")
    assert [task["ID"] in listed for task in tasks] == [True, True]
    explanation = first.shoal("service", "why", "stall_web")
    assert [task["ID"][:12] in explanation for task in tasks] == [True, True]
    assert "1 old task still serving" in first.shoal("stack", "status", "stall")

    page.goto("/services/stall_web")
    expect(page.get_by_role("region", name="Update")).to_contain_text("0 of 1 task up to date. Single batch")
    rows = table_rows(page, "Tasks")
    expect(rows).to_have_count(2)
    expect(rows.filter(has_text="Serving traffic")).to_have_count(1)
    follow(page, "/networks")
    ingress = table_rows(page, "Networks").filter(has_text="ingress")
    expect(ingress.get_by_role("link")).to_have_text("stall_web")
    expect(ingress.get_by_role("button")).to_have_count(0)
