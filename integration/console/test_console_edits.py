"""What the user didn't edit reaches the containers unchanged, and a removal names what it deletes."""

import base64
import json
from pathlib import Path

import pytest
from playwright.sync_api import Page, expect

from integration.console.conftest import follow
from testkit.cluster_rig import Daemon
from testkit.waits import wait_until

PEM = "-----BEGIN KEY-----\r\nAAAA\r\n\r\nBBBB  \n-----END KEY-----\n"
AWKWARD = {"TLS_KEY": PEM, "PADDED": "  a\tb ", "QUOTED": 'it\'s "$HOME" \\n # ü🐟', "EMPTY": ""}
SCRIPT = "echo \"one\"\n  echo 'two'\nexec sleep 1000"
SERVICE = """services:
  web:
    image: shoal-lab
    command: sleep 1000
    network_mode: none
    stop_grace_period: 0s
    deploy: {update_config: {monitor: 1ms}}
"""
WITH_PASSWORDS = f"""{SERVICE}    environment:
      DATABASE_URL: postgres://app:${{DB_PASSWORD}}@db/app
      HEADER: Basic ${{API_TOKEN}}
      GREETING: ${{GREETING:-hello}}
      TLS_KEY: ${{TLS_KEY}}
"""


def ask(first: Daemon, service: str, script: str) -> str:
    """Return the exact output of a script in the service's first task."""
    return base64.b64decode(first.shoal("exec", f"{service}.1", "sh", "-c", f"({script}) | base64")).decode()


def wait_for_variable(first: Daemon, service: str, name: str, value: str) -> None:
    wait_until(lambda: ask(first, service, f'printf %s "${name}"') == value, what=f"{name} is {value!r}")


def deploy(page: Page, stack: str) -> None:
    page.get_by_role("button", name="Preview").click()
    page.get_by_role("button", name=f"Deploy {stack}", exact=True).click()
    page.wait_for_url(f"**/stacks/{stack}")


def up(first: Daemon, directory: Path, name: str, text: str) -> None:
    (directory / "compose.yaml").write_text(text)
    first.shoal("project", "-p", name, "-f", str(directory / "compose.yaml"), "up", "-d")


def test_stack_editor_keeps_hidden_values_and_unsaved_text(page: Page, first: Daemon) -> None:
    typed = {"DB_PASSWORD": "p@ss:w0rd{{", "API_TOKEN": "tok-123456", "TLS_KEY": "line one\nline two\n"}
    page.goto("/stacks?deploy=")
    page.get_by_label("Stack name").fill("vault")
    editor = page.get_by_role("textbox", name="Stack file")
    editor.fill(WITH_PASSWORDS)
    for name, value in typed.items():
        page.get_by_label(name).fill(value)
    deploy(page, "vault")
    wait_for_variable(first, "vault_web", "GREETING", "hello")

    page.goto("/stacks?deploy=vault")
    expect(page.get_by_label("DB_PASSWORD")).to_have_attribute("placeholder", "unchanged")
    redeploy = page.get_by_role("button", name="Redeploy vault")
    expect(redeploy).to_be_visible()
    edited = WITH_PASSWORDS.replace("hello", "bonjour").replace("Basic", "Key")
    type_and_click = """(button, text) => {
      const area = document.querySelector(".editor textarea");
      area.value = text;
      area.dispatchEvent(new InputEvent("input"));
      button.click();
    }"""
    redeploy.evaluate(type_and_click, edited)
    preview = page.locator(".planned")
    expect(preview).to_contain_text("nothing was deployed")
    expect(preview).to_contain_text("hello → bonjour")
    expect(preview).to_contain_text("Basic (hidden) → Key (hidden)")

    follow(page, "/stacks?deploy=")
    expect(page.get_by_label("Stack name")).to_have_value("")
    follow(page, "/stacks?deploy=other")
    follow(page, "/stacks?deploy=vault")
    expect(editor).to_have_value(edited)
    deploy(page, "vault")
    wait_for_variable(first, "vault_web", "GREETING", "bonjour")
    kept = ask(first, "vault_web", 'printf "%s|" "$DATABASE_URL" "$HEADER" "$TLS_KEY"')
    assert kept == "postgres://app:{DB_PASSWORD}@db/app|Key {API_TOKEN}|{TLS_KEY}|".format(**typed)


