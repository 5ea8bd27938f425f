"""A stack file in the page: the line that is wrong is marked, and a good one becomes what `shoal stack
deploy` makes of it.
"""

import re
import time
from pathlib import Path
from unittest.mock import ANY

import pytest
from playwright.sync_api import Browser, Page, Route, expect

from integration.console.conftest import sign_in
from testkit.cluster_rig import Cluster, Daemon
from testkit.commands import run
from testkit.console.fake_api_data import shop
from testkit.console.scripted_console import scripted_console
from testkit.git_server import Repository, serve_repository
from testkit.waits import wait_until

FILE = """services:
  web:
    image: shoal-lab
    command: [sleep, "10000"]
    deploy:
      replicas: %s
    configs: [motd]
configs:
  motd:
    file: ./motd
    labels: {"<img src>": "\u202egnp.exe"}
"""
IMAGE = """FROM shoal-lab
RUN mkdir /www && echo Hats > /www/index.html
CMD ["httpd", "-f", "-p", "8000", "-h", "/www"]
"""
PROJECT = """services:
  web:
    build: .
    ports: ["${PORT-8090}:8000"]
    environment: {TOKEN: "${TOKEN:?it is that of the bank}"}
    volumes: ["orders:/orders"]
volumes: {orders: {}}
"""


def test_a_file_is_mended_planned_and_deployed(page: Page, first: Daemon, tmp_path: Path) -> None:
    (tmp_path / "motd").write_text("<img src>")
    page.goto("/stacks")
    page.get_by_role("link", name="Deploy stack").click()
    page.get_by_label("Stack name").fill("paged")
    editor, refusal = page.get_by_label("Stack file"), page.get_by_role("alert").filter(has_text="Line")
    editor.fill(FILE % "many")
    expect(refusal).to_contain_text("Line 6: services.web.deploy.replicas")
    expect(page.locator(".numbers .failed")).to_have_text("6")
    editor.fill(FILE % 2)
    expect(refusal).to_contain_text("upload motd")
    page.locator("input[type=file]").set_input_files(tmp_path / "motd")
    expect(page.locator(".planned")).to_contain_text("paged_web will be created")
    assert "paged" not in first.shoal("stack", "ls")
    page.get_by_role("button", name="Deploy paged").click()
    expect(page.locator("#page").get_by_role("heading", level=1)).to_have_text("paged")
    expect(page.locator(".stands")).to_have_text("1 service is running.")
    assert len(first.tasks("paged_web")) == 2
    first.shoal("service", "scale", "-d", "--write-file=false", "paged_web=3")
    page.reload()  # the file that was dropped is forgotten
    page.get_by_role("button", name="Edit stack").click()
    expect(editor).to_have_value(FILE % 2)
    expect(page.locator(".words")).to_have_text("live value: 3")
    expect(page.locator(".planned")).to_contain_text(re.compile(r"Config paged_motd is unchanged: .* motd\b"))
    page.get_by_role("button", name="Keep 3").click()
    expect(editor).to_have_value(FILE % 3)
    expect(page.locator(".planned")).to_contain_text("No changes")
    editor.fill((FILE % 1).replace("web:", "<b>:"))
    expect(refusal).to_contain_text("<b>")
    editor.fill(FILE % 1)
    page.get_by_role("button", name="Preview").click()
    expect(page.locator(".planned")).to_contain_text("paged_web will be updated (stops 2 of 3 tasks)")
    page.get_by_label("Keep current replica counts: 3 for paged_web").check()
    expect(page.locator(".planned")).to_contain_text("No changes")
    page.goto("/stacks?deploy=other")
    expect(editor).to_have_value("")  # what was typed was for another stack
    page.get_by_role("link", name="Stacks").click()
    page.get_by_role("link", name="paged").click()
    page.get_by_role("button", name="Remove", exact=True).click()
    expect(page.locator(".asked:visible")).to_contain_text(
        "This removes 1 service, 3 tasks and 1 network. Retained for a new stack with the same "
        "name: config paged_motd"
    )
    page.get_by_label("Type the stack name to confirm").fill("paged")
    page.get_by_role("button", name="Remove paged").click()
    expect(page.get_by_text("No stacks yet")).to_be_visible()
    assert "paged_motd" in first.shoal("config", "ls")
    page.goto("/stacks/paged")
    page.get_by_role("button", name="Remove", exact=True).click()
    page.get_by_label("Also remove its data").check()
    expect(page.locator(".asked:visible")).to_contain_text("Also removed permanently: config paged_motd")
    page.get_by_label("Type the stack name to confirm").fill("paged")
    page.get_by_role("button", name="Remove paged").click()
    expect(page.get_by_text("No stacks yet")).to_be_visible()
    assert "paged" not in first.shoal("config", "ls")
    expect(page.locator("img")).to_have_count(0)


