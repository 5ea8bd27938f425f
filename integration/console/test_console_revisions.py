"""The stack pages show deployments, diffs and rollbacks, and the editor deploys what it previewed."""

import re
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import Browser, BrowserContext, Locator, Page, expect

from integration.console.conftest import PATIENCE, Show, follow, sign_in
from integration.console.tables import table_entries, table_rows
from testkit.cluster_rig import Daemon
from testkit.console.fake_api_data import shop
from testkit.console_rig import FakeSwarmConsole, fake_swarm_console

STACK = """\
services:
  web:
    image: %s
    environment: {TOKEN: %s}
    deploy:
      update_config: {monitor: 1s}
"""
DATABASE = """\
services:
  db:
    image: shoal-lab
    command: sleep 1000
    stop_grace_period: 0s
    volumes: ["data:/data"]
    secrets: [password]
  app:
    image: shoal-lab
    command: sleep 1000
    stop_grace_period: 0s
    depends_on: {db: {condition: service_started}}
volumes: {data: {}}
secrets: {password: {file: ./password.txt}}
"""


@pytest.fixture(scope="module")
def fake() -> Iterator[FakeSwarmConsole]:
    with fake_swarm_console("m1", "w1") as running:
        yield running


@pytest.fixture(scope="module")
def context(browser: Browser, fake: FakeSwarmConsole) -> Iterator[BrowserContext]:
    with browser.new_context(base_url=fake.address.partition("/?")[0], reduced_motion="reduce") as context:
        sign_in(context.new_page(), fake.address)
        yield context


@pytest.fixture
def tab(context: BrowserContext, said: list[str]) -> Iterator[Page]:
    """A tab on the fake swarm. The test fails on anything in the browser's log."""
    with context.new_page() as tab:
        tab.set_default_timeout(PATIENCE)
        tab.on("console", lambda line: said.append(f"{line.text} {line.location['url']}"))
        tab.on("pageerror", lambda error: said.append(str(error)))
        yield tab
    assert said == []


def deploy(fake: FakeSwarmConsole, stack: str, text: str) -> None:
    fake.shoal("stack", "deploy", "-d", "--resolve-image", "never", "-c", "-", stack, stdin=text.encode())


def get_image(fake: FakeSwarmConsole, service: str) -> str:
    template = "{{.Spec.TaskTemplate.ContainerSpec.Image}}"
    return fake.shoal("service", "inspect", "--format", template, service).strip()


def current_deployment(page: Page) -> Locator:
    return page.get_by_role("region", name="Current deployment")


def test_successful_revision_is_degraded_while_a_service_fails(tab: Page, fake: FakeSwarmConsole) -> None:
    deploy(fake, "blog", STACK % ("web:1", "token"))
    tab.goto("/stacks/blog")
    title = current_deployment(tab).locator(".title")
    expect(title).to_have_text("Revision 1Successful")
    fake.shoal("service", "update", "-d", "--no-resolve-image", "--image", "broken:2", "blog_web")
    expect(title).to_have_text("Revision 1Degraded")
    fake.shoal("service", "rollback", "-d", "blog_web")
    expect(title).to_have_text("Revision 1Successful")


def test_job_is_not_completed_by_its_previous_run(tab: Page, fake: FakeSwarmConsole) -> None:
    flags = ("-d", "--no-resolve-image")
    fake.shoal("service", "create", *flags, "--name", "migrate", "--mode", "replicated-job", "oneshot:1")
    tab.goto("/services/migrate")
    expect(tab.locator(".stands .success")).to_have_text("Completed 1/1")
    fake.shoal("service", "update", *flags, "--image", "broken:2", "migrate")
    expect(tab.locator(".stands .danger")).to_contain_text("Completed 0/1")
    tab.reload()
    expect(tab.locator(".stands .danger")).to_contain_text("Completed 0/1")
    fake.shoal("service", "update", *flags, "--image", "oneshot:3", "migrate")
    expect(tab.locator(".stands .success")).to_have_text("Completed 1/1")
    fake.shoal("service", "update", *flags, "--constraint-add", "node.hostname==none", "migrate")
    expect(tab.locator(".stands .warning")).to_contain_text("Completed 0/1")


def test_web_service_that_has_exited_is_not_shown_as_completed(tab: Page, fake: FakeSwarmConsole) -> None:
    flags = ("-d", "--no-resolve-image", "--restart-condition", "none", "--web", "site.example=80")
    fake.shoal("service", "create", *flags, "--name", "site", "oneshot:1")
    tab.goto("/services/site")
    expect(tab.locator(".stands .danger")).to_have_text("Exited")


