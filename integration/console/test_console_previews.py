"""The console's previews, counts and fixes are the managers', and match what then happens."""

import re
from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import Locator, Page, expect

from integration.console.conftest import follow
from testkit.cluster_rig import Cluster, Daemon
from testkit.waits import wait_until

FLAGS = ("--no-resolve-image", "--stop-grace-period=0s", "--update-monitor=1ms")
STACK = """services:
  web:
    image: shoal-lab
    command: sleep 1000
    stop_grace_period: 0s
    network_mode: none
    deploy:
      update_config: {monitor: 1ms, failure_action: pause}
      placement:
        constraints: [node.labels.disk==ssd]
"""


@pytest.fixture
def manager(swarm: Cluster, first: Daemon, page: Page) -> Iterator[Daemon]:
    yield first
    page.close()
    for name in swarm.daemons:
        first.shoal("node", "update", "--availability=active", name)


def set_availability(manager: Daemon, availability: str, *nodes: str) -> None:
    for node in nodes:
        manager.shoal("node", "update", f"--availability={availability}", node)


def create(manager: Daemon, name: str, *flags: str) -> None:
    manager.shoal("service", "create", *FLAGS, f"--name={name}", *flags, "shoal-lab", "sleep", "1000")


def find_nodes(manager: Daemon, service: str) -> dict[str, str]:
    """Return the node of each task that runs, and should."""
    text = manager.shoal(
        "service", "ps", "--format={{.Name}} {{.Node}} {{.DesiredState}} {{.CurrentState}}", service
    )
    return dict(re.findall(r"^(\S+) (\S+) Running Running", text, re.MULTILINE))


def open_form(page: Page, node: str, button: str) -> Locator:
    page.goto(f"/nodes/{node}")
    page.locator(".page-header").get_by_role("button", name=button, exact=True).click()
    return page.locator(".page-header .asked")


def expect_dry_run(form: Locator, manager: Daemon, *flags: str) -> dict[str, str]:
    """Check the form against the CLI's dry run of draining w1. Return where each task will run, or ""."""
    text = manager.shoal("node", "update", "--availability=drain", "--dry-run", *flags, "w1")
    places = {}
    for task, outcome in re.findall(r"^  (\S+\.\d) +(.*)", text, re.MULTILINE):
        line = form.locator(".line:not(.copies)", has_text=task)
        if move := re.match(r"rescheduled to (\w+)( without the data in \w+)?", outcome):
            expect(line).to_contain_text(f"will move to {move[1]}{move[2] or ''}.")
            places[task] = move[1]
        else:
            stays = outcome.startswith("keeps running")
            expect(line).to_contain_text("will stay because" if stays else "will stay pending")
            places[task] = "w1" if stays else ""
    return places


def test_drain_preview_matches_the_dry_run_and_the_outcome(page: Page, manager: Daemon) -> None:
    set_availability(manager, "pause", "m1", "m2")
    create(manager, "notes", "--mount=type=volume,source=notes,target=/data")
    create(manager, "tied", "--mount=type=volume,source=tied,target=/data", "--constraint=node.hostname==w1")
    create(manager, "plain")
    manager.shoal("exec", "notes.1", "sh", "-c", "echo kept > /data/file")

    form = open_form(page, "w1", "Drain")
    assert expect_dry_run(form, manager, "--move-volumes") == {"notes.1": "w1", "tied.1": "w1", "plain.1": ""}
    expect(form).to_contain_text("plain will be unavailable until")

    set_availability(manager, "active", "m2")  # the open form follows
    page.get_by_label("Move volumes").uncheck()
    assert expect_dry_run(form, manager, "--move-volumes=false") == {
        "notes.1": "",
        "tied.1": "",
        "plain.1": "m2",
    }
    expect(form).not_to_contain_text(re.compile(r"will move to \w+ without the data"))
    page.get_by_label("Move volumes").check()
    places = expect_dry_run(form, manager, "--move-volumes")
    assert places == {"notes.1": "m2", "tied.1": "w1", "plain.1": "m2"}

    page.get_by_role("button", name="Drain w1").click()
    for task, node in places.items():
        wait_until(lambda task=task, node=node: find_nodes(manager, task[:-2]) == {task: node}, what=task)
    assert manager.shoal("exec", "notes.1", "cat", "/data/file").strip() == "kept"
    expect(page.locator(".evictions")).to_contain_text("tied.1 will stay because")

    # The volume that has moved away is not lost with the node.
    form = open_form(page, "w1", "Remove")
    expect(form).to_contain_text("The data in tied is on this node")
    expect(form).not_to_contain_text("notes")


def test_drain_form_names_the_data_of_stopped_services_and_anonymous_volumes(
    page: Page, manager: Daemon
) -> None:
    set_availability(manager, "pause", "m1", "m2")
    create(manager, "stopped", "--mount=type=volume,source=archive,target=/data")
    manager.shoal("service", "scale", "stopped=0")
    set_availability(manager, "active", "m2")
    form = open_form(page, "w1", "Drain")
    expect(form.locator(".copies", has_text="volume archive of stopped.1")).to_contain_text("moves to m2")
    page.get_by_label("Move volumes").uncheck()
    expect(form.locator(".copies", has_text="archive")).to_contain_text("stays on this node")

    set_availability(manager, "pause", "m2")
    create(manager, "wiki", "--mount=type=volume,target=/pages")
    set_availability(manager, "active", "m2")
    expect(form).to_contain_text("wiki.1 will move to m2 without the data in the anonymous volume at /pages")