@pytest.mark.soak
def test_an_application_from_a_private_repository_runs_after_a_form(
    page: Page, swarm: Cluster, first: Daemon, tmp_path: Path
) -> None:
    repository, git = Repository(tmp_path), swarm.client("git")
    repository.push("Build it", Dockerfile=IMAGE, compose__yaml=PROJECT)
    with serve_repository(repository, "ann:swordfish", host=git):
        page.goto("/run?from=repository")
        page.get_by_label("Repository URL").fill(f"{repository.url}#next")
        page.get_by_label("Stack name").fill("hats")
        look = page.get_by_role("button", name="Preview")
        look.click()
        expect(page.locator("#page").get_by_role("alert")).to_contain_text(
            "The repository is private or does not exist."
        )
        page.get_by_label("Token or deploy key").fill("ann:swordfish")
        look.click()
        expect(page.locator("#page").get_by_role("alert")).to_contain_text(
            re.compile(r"Branch or tag\W+next")
        )
        page.get_by_label("Branch").fill("main")
        look.click()
        expect(page.locator("#page").get_by_role("alert")).to_contain_text("TOKEN is missing a value")
        page.get_by_label("TOKEN", exact=True).fill("abc")
        expect(page.locator(".planned")).to_contain_text("hats_web will be created")
        assert "hats" not in first.shoal("stack", "ls")
        page.get_by_role("button", name="Deploy hats").click()
        address = page.get_by_role("link", name="Open http://").get_attribute("href") or ""
        wget = git.command("busybox", "wget", "-qO-", address)
        wait_until(lambda: "Hats" in run(wget), what="its program serves, too")
        page.get_by_role("link", name="hats", exact=True).click()
        expect(page.locator(".stack")).to_contain_text("Build it.")
        page.get_by_role("button", name="Disconnect repository").click()
        page.locator(".asked:visible").get_by_role("button", name="Disconnect").click()
        expect(page.get_by_text("hats was disconnected from its repository.")).to_be_visible()
        expect(page.get_by_role("button", name="Sync now")).to_have_count(0)
    assert first.get("/shoal/stacks") == [{"Name": "hats", "Services": 1, "Deployment": ANY}]
    assert "hats" not in first.shoal("secret", "ls"), "nobody needs the password any more"
    swarm.lab.remove("git")

    first.shoal("volume", "create", "--label", "com.docker.stack.namespace=hats", "earlier_orders")
    page.get_by_role("button", name="Remove", exact=True).click()
    asked = page.locator(".asked:visible")
    expect(asked).to_contain_text("Retained for a new stack with the same name: volume")
    page.get_by_label("Also remove its data").check()
    expect(asked).to_contain_text("Also removed permanently: volume")
    expect(asked).to_contain_text("volume hats_orders on")
    expect(asked).to_contain_text("volume earlier_orders on m1")
    page.get_by_label("Type the stack name to confirm").fill("hats")
    page.get_by_role("button", name="Remove hats and its data").click()
    expect(page.get_by_text("No stacks yet")).to_be_visible()
    remaining = first.shoal("volume", "ls", "--all-nodes")
    assert "hats" not in remaining
    assert "earlier_orders" not in remaining


@pytest.mark.soak
def test_what_could_not_be_removed_is_said_though_the_stack_is_gone(browser: Browser) -> None:
    with scripted_console(shop(now=time.time(), well=True)) as served:
        page, held = browser.new_page(), list[Route]()
        page.route("**/api/stacks/remove", held.append)
        sign_in(page, served.address)
        page.goto(f"{served.origin}/stacks/shop")
        page.get_by_role("button", name="Remove", exact=True).click()
        page.get_by_label("Type the stack name to confirm").fill("shop")
        page.get_by_role("button", name="Remove shop").click()
        expect(page.get_by_text("Working…")).to_be_visible()
        services = [
            row
            for row in served.daemon.swarm.objects["services"].values()
            if row["Spec"]["Name"].startswith("shop_")
        ]
        served.script(lambda daemon: [daemon.remove("services", row) for row in services])
        expect(page.locator(".stands")).to_have_text("Stack removed. All stacks, or volumes that it has left")
        held[0].fulfill(json={"removed": False, "warnings": ["Failed to remove network shop_default"]})
        expect(page.locator(".deeds > .failed")).to_have_text("Failed to remove network shop_default")
        page.close()


@pytest.mark.soak
def test_a_plan_that_is_asked_for_right_after_typing_stays(browser: Browser) -> None:
    with scripted_console(shop(now=time.time(), well=True)) as served:
        page, asked = browser.new_page(), list[str]()
        page.route(
            "**/api/stacks/*",
            lambda route: (asked.append(route.request.url.rpartition("/")[2]), route.fulfill(json={})),
        )
        page.clock.install()
        sign_in(page, served.address)
        page.goto(f"{served.origin}/stacks?deploy=")
        page.get_by_label("Stack name").fill("new")
        page.get_by_label("Stack file").fill("services: {}")
        see = page.get_by_role("button", name="Preview")
        see.wait_for()
        page.clock.pause_at(time.time() + 3600)
        page.get_by_label("Stack file").fill("services: {a: {image: a}}")
        see.click()
        expect(page.get_by_role("button", name="Redeploy new")).to_be_visible()
        page.clock.run_for(1000)
        page.evaluate("fetch('/api/stacks/last')")  # requests come in their order
        assert asked[-2:] == ["plan", "last"]
        page.close()