def test_a_failed_deployment_is_shown_compared_and_rolled_back(tab: Page, fake: FakeSwarmConsole) -> None:
    deploy(fake, "shop", STACK % ("web:1", "first-token"))
    tab.goto("/stacks/shop?tab=revisions")
    current, revisions = current_deployment(tab), table_rows(tab, "Revisions")
    expect(current.locator(".title")).to_have_text("Revision 1Successful")
    expect(revisions).to_have_text([re.compile(r"1 current.*Successful.*Created web\..*CLI")])
    expect(tab.get_by_role("button", name="Roll back")).to_have_count(0)

    deploy(fake, "shop", STACK % ("broken:2", "second-token"))
    expect(current.locator(".title")).to_have_text("Revision 2Failed")
    expect(table_rows(tab, "Deployment progress")).to_have_text([re.compile(r"shop_web.*Failed.*0/1")])
    follow(tab, "/stacks?find=shop")
    expect(table_rows(tab, "Stacks")).to_have_text([re.compile(r"shop.*Failed revision 2")])
    tab.get_by_role("link", name="shop", exact=True).click()
    tab.get_by_role("tab", name="Revisions").click()

    tab.get_by_role("button", name="Changes, revision 2").click()
    dialog = tab.get_by_role("dialog")
    expect(dialog).to_contain_text("image: web:1 → broken:2")
    expect(dialog).to_contain_text("environment variable TOKEN: changed")
    expect(dialog).not_to_contain_text("-token")
    dialog.get_by_role("button", name="Close").click()

    current.get_by_role("button", name="Roll back").click()
    expect(current).to_contain_text("image: broken:2 → web:1")
    expect(current).to_contain_text("Volume contents are not restored.")
    assert get_image(fake, "shop_web") == "broken:2"
    current.get_by_role("button", name="Roll back to revision 1").click()
    expect(current.locator(".title")).to_have_text("Revision 3Successful")
    expect(revisions).to_contain_text(["Restored revision 1.", "Rolled back by revision 3.", "Created web."])
    assert get_image(fake, "shop_web") == "web:1"

    tab.get_by_role("button", name="Changes, revision 3").click()
    dialog.get_by_label("Compare with").select_option("1")
    expect(dialog).to_contain_text("No differences.")
    tab.keyboard.press("Escape")
    tab.get_by_role("button", name="Roll back, revision 1").click()
    oldest = table_entries(tab, "Revisions").last
    expect(oldest).to_contain_text("The stack already matches revision 1.")
    expect(oldest.locator(".asked").get_by_role("button", name="Roll back")).to_be_disabled()

    # An open preview follows a deployment from elsewhere.
    deploy(fake, "shop", STACK % ("web:4", "first-token"))
    expect(oldest).to_contain_text("image: web:4 → web:1")