@pytest.mark.soak
def test_role_and_label_previews_match_the_outcome(page: Page, manager: Daemon) -> None:
    manager.shoal("node", "update", "--label-add=zone=a", "w1")
    create(
        manager,
        "pair",
        "--replicas=2",
        "--mount=type=volume,source=pair,target=/data",
        "--constraint=node.labels.zone==a",
    )
    create(manager, "low", "--constraint=node.role==worker")
    form = open_form(page, "w1", "Promote")
    expect(form).to_contain_text("low.1 will stop, and its replacement will stay pending")
    expect(form).not_to_contain_text("pair")
    expect(open_form(page, "m2", "Remove")).to_contain_text("must be demoted")

    manager.shoal("node", "update", "--label-add=zone=a", "m2")
    page.goto("/nodes/w1")
    page.get_by_role("button", name="Remove, zone=a").click()
    expect(page.locator(".labels")).to_contain_text("will move to m2 without the data in pair")
    page.get_by_role("button", name="Remove zone").click()
    wait_until(
        lambda: find_nodes(manager, "pair") == {"pair.1": "m2", "pair.2": "m2"}, what="both have moved"
    )
    manager.shoal("node", "update", "--label-rm=zone", "m2")


@pytest.mark.soak
def test_fixes_are_the_same_on_every_page_and_reach_the_file(
    page: Page, manager: Daemon, tmp_path: Path
) -> None:
    def deploy(text: str) -> None:
        (tmp_path / "stack.yml").write_text(text)
        manager.shoal(
            "stack", "deploy", "-d", "--resolve-image=never", "-c", str(tmp_path / "stack.yml"), "fix"
        )

    def read_file() -> str:
        return str(manager.get("/shoal/stacks/fix/file")["Text"])

    deploy(STACK)
    for address in ("/services/fix_web", "/"):
        page.goto(address)
        expect(page.get_by_role("button", name="Add node label disk=ssd")).to_be_visible()
    page.get_by_role("button", name="to run on any node").click()
    expect(page.locator(".in-file")).to_contain_text("will be updated")
    page.locator(".asked").get_by_role("button", name="to run on any node").click()
    wait_until(lambda: find_nodes(manager, "fix_web") and "disk" not in read_file(), what="both have changed")

    manager.shoal("stack", "status", "--wait", "fix")
    deploy(
        read_file()
        .replace("{monitor: 1ms,", "{monitor: 1ms, delay: 1h,")
        .replace("    deploy:\n", "    deploy:\n      replicas: 2\n")
    )
    manager.shoal("stack", "status", "--wait", "fix")
    deploy(read_file().replace("sleep 1000", "sleep 2000"))
    page.get_by_role("button", name="Roll back fix_web").click()
    page.get_by_role("button", name="Confirm rollback").click()
    wait_until(lambda: "2000" not in read_file(), what="the file follows")
    for task in ("fix_web.1", "fix_web.2"):
        wait_until(
            lambda task=task: "sleep 1000" in manager.shoal("exec", task, "ps"), what="it is rolled back"
        )

    follow(page, "/audit?find=fix_web")
    expect(page.get_by_role("row", name="stack deploy fix").first).to_contain_text("updated fix_web")

    set_availability(manager, "drain", "w1")
    create(manager, "low", "-d", "--constraint=node.role==worker")
    follow(page, "/services/low")
    page.get_by_role("button", name="Activate w1").click()
    wait_until(lambda: find_nodes(manager, "low") == {"low.1": "w1"}, what="it runs")


@pytest.mark.soak
def test_update_has_one_count_and_a_new_secret_value_is_rolled_back(page: Page, manager: Daemon) -> None:
    manager.shoal("secret", "create", "key", "-", stdin=b"old")
    check = ("--health-cmd=grep old /run/secrets/key", "--health-interval=1s", "--health-start-period=1h")
    create(manager, "four", "--replicas=4", "--update-order=start-first", "--secret=key", *check)
    manager.shoal("secret", "update", "--detach", "key", "-", stdin=b"new")
    for address in ("/", "/services/four"):
        page.goto(address)
        expect(page.get_by_text("0 of 4 tasks up to date")).to_be_visible()
    expect(page.get_by_text("Requests go to the previous version.")).to_be_visible()
    page.get_by_role("button", name="Roll back", exact=True).click()
    page.get_by_role("button", name="Confirm rollback").click()
    wait_until(
        lambda: manager.get("/services/four")["UpdateStatus"]["State"] == "rollback_completed", what="done"
    )
    for slot in range(1, 5):
        assert manager.shoal("exec", f"four.{slot}", "cat", "/run/secrets/key") == "old"