@pytest.mark.soak
def test_a_file_that_the_connection_loses_is_asked_for_again(browser: Browser) -> None:
    with scripted_console(shop(now=time.time(), well=True)) as served:
        page, lost = browser.new_page(), list[Route]()
        page.route(
            "**/joined/js/pages/service.js*",
            lambda route: (lost.append(route), route.abort() if len(lost) < 5 else route.continue_()),
        )
        page.goto(served.address)
        page.get_by_role("link", name="Services").click()
        page.get_by_role("link", name="mail").click()
        expect(page.get_by_role("heading", level=1)).to_have_text("Failed to load page")
        assert len(lost) == 3
        page.get_by_role("button", name="Reload").click()  # the fifth request gets an answer
        expect(page.get_by_role("heading", level=1)).to_have_text("mail")
        page.close()


@pytest.mark.soak
def test_previews_warn_about_shared_volumes(page: Page, first: Daemon) -> None:
    text = """services:
  db: {image: shoal-lab, command: sleep 1000, stop_grace_period: 0s, volumes: ["data:/data"], deploy: {replicas: %d}}
volumes: {data: {}}
"""
    warning, filled = re.compile(r"2 tasks .*volume rows_data"), re.compile("main")
    page.goto("/stacks?deploy=")
    page.get_by_label("Stack name").fill("rows")
    page.get_by_label("Format").select_option("Stack file")
    page.get_by_label("Stack file").fill(text % 2)
    page.get_by_role("button", name="Preview").click()
    expect(page.get_by_text(warning)).to_be_visible()
    expect(page.get_by_role("button", name="Deploy rows")).not_to_have_class(filled)
    page.get_by_label("Stack file").fill(text % 1)
    page.get_by_role("button", name="Preview").click()
    expect(page.get_by_text(warning)).to_have_count(0)
    expect(page.get_by_role("button", name="Deploy rows")).to_have_class(filled)
    page.get_by_role("button", name="Deploy rows").click()
    first.wait_running("rows_db", 1)

    page.goto("/services/rows_db")
    page.get_by_role("button", name="Scale", exact=True).click()
    page.get_by_label("Replicas", exact=True).fill("2")
    expect(page.get_by_text(warning)).to_be_visible()
    expect(page.get_by_role("button", name="Scale to 2 replicas")).not_to_have_class(filled)
    page.goto("about:blank")  # a pending preview would get a 404
    first.shoal("stack", "rm", "rows")


def test_stored_variable_is_edited_and_deployed(page: Page, first: Daemon, tmp_path: Path) -> None:
    (tmp_path / ".env").write_text("PAYMENT_KEY=first-key")
    (tmp_path / "compose.yaml").write_text("""
services:
  api: {image: shoal-lab, command: sleep 1000, secrets: [key], network_mode: none, stop_grace_period: 0s}
secrets: {key: {environment: PAYMENT_KEY}}
""")
    project = ("project", "-p", "till", "-f", str(tmp_path / "compose.yaml"))
    first.shoal(*project, "create")
    page.goto("/stacks?deploy=till")
    expect(page.locator(".planned")).to_contain_text("till_key is unchanged")
    expect(page.get_by_label("PAYMENT_KEY")).to_be_visible()

    first.shoal(*project, "env", "import", str(tmp_path / ".env"))
    page.reload()
    stored = page.get_by_role("region", name="Stored variables")
    stored.get_by_role("button", name="Change, PAYMENT_KEY").click()
    stored.get_by_label("Value").fill("second-key")
    stored.get_by_role("button", name="Store PAYMENT_KEY").click()
    expect(page.locator(".planned")).to_contain_text("till_key will be")
    page.get_by_role("button", name="Deploy till").click()
    wait_until(lambda: first.tasks("till_api"), what="the task runs")
    assert first.shoal(*project, "exec", "-T", "api", "cat", "/run/secrets/key") == "second-key"
    audit = first.shoal("audit", "--filter", "stack=till")
    assert "project env set till PAYMENT_KEY" in audit
    assert "read the variables of till" in audit
    assert "-key" not in audit

    first.shoal(*project, "down")
    assert "second-key" in first.shoal(*project, "env", "ls", "--show-values")
    assert "PAYMENT_KEY" in first.shoal(*project, "down", "--volumes", "--yes")
    assert not first.shoal(*project, "env", "ls", "-q")