@pytest.mark.soak
def test_stack_page_summarizes_the_application(tab: Page, fake: FakeSwarmConsole, tmp_path: Path) -> None:
    subject = "Add <b>search</b> <img src=x onerror=alert(1)>"
    file = tmp_path / "stack.yml"
    text = """\
services:
  web:
    image: %s
    environment: {SAYS: hello from web}
    deploy: {update_config: {order: start-first, monitor: 1s}}
    x-shoal: {web: [notes.example.org=80]}
  db: {image: db, environment: {SAYS: hello from db}, volumes: ["pgdata:/data"]}
volumes: {pgdata: {}}
"""
    file.write_text(text % "web:1")
    git = ("git", "-C", str(tmp_path), "-c", "user.name=ann", "-c", "user.email=ann@example.org")
    for arguments in (("init", "-q"), ("add", "."), ("commit", "-qm", subject)):
        subprocess.run((*git, *arguments), check=True)
    command = ("stack", "deploy", "-d", "--resolve-image", "never", "-c", str(file), "notes")
    fake.shoal(*command)
    tab.goto("/services?find=notes.example")
    expect(table_rows(tab, "Services")).to_contain_text(["notes.example.org"])
    follow(tab, "/stacks?find=notes.example")
    expect(table_rows(tab, "Stacks")).to_contain_text(["notes.example.org"])
    tab.get_by_role("link", name="notes", exact=True).click()
    current, services = current_deployment(tab), table_rows(tab, "Services")
    expect(current.locator(".title")).to_have_text("Revision 1Successful")
    expect(current.locator(".commit")).to_contain_text(subject)
    expect(services).to_contain_text([re.compile(r"1/1 on [mw]1.*pgdataNo backup"), "notes.example.org"])

    tab.get_by_role("tab", name="Logs").click()
    lines = tab.locator(".log .lines")
    expect(lines).to_contain_text("web.1hello from web")
    expect(lines).to_contain_text("db.1hello from db")
    tab.get_by_label("Filter by service").select_option(label="db")
    expect(lines).to_contain_text("db.1hello from db")
    expect(lines).not_to_contain_text("web")

    file.write_text(text % "unready:2")
    fake.shoal(*command)
    tab.get_by_role("tab", name="Overview").click()
    expect(services.last).to_contain_text(
        re.compile("Outgoing version: 1 serving.*Incoming version: 1 not ready")
    )
    expect(current).to_contain_text(re.compile(f"Uncommitted changes.*Revision 1 .*{re.escape(subject)}"))
    expect(tab.locator("#page img, #page .commit b")).to_have_count(0)

    # The version that never became ready is offered only together with its outcome.
    file.write_text(text % "web:3")
    fake.shoal(*command)
    follow(tab, "/services/notes_web?tab=history")
    version = table_entries(tab, "History").nth(1)
    expect(version).to_contain_text("Revision 2 never finished deploying")
    version.get_by_role("button", name="Roll back to unready:2").click()
    expect(version.locator(".asked")).to_contain_text("Revision 2 never finished deploying.")


@pytest.mark.soak
def test_manual_change_is_listed_and_is_all_that_a_rollback_undoes(tab: Page, fake: FakeSwarmConsole) -> None:
    for image in ("web:1", "web:2"):
        deploy(fake, "edited", STACK % (image, "token"))
        fake.shoal("stack", "status", "--wait", "edited")
    tab.goto("/stacks/edited?tab=revisions")
    fake.shoal("service", "update", "--env-add", "DEBUG=1", "edited_web")
    current = current_deployment(tab)
    expect(table_rows(tab, "Revisions").first).to_contain_text(
        re.compile(r"3.*Updated web\..*Manual changes")
    )
    expect(tab.get_by_role("button", name="Roll back, revision 2")).to_be_visible()
    tab.get_by_role("button", name="Changes, revision 3").click()
    expect(tab.get_by_role("dialog")).to_contain_text("environment variable DEBUG")
    tab.keyboard.press("Escape")

    current.get_by_role("button", name="Roll back").click()
    current.get_by_role("button", name="Roll back to revision 2").click()
    expect(current.locator(".title")).to_have_text("Revision 4Successful")
    assert get_image(fake, "edited_web") == "web:2"


@pytest.mark.soak
def test_a_running_deployment_shows_what_it_waits_for(tab: Page, fake: FakeSwarmConsole) -> None:
    text = "services: {web: {image: web, deploy: {placement: {constraints: [node.labels.disk == ssd]}}}}"
    deploy(fake, "stuck", text)
    tab.goto("/stacks/stuck")
    expect(current_deployment(tab).locator(".title")).to_have_text("Revision 1Deploying")
    expect(table_rows(tab, "Deployment progress")).to_contain_text([re.compile(r"In progress.*constraint")])
    fake.shoal("node", "update", "--label-add", "disk=ssd", "w1")
    expect(current_deployment(tab).locator(".title")).to_have_text("Revision 1Successful")
    expect(table_rows(tab, "Deployment progress")).to_have_count(0)


@pytest.mark.soak
def test_a_stack_with_only_jobs_is_listed(tab: Page, fake: FakeSwarmConsole) -> None:
    deploy(fake, "jobs", "services: {migrate: {image: migrate, deploy: {mode: replicated-job}}}")
    tab.goto("/stacks?find=jobs")
    expect(table_rows(tab, "Stacks")).to_contain_text(["In progress"])


def test_a_cluster_without_revisions_shows_only_the_services(show: Show) -> None:
    page, _ = show(shop(now=time.time(), well=True), at="/stacks")
    page.get_by_role("link", name="shop", exact=True).click()
    expect(table_rows(page, "Services").filter(has_text="shop_front")).to_contain_text("Running")
    expect(page.get_by_role("heading", name=re.compile("Revision"))).to_have_count(0)


