"""Networks, secrets and configs in the page: who uses them is said, and is in the way of removing them. What
a service is made of, and stack files that are dropped.

Over a made-up swarm.
"""

import json
import re
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import Browser, Page, expect

from integration.console.conftest import UndoList, follow
from integration.console.tables import table_entries, table_rows
from testkit.certificates import self_signed
from testkit.console_rig import FakeSwarmConsole, fake_swarm_console
from testkit.forked_cli import shoal
from testkit.git_server import Repository, serve_repository
from testkit.waits import wait_until

DROP = """([place, files]) => {
    const dropped = new DataTransfer();
    for (const [name, text] of Object.entries(files)) dropped.items.add(new File([text], name));
    place.dispatchEvent(new DragEvent("drop", { dataTransfer: dropped, bubbles: true, cancelable: true }));
}"""
FILE = """services:
  front:
    image: front
  other:
    image: other
    ports: ["%s:80"]
    configs: [a]
configs: {a: {file: ./a.yml}}
"""
HOSTILE = "\u202egnp.exe"


@pytest.fixture(scope="module")
def made_up() -> Iterator[FakeSwarmConsole]:
    with fake_swarm_console("m1", "w1") as running:
        running.shoal("secret", "create", "password", "-", stdin=b"hunter2")
        running.shoal("config", "create", "--label", f"a={HOSTILE}", "routes", "-", stdin=b"hunter2")
        running.shoal("network", "create", "-d", "overlay", "--subnet", "10.44.0.0/28", "back")
        used = ("--secret", "password", "--config", "routes", "--network", "back", "--publish", "8080:80")
        variables = ("--env", "LOG=debug", "--env", "PASSWORD=swordfish")
        running.shoal(
            "service", "create", "-d", "--no-resolve-image", "--name", "web", *used, *variables, "nginx"
        )
        yield running


@pytest.fixture(scope="module")
def opened(browser: Browser, made_up: FakeSwarmConsole) -> Iterator[Page]:
    tab, said, answers = browser.new_context().new_page(), list[str](), list[str]()
    tab.on("console", lambda line: said.append(f"{line.text} {line.location['url']}"))
    tab.on("pageerror", lambda error: said.append(str(error)))
    tab.on(
        "response",
        lambda answer: (
            answers.append(answer.text()) if answer.url.endswith(("/secrets", "/configs")) else None
        ),
    )
    tab.goto(made_up.address)
    yield tab
    tab.close()
    assert [line for line in said if "status of 400" not in line] == []  # a name that is refused
    assert answers
    assert not any("aHVudGVyMg" in answer for answer in answers)  # base64 of hunter2


@pytest.fixture(scope="module")
def undo_list(opened: Page, made_up: FakeSwarmConsole) -> UndoList:
    return UndoList(opened.context, made_up.address.partition("/?")[0])


@pytest.fixture
def page(opened: Page, undo_list: UndoList) -> Page:
    """The module's tab, without the undo offers of earlier tests."""
    undo_list.clear()
    return opened


def to(page: Page, name: str) -> None:
    link = page.get_by_role("navigation").get_by_role("link", name=name, exact=True)
    link.click()
    expect(link).to_have_attribute("aria-current", "page")


@pytest.mark.parametrize(
    ("kind", "name"), [("Secret", "password"), pytest.param("Config", "routes", marks=pytest.mark.soak)]
)
def test_a_kept_file_is_made_and_removed_when_nobody_uses_it(
    page: Page, made_up: FakeSwarmConsole, kind: str, name: str
) -> None:
    to(page, f"{kind}s")
    entries = table_entries(page, f"{kind}s")
    count = len(made_up.shoal(kind.lower(), "ls", "-q").split())
    expect(entries).to_have_count(count)
    used = entries.filter(has=page.get_by_role("link", name="web", exact=True))
    used.get_by_role("button", name="Remove").click()
    expect(used).to_contain_text(f"In use by web. Remove the {kind.lower()} from this service first.")
    page.get_by_role("button", name=f"Create {kind.lower()}").first.click()
    page.get_by_label("Name", exact=True).fill("fresh")
    page.get_by_label("Content", exact=True).fill("ä")
    expect(page.get_by_text("The content (2 B) will be stored unmodified.")).to_be_visible()
    page.get_by_role("button", name="Create fresh").click()
    fresh = entries.filter(has_text="fresh")
    expect(fresh).to_contain_text("Unused")
    assert (
        json.loads(made_up.shoal(kind.lower(), "inspect", "fresh"))[0]["Spec"].get("Data", "w6Q=") == "w6Q="
    )
    fresh.get_by_role("button", name="Remove").click()
    page.get_by_role("button", name="Remove fresh").click()
    expect(entries).to_have_count(count)