@pytest.mark.soak
def test_awkward_values_pass_through_each_editor(page: Page, first: Daemon, tmp_path: Path) -> None:
    environment = json.dumps(AWKWARD | {"STEP": "1"}, ensure_ascii=False).replace("$", "$$")
    text = (
        SERVICE.replace("sleep 1000", json.dumps(["sh", "-c", SCRIPT])) + f"    environment: {environment}\n"
    )
    (tmp_path / "stack.yml").write_bytes(text.replace("\n", "\r\n").encode())
    first.shoal("stack", "deploy", "-d", "--resolve-image", "never", "-c", str(tmp_path / "stack.yml"), "odd")
    stored = first.get("/shoal/stacks/odd/file")["Text"]

    def check(expected: dict[str, str]) -> None:
        for name, value in expected.items():
            wait_for_variable(first, "odd_web", name, value)

    page.goto("/stacks?deploy=odd")
    editor = page.get_by_role("textbox", name="Stack file")
    expect(page.get_by_role("button", name="eploy odd")).to_be_visible()
    editor.fill(editor.input_value().replace('"STEP": "1"', '"STEP": "2"'))
    deploy(page, "odd")
    check({"STEP": "2", **AWKWARD})
    assert first.get("/shoal/stacks/odd/file")["Text"] == stored.replace('"STEP": "1"', '"STEP": "2"')

    page.goto("/services/odd_web?tab=configuration")
    for label in (*(f"environment variable {name}" for name in AWKWARD), "command"):
        page.get_by_role("button", name=f"Edit {label}", exact=True).click()
        page.keyboard.press("Control+End")
        page.keyboard.type("x")
    follow(page, "/services")
    follow(page, "/services/odd_web?tab=configuration")
    page.get_by_label("Value of command").press("Control+End")
    page.keyboard.press("Backspace")
    page.keyboard.type(" extra")
    page.get_by_role("button", name="Update odd_web").click()
    check({name: f"{value}x" for name, value in AWKWARD.items()})
    spec = first.get("/services/odd_web")["Spec"]
    assert spec["TaskTemplate"]["ContainerSpec"]["Args"] == ["sh", "-c", SCRIPT, "extra"]


@pytest.mark.soak
def test_value_that_cannot_be_recovered_stops_the_deployment(
    page: Page, first: Daemon, tmp_path: Path
) -> None:
    (tmp_path / ".env").write_text("A_KEY=one:two\nB_KEY=three\n")
    text = f"{SERVICE}    environment:\n      PAIR: ${{A_KEY}}:${{B_KEY}}\n"
    up(first, tmp_path, "pair", text)
    page.goto("/stacks?deploy=pair")
    expect(page.locator(".planned")).to_contain_text("set A_KEY, B_KEY in the last deploy")
    expect(page.locator(".planned")).not_to_contain_text("three")
    page.get_by_role("button", name="Deploy pair").click()
    expect(page.locator(".planned")).to_contain_text("Select “Deploy anyway”")
    wait_for_variable(first, "pair_web", "PAIR", "one:two:three")


def test_first_stored_variable_is_applied_and_unset(
    page: Page, first: Daemon, tmp_path: Path, said: list[str]
) -> None:
    up(first, tmp_path, "greet", f"{SERVICE}    environment:\n      GREETING: ${{GREETING:-hello}}\n")
    page.goto("/stacks/greet?tab=variables")
    page.get_by_role("button", name="Paste .env").click()
    page.get_by_label("Variables, one").fill("GREETING=hi\nTYPO=1")
    page.get_by_role("button", name="Store variables").click()
    states = page.get_by_role("table", name="Stored variables").locator("td.status")
    expect(states).to_have_text(["Waiting", "Unused"])
    page.get_by_role("button", name="Apply").click()
    page.get_by_role("button", name="Update 1 service").click()
    wait_for_variable(first, "greet_web", "GREETING", "hi")

    first.shoal("project", "-p", "greet", "env", "unset", "GREETING", "TYPO")
    page.get_by_role("button", name="Apply").click()
    page.get_by_role("link", name="Preview the deployment").click()
    page.get_by_role("button", name="Deploy greet").click()
    wait_for_variable(first, "greet_web", "GREETING", "hello")
    assert not first.get("/shoal/stacks/greet/variables")["Waiting"]
    assert all("/variables/apply" in line for line in said)  # the preview that needs a deployment
    said.clear()


@pytest.mark.soak
def test_removal_is_undone_as_a_project_and_names_all_data(
    page: Page, first: Daemon, tmp_path: Path, said: list[str]
) -> None:
    text = f"{SERVICE}    environment: [API_KEY]\n    volumes: ['old:/data']\nvolumes: {{old: , new: }}\n"
    first.shoal("project", "-p", "gone", "env", "set", "API_KEY=first")
    up(first, tmp_path, "gone", text)
    (tmp_path / "compose.yaml").write_text(text.replace("old:/", "new:/"))
    first.shoal("project", "-p", "gone", "-f", str(tmp_path / "compose.yaml"), "up", "-d", "--yes")

    def open_removal() -> None:
        page.goto("/stacks/gone")
        page.get_by_role("button", name="Remove", exact=True).click()
        page.get_by_label("Type the stack name to confirm").fill("gone")

    open_removal()
    page.get_by_role("button", name="Remove gone").click()
    page.get_by_role("button", name="Undo").click()
    expect(page.locator("#gone")).to_have_text("gone was restored.")
    first.shoal("stack", "status", "--wait", "gone")
    first.shoal("project", "-p", "gone", "env", "set", "API_KEY=second")
    first.shoal("project", "env", "apply", "-p", "gone", "--detach")
    wait_for_variable(first, "gone_web", "API_KEY", "second")

    open_removal()
    page.get_by_label("Also remove its data").check()
    for item in ("volume gone_old on", "volume gone_new on", "stored variable API_KEY"):
        expect(page.locator(".removal-list")).to_contain_text(item)
    page.get_by_role("button", name="Remove gone and its data").click()
    page.wait_for_url("**/stacks")
    assert "gone_" not in first.shoal("volume", "ls", "--all-nodes")
    assert not first.get("/shoal/stacks/gone/variables")["Keys"]
    page.close()
    assert all("404" in line for line in said)  # the page asks for the stack while it is removed
    said.clear()