@pytest.mark.parametrize(
    ("role", "buttons"), [("view", 0), pytest.param("deploy", 2, marks=pytest.mark.soak)]
)
def test_only_the_deploy_role_is_offered_a_rollback(show: Show, role: str, buttons: int) -> None:
    page, served = show(shop(now=time.time(), well=True), at="/stacks")
    team = {"Name": "shop", "Stacks": ["shop"], "Members": {"ann": role}}
    served.daemon.person = {"Name": "ann", "Administrator": False, "Teams": [team]}
    common = {
        "State": "successful",
        "Source": "git",
        "Author": "<b>ann\u202e",
        "Commit": "0123456789abcdef",
        "CommitSubject": "<img src>",
        "CreatedAt": "2026-01-01T00:00:00Z",
        "Summary": {"Created": [], "Updated": ["shop_front"], "Removed": []},
    }
    history = [{**common, "Revision": number, "IsCurrent": number == 2} for number in (2, 1)]
    stacks = [{"Name": "shop", "Revisions": history}]
    page.route("**/api/shoal/stacks?history=shop", lambda route: route.fulfill(json=stacks))
    page.goto(f"{served.origin}/stacks/shop?tab=revisions")
    expect(table_rows(page, "Revisions").first).to_contain_text(
        re.compile(r"0123456 <img src>.*<b>ann\\u202eGit")
    )
    expect(page.get_by_role("button", name="Changes")).to_have_count(2)
    expect(page.get_by_role("button", name="Roll back")).to_have_count(buttons)


def test_a_held_revision_says_so_and_gives_each_piece_of_advice_once(show: Show) -> None:
    page, served = show(shop(now=time.time(), well=True), at="/stacks")
    revision = {
        "Revision": 2,
        "IsCurrent": True,
        "State": "failed",
        "Message": "shop_front: exited; check the lock",
        "HoldReason": "the release ran a job",
        "Source": "cli",
        "CreatedAt": "2026-01-01T00:00:00Z",
        "Summary": {"Updated": ["shop_front"]},
    }
    ways = ["Visitors get revision 1 (<b>Fix</b>)", "Check the lock", "To go back, run `shoal rollback`"]
    stacks = [{"Name": "shop", "Revisions": [revision], "Progress": {"Services": [], "WaysOut": ways}}]
    page.route("**/api/shoal/stacks?history=shop", lambda route: route.fulfill(json=stacks))
    page.goto(f"{served.origin}/stacks/shop")
    card = page.get_by_role("region", name="Current deployment")
    expect(card.locator(".title .badge")).to_have_text("Held")
    expect(card.get_by_role("listitem")).to_have_text([f"{ways[0]}.", "To go back, select “Roll back”."])


def test_a_stale_preview_is_not_deployed(tab: Page, fake: FakeSwarmConsole) -> None:
    deploy(fake, "stale", STACK % ("web:1", "a"))
    # Only the manual update below may change the stack while a preview is shown.
    tab.goto("/stacks/stale")
    expect(current_deployment(tab).locator(".title")).to_have_text("Revision 1Successful")
    tab.goto("/stacks?deploy=stale")
    editor, planned = tab.get_by_label("Stack file", exact=True), tab.locator(".planned")
    expect(planned).to_contain_text("No changes")
    expect(tab.get_by_label("Format")).to_have_value("stack")
    editor.fill(STACK % ("web:2", "a"))
    tab.get_by_role("button", name="Preview").click()
    expect(planned).to_contain_text("web:1 → web:2")

    fake.shoal("service", "update", "-q", "--write-file=false", "--env-add", "LOG=debug", "stale_web")
    tab.get_by_role("button", name="Deploy stale").click()
    expect(planned.get_by_role("alert")).to_contain_text("nothing was deployed")
    expect(planned).to_contain_text("This will revert manual changes made to web")
    assert get_image(fake, "stale_web") == "web:1"
    tab.get_by_role("button", name="Deploy stale").click()
    tab.get_by_role("tab", name="Revisions").click()
    expect(table_rows(tab, "Revisions")).to_contain_text(["Console", "Manual changes", "CLI"])
    assert get_image(fake, "stale_web") == "web:2"