@pytest.mark.parametrize(("kind", "name"), [("Secret", "password"), ("Config", "routes")])
@pytest.mark.soak
def test_new_content_says_who_restarts_and_can_be_taken_back(
    page: Page, made_up: FakeSwarmConsole, kind: str, name: str
) -> None:
    def version() -> int:
        return int(
            json.loads(made_up.shoal(kind.lower(), "versions", name, "--format", "json").splitlines()[0])[
                "Version"
            ]
        )

    to(page, f"{kind}s")
    entry = table_entries(page, f"{kind}s").filter(has=page.get_by_role("link", name="web", exact=True))
    entry.get_by_role("button", name="Update, ").click()
    content = page.get_by_label("Content", exact=True)
    expect(content).to_have_css("-webkit-text-security", "disc" if kind == "Secret" else "none")
    content.fill("swordfish")
    expect(entry).to_contain_text("(9 B) will be stored unmodified.web: 1 task will be replaced")
    page.get_by_role("button", name=f"Update {name}").click()
    expect(entry).to_contain_text("Updated to version 2.")
    assert version() == 2
    entry.get_by_role("button", name="Update, ").click()
    page.get_by_label("Or roll back to version").select_option("1")
    page.get_by_role("button", name="Roll back to version 1").click()
    expect(entry).to_contain_text("Updated to version 3.")
    assert version() == 3


def test_lines_of_a_service_are_changed_in_one_update(page: Page, made_up: FakeSwarmConsole) -> None:
    before = json.loads(made_up.shoal("service", "inspect", "web"))[0]
    to(page, "Services")
    page.get_by_role("link", name="web", exact=True).click()
    page.get_by_role("tab", name="Configuration").click()
    variables = table_rows(page, "Environment variables")
    made_of, sentence = page.locator(".made-of"), page.locator(".made-of > .asked")
    expect(variables).to_contain_text(["LOGdebug", "PASSWORD••••••••"])
    assert "swordfish" not in page.content()
    made_of.get_by_role("button", name="Show environment variable PASSWORD").click()
    expect(made_of).to_contain_text("swordfish")
    made_of.get_by_title("Edit replicas").click()
    made_of.get_by_label("Value of replicas").fill("")
    expect(sentence).to_contain_text("expected a whole number")
    page.keyboard.press("Escape")
    made_of.get_by_title("Edit environment variable LOG").press("Enter")
    page.keyboard.type("info")
    made_of.get_by_label("Setting to add").select_option("limit-memory")
    made_of.get_by_role("button", name="Add", exact=True).click()
    page.keyboard.type("much")
    expect(sentence).to_contain_text("memory limit: invalid size: 'much'")
    expect(sentence.get_by_role("button", name="Update web")).to_have_count(0)
    made_of.get_by_label("Value of memory limit").fill("64m")
    differences = "variable LOG: debug → infomemory limit: 64 MiB"
    expect(sentence).to_contain_text(f"{differences}1 task will be replaced, stopping the old task first.")
    made_of.get_by_role("button", name="Add variable").click()
    page.keyboard.type("SIZE=12")
    expect(sentence).to_contain_text("variable SIZE: 12")
    sentence.get_by_role("button", name="Update web").click()
    expect(sentence).to_be_hidden()
    expect(variables).to_contain_text(["LOGinfo", "PASSWORD", "SIZE12"])
    after = json.loads(made_up.shoal("service", "inspect", "web"))[0]
    assert after["Spec"]["TaskTemplate"]["ContainerSpec"]["Env"] == [
        "LOG=info",
        "PASSWORD=swordfish",
        "SIZE=12",
    ]
    assert after["Spec"]["TaskTemplate"]["Resources"]["Limits"] == {"MemoryBytes": 64 << 20}
    assert after["PreviousSpec"] == before["Spec"]


def test_a_network_says_who_is_on_it_and_how_full_it_is(page: Page, made_up: FakeSwarmConsole) -> None:
    to(page, "Networks")
    back = table_entries(page, "Networks").filter(has_text="back")
    expect(back).to_contain_text("2 of 13 addresses in use")
    expect(back.get_by_role("link")).to_have_text("web")
    page.get_by_role("button", name="Create network").first.click()
    page.get_by_label("Name", exact=True).fill(HOSTILE)
    page.get_by_label("Encrypt traffic between nodes").check()
    page.get_by_role("button", name="Create \\u202egnp.exe").click()
    expect(page.locator(".deeds .failed")).to_contain_text("name")


def test_the_managers_say_how_many_of_them_may_fail(page: Page) -> None:
    to(page, "Managers")
    expect(page.locator(".stands")).to_contain_text("The cluster has a single manager")
    expect(table_rows(page, "Managers")).to_contain_text("m1Leader")


def test_a_dropped_file_is_planned_at_once_and_a_refusal_of_the_managers_has_its_line(page: Page) -> None:
    to(page, "Stacks")
    page.get_by_role("link", name="Deploy stack").click()
    page.get_by_label("Stack name").fill("shop")
    page.get_by_label("Format").select_option("stack")
    field = page.locator(".deploying section").first.element_handle()
    page.evaluate(DROP, [field, {"compose.yml": FILE % 8080, "a.yml": HOSTILE}])
    expect(page.locator("#page").get_by_role("alert")).to_contain_text(
        "Line 4: failed to create service shop_other: port '8080' is already in use"
    )
    expect(page.get_by_role("button", name="Deploy shop")).to_have_count(0)
    page.get_by_label("Stack file").fill(FILE % 8081)
    page.get_by_role("button", name="Preview").click()
    expect(page.get_by_role("button", name="Deploy shop")).to_be_visible()
    expect(page.locator(".planned")).to_contain_text("4 to create.")


def test_a_missing_secret_is_made_at_its_line(page: Page, made_up: FakeSwarmConsole) -> None:
    to(page, "Stacks")
    page.get_by_role("link", name="Deploy stack").click()
    page.get_by_label("Stack name").fill("shop")
    page.get_by_label("Stack file").fill(
        "services:\n  front: {image: front, secrets: [key]}\nsecrets:\n  key: {external: true}\n"
    )
    page.get_by_role("button", name="Preview").click()
    expect(page.locator("#page").get_by_role("alert")).to_contain_text("Line 4: Secret key")
    page.get_by_role("button", name="Create key").click()
    page.get_by_label("Content", exact=True).fill("k")
    page.locator(".asked:visible").get_by_role("button", name="Create key").click()
    expect(page.get_by_role("button", name="Deploy shop")).to_be_visible()
    assert "key" in made_up.shoal("secret", "ls")


def test_volumes_of_all_nodes_say_where_their_data_is(page: Page, made_up: FakeSwarmConsole) -> None:
    sticky = "type=volume,source=data,target=/data,volume-label=io.shoal.sticky=true"
    made_up.shoal(
        "service", "create", "-d", "--no-resolve-image", "--name", "db", "--mount", sticky, "postgres"
    )
    to(page, "Services")
    expect(
        page.get_by_role("row").filter(has=page.get_by_role("link", name="db", exact=True))
    ).to_contain_text("1/1")
    to(page, "Volumes")
    volume = table_entries(page, "Volumes").filter(has=page.get_by_role("link", name="db", exact=True))
    expect(volume).to_contain_text("1.2 GB")
    expect(volume).to_contain_text("Primary node: tasks are pinned here.No backups.")
    volume.get_by_role("link", name="db").click()
    expect(page.locator(".stands")).to_have_text("Running 1/1")


def test_a_host_name_says_what_its_certificate_waits_for(page: Page, made_up: FakeSwarmConsole) -> None:
    made_up.shoal(
        "service", "create", "-d", "--no-resolve-image", "--name", "site", "--web", "site.example=80", "nginx"
    )
    to(page, "Services")
    page.get_by_role("link", name="site", exact=True).click()
    expect(page.locator(".path")).to_contain_text(re.compile(r"Certificate for site\.example: .*\baccount\b"))


@pytest.mark.soak
def test_changes_by_hand_and_of_another_person_are_joined_with_the_typed_ones(
    page: Page, made_up: FakeSwarmConsole
) -> None:
    file = "services:\n  web:\n    image: nginx\n  api:\n    image: api:1\n"
    with tempfile.NamedTemporaryFile("w", suffix=".yml") as stack:
        stack.write(file)
        stack.flush()
        made_up.shoal("stack", "deploy", "-d", "--resolve-image", "never", "-c", stack.name, "notes")
        made_up.shoal(
            *("service", "update", "-d", "--write-file=false"),
            *("--web", "notes.example.org=80", "--env-add", "LOG=1", "notes_web"),
        )
        follow(page, "/stacks?deploy=notes")
        expect(page.locator(".planned")).to_contain_text("notes.example.org removed")
        expect(page.get_by_role("button", name="Deploy notes")).not_to_have_class("main")
        page.get_by_role("button", name="Keep all 2").click()
        expect(page.locator(".planned")).to_contain_text("No changes")
        typed = page.get_by_label("Stack file")
        typed.fill(typed.input_value().replace("api:1", "api:2"))
        stack.write("    environment: {PHONE: 1}\n")
        stack.flush()
        made_up.shoal("stack", "deploy", "-d", "--resolve-image", "never", "-c", stack.name, "notes")
    page.get_by_role("button", name="Preview").click()
    expect(page.locator(".since")).to_contain_text("deployed a newer file")
    page.get_by_role("button", name="Deploy notes").click()
    expect(page.locator(".planned")).to_contain_text("Merge or discard those changes first")
    page.get_by_role("button", name="Merge changes").click()
    expect(page.get_by_role("button", name="Deploy notes")).to_have_class("main")
    expect(typed).to_have_value(re.compile(r"notes\.example\.org=80.*api:2.*PHONE: 1", re.DOTALL))
    page.get_by_role("button", name="Deploy notes").click()
    expect(page.locator("#page").get_by_role("heading", level=1)).to_have_text("notes")
    environment = made_up.shoal("service", "inspect", "notes_api", "notes_web")
    assert "PHONE=1" in environment
    assert "api:2" in environment
    assert "notes.example.org" in environment
    made_up.shoal("stack", "rm", "notes")