def test_pruning_every_service_must_be_confirmed(tab: Page, fake: FakeSwarmConsole) -> None:
    deploy(fake, "pruned", STACK % ("web:1", "a"))
    tab.goto("/stacks?deploy=pruned")
    planned = tab.locator(".planned")
    expect(planned).to_contain_text("No changes")
    tab.get_by_label("Stack file", exact=True).fill("services: {api: {image: api}}")
    tab.get_by_role("button", name="Preview").click()
    expect(planned).to_contain_text("pruned_web unchanged: not in the file")
    tab.get_by_label("Prune services").check()
    expect(planned).to_contain_text("Every service in stack pruned would be removed")
    tab.get_by_role("button", name="Deploy pruned").click()
    expect(planned.locator(".deeds > .failed")).to_contain_text("Deploy anyway")
    assert "pruned_web" in fake.shoal("service", "ls")
    tab.get_by_label("Deploy anyway").check()
    tab.get_by_role("button", name="Deploy pruned").click()
    expect(current_deployment(tab)).to_contain_text("Created api. Removed web.")


@pytest.mark.soak
def test_a_failed_edit_is_rolled_back_automatically(page: Page, first: Daemon, tmp_path: Path) -> None:
    text = """services:
  web:
    image: shoal-lab
    command: %s
    stop_grace_period: 0s
    deploy: {update_config: {monitor: 2s}}
"""
    (tmp_path / "stack.yml").write_text(text % "sleep 1000")
    first.shoal(
        "stack", "deploy", "-d", "--resolve-image", "never", "-c", str(tmp_path / "stack.yml"), "undone"
    )
    page.goto("/stacks/undone")
    expect(current_deployment(page).locator(".title")).to_have_text("Revision 1Successful")
    page.get_by_role("button", name="Edit stack").click()
    expect(page.get_by_role("button", name=re.compile("eploy undone"))).to_be_visible()
    page.get_by_label("Stack file", exact=True).fill(text % "/nonexistent")
    page.get_by_role("button", name="Preview").click()
    page.get_by_label("Roll back automatically if the deployment fails").check()
    page.get_by_role("button", name="Deploy undone").click()
    expect(current_deployment(page).locator(".title")).to_have_text("Revision 3Rolled back")
    expect(current_deployment(page)).to_contain_text("Revision 2 failed")
    page.get_by_role("tab", name="Revisions").click()
    expect(table_rows(page, "Revisions")).to_contain_text(["Automatic rollback", "Failed", "Successful"])
    spec = first.get("/services/undone_web")["Spec"]["TaskTemplate"]["ContainerSpec"]
    assert spec["Args"] == ["sleep", "1000"]


@pytest.mark.soak
def test_a_pasted_compose_file_gets_compose_rules_and_keeps_them(page: Page, first: Daemon) -> None:
    page.goto("/stacks?deploy=")
    name, editor, format_choice = (
        page.get_by_label(label, exact=True) for label in ("Stack name", "Stack file", "Format")
    )
    name.fill("pasted")
    editor.fill(DATABASE)
    expect(format_choice).to_have_value("project")
    page.locator("input[type=file]").set_input_files(
        {"name": "password.txt", "mimeType": "text/plain", "buffer": b"hunter2"}
    )
    expect(page.locator(".planned")).to_contain_text("pasted_db will be created")
    expect(page.get_by_label("Roll back automatically")).to_have_count(0)
    for choice in ("Stack file", "Compose project"):
        previewed = page.get_by_role("button", name="Deploy pasted").element_handle()
        format_choice.select_option(choice)
        previewed.wait_for_element_state("hidden")
    page.get_by_role("button", name="Deploy pasted").click()
    page.get_by_role("tab", name="Revisions").click()
    expect(table_rows(page, "Revisions")).to_contain_text([re.compile("Successful.*Console")])
    (task,) = first.tasks("pasted_db")
    volumes = [volume for volume in first.get("/shoal/volumes") if volume["Name"] == "pasted_data"]
    assert {volume["Home"]["NodeID"] for volume in volumes} == {task["NodeID"]}

    # The secret's file is not uploaded again.
    page.reload()
    page.get_by_role("button", name="Edit stack").click()
    expect(page.locator(".planned")).to_contain_text("No changes")
    expect(format_choice).to_have_value("project")
    expect(format_choice).to_be_disabled()

    # Typing the name of a deployed stack overrides the choice.
    page.goto("/stacks?deploy=")
    format_choice.select_option("Stack file")
    name.fill("pasted")
    editor.fill(DATABASE)
    page.get_by_role("button", name="Preview").click()
    expect(page.locator(".planned")).to_contain_text("No changes")
    expect(format_choice).to_have_value("project")
    expect(format_choice).to_be_disabled()
    first.shoal("down", "--project-name", "pasted", "--volumes")