@pytest.mark.soak
def test_what_was_removed_is_offered_after_a_reload_and_on_other_pages(
    page: Page, made_up: FakeSwarmConsole
) -> None:
    made_up.shoal("network", "create", "-d", "overlay", "front")
    other = page.context.new_page()
    other.goto(f"{made_up.address.partition('/?')[0]}/nodes")
    to(page, "Networks")
    entry = table_entries(page, "Networks").filter(has_text="front")
    entry.get_by_role("button", name="Remove").click()
    expect(entry).to_contain_text("You have 30 seconds to undo.")
    page.get_by_role("button", name="Remove front").click()
    expect(page.locator("#gone")).to_contain_text("front was removed.")
    page.reload()
    expect(page.locator("#gone")).to_contain_text("front was removed.")
    other.get_by_role("button", name="Undo").click()
    expect(other.locator("#gone")).to_have_text("front was restored.")
    expect(page.locator("#gone")).to_be_empty()
    assert "front" in made_up.shoal("network", "ls")
    other.close()


def test_a_replaced_task_stays_with_its_data(page: Page, made_up: FakeSwarmConsole) -> None:
    made_up.shoal(
        "service",
        "create",
        "--no-resolve-image",
        "--name",
        "ledger",
        "--mount",
        "type=volume,source=ledger,target=/data",
        "--label=io.shoal.sticky=false",  # otherwise, it is already pinned
        "ledger",
    )
    there = made_up.shoal("service", "ps", "--format", "{{.Node}}", "ledger")
    follow(page, "/services/ledger")
    page.get_by_role("button", name="Restart", exact=True).click()
    page.get_by_role("button", name="Restart ledger").click()
    expect(page.locator(".tasks")).to_contain_text("1 previous task")
    assert set(made_up.shoal("service", "ps", "--format", "{{.Node}}", "ledger").split()) == {there.strip()}


@pytest.mark.soak
def test_a_services_page_says_when_an_own_certificate_ends(page: Page, made_up: FakeSwarmConsole) -> None:
    made_up.shoal("secret", "create", "shop-cert", "-", stdin=self_signed("pay.example.org", days=40))
    made_up.shoal(
        *("service", "create", "-d", "--no-resolve-image", "--name", "checkout"),
        *("--web", "pay.example.org=80", "--web-cert", "shop-cert", "web"),
    )
    follow(page, "/services/checkout")
    expect(page.locator(".path")).to_contain_text("The certificate for pay.example.org expires on")
    expect(page.locator(".path")).to_contain_text("Update secret shop-cert to renew it.")


def test_a_stack_whose_first_commit_is_refused_says_so_and_can_be_removed(
    page: Page, made_up: FakeSwarmConsole, tmp_path: Path
) -> None:
    repository = Repository(tmp_path)
    repository.push("Broken", compose__yaml="services: {web: {biuld: .}}")
    with serve_repository(repository):
        address = f"{repository.url}#main:compose.yaml"
        shoal("-H", made_up.url, "up", "--git", address, "--project-name", "hats")
        to(page, "Stacks")
        row = page.get_by_role("row").filter(has_text="hats")
        expect(row).to_contain_text(
            re.compile(r"Cannot deploy commit \w{7}: compose\.yaml:1: services\.web\.biuld: unknown key")
        )
        row.get_by_role("link", name="hats").click()
        expect(page.locator(".stands")).to_have_text("No services yet.")
        page.get_by_role("button", name="Remove", exact=True).click()
        expect(page.locator(".asked:visible")).to_contain_text(
            "The stack will be disconnected from its repository."
        )
        page.get_by_label("Type the stack name to confirm").fill("hats")
        page.get_by_role("button", name="Remove hats").click()
        wait_until(lambda: "hats" not in made_up.shoal("stack", "ls"), what="the stack is removed")
        expect(row).to_have_count(0)
