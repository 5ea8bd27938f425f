"""A terminal in the browser: into a task on another node, as wide as it is, and nothing is left behind."""

import re
import tarfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import Browser, Page, expect

from integration.console.conftest import sign_in
from testkit.cluster_rig import Cluster, Daemon
from testkit.console_rig import console
from testkit.images import add_busybox
from testkit.waits import wait_until


@pytest.fixture(scope="module")
def shell(first: Daemon) -> Iterator[str]:
    """A task on the worker."""
    first.shoal(
        "service",
        "create",
        "-d",
        "--no-resolve-image",
        "--name",
        "shell",
        "--constraint",
        "node.role==worker",
        "shoal-lab",
        "sleep",
        "10000",
    )
    (task,) = first.wait_running("shell", 1)
    yield task["ID"]
    first.shoal("service", "rm", "shell")


def test_a_shell_on_another_node_has_the_windows_size_and_ends_with_its_page(
    page: Page, first: Daemon, shell: str
) -> None:
    page.context.grant_permissions(["clipboard-read", "clipboard-write"])
    page.goto(f"/tasks/{shell}/terminal")
    expect(page.locator("#page").get_by_role("heading", level=1)).to_have_text("shell.1 on w1")
    rows = page.locator(".xterm-rows")
    expect(rows).to_contain_text("#")
    page.keyboard.type("stty size; printf '\\033[38;2;255;0;0m%s\\033[0m\\n' c0l0ured; sleep 4321\n")
    word = rows.get_by_text("c0l0ured", exact=True)
    expect(word).to_have_attribute("style", re.compile("color: rgb"))  # no colour of the 256

    def runs() -> bool:
        return "sleep 4321" in first.shoal("top", "shell.1")

    wait_until(runs, what="a program in the terminal runs")
    place = word.bounding_box()
    assert place is not None
    page.mouse.dblclick(place["x"] + 5, place["y"] + 5)
    page.keyboard.press("Control+c")
    copied = "navigator.clipboard.readText()"
    wait_until(lambda: page.evaluate(copied) == "c0l0ured", what="the word is copied")
    assert runs(), "it is no signal then"
    before = rows.inner_text()
    page.set_viewport_size({"width": 700, "height": 500})
    page.keyboard.press("Control+c")
    page.keyboard.type("stty size\n")
    expect(rows).not_to_have_text(before)
    page.keyboard.type("sleep 4321\n")
    wait_until(runs, what="a program in the terminal runs")
    page.goto("/")
    wait_until(lambda: not runs(), what="what ran in the terminal has ended")


def test_a_shell_that_ends_says_so(page: Page, shell: str) -> None:
    page.goto(f"/tasks/{shell}/terminal")
    rows = page.locator(".xterm-rows")
    expect(rows).to_contain_text("#")
    page.keyboard.type("echo before\n")
    expect(rows).to_contain_text(re.compile("echo before.*before.*#", re.DOTALL))
    page.keyboard.press("Control+p")  # a key of Docker's, which shells have a use for
    expect(rows).to_contain_text(re.compile("echo before.*before.*# echo before", re.DOTALL))
    page.keyboard.press("Control+u")
    page.keyboard.press("Control+F6")
    expect(page.locator("header :focus")).to_have_text("Shoal")
    page.locator(".xterm").click()
    page.keyboard.type("exit 3\n")
    expect(page.get_by_text(re.compile(r"shell .*code 3\b", re.IGNORECASE))).to_be_visible()


def test_an_image_without_a_shell_is_named_as_that(
    page: Page, first: Daemon, swarm: Cluster, tmp_path: Path
) -> None:
    with tarfile.open(tmp_path / "bare.tar", "w") as tar:
        add_busybox(tar, "sleep")
    swarm.daemons["m2"].import_image("bare", tmp_path / "bare.tar")
    first.shoal(
        "service",
        "create",
        "-d",
        "--no-resolve-image",
        "--name",
        "bare",
        "--constraint",
        "node.hostname==m2",
        "bare",
        "/sleep",
        "10000",
    )
    (task,) = first.wait_running("bare", 1)
    page.goto(f"/tasks/{task['ID']}/terminal")
    expect(page.get_by_text(re.compile("`sh`.*image|image.*`sh`"))).to_be_visible()
    assert "exec failed" not in page.locator(".xterm-rows").inner_text()
    first.shoal("service", "rm", "bare")


def test_an_installation_without_the_emulator_names_the_command(
    page: Page, shell: str, said: list[str]
) -> None:
    page.route("**/vendor/**", lambda route: route.fulfill(status=404))
    page.goto(f"/tasks/{shell}/terminal")
    expect(page.locator("#page code")).to_have_text("shoal exec -it shell.1 sh")
    page.close()  # its log is whole
    assert all("404" in line for line in said)
    said.clear()


@pytest.mark.soak
def test_a_console_that_only_shows_names_the_command_too(browser: Browser, first: Daemon, shell: str) -> None:
    with console(first, "--read-only") as served:
        tab = browser.new_page()
        sign_in(tab, served.address)
        tab.goto(f"{served.origin}/tasks/{shell}/terminal")
        expect(tab.locator("#page")).to_contain_text(
            "In read-only mode, the web terminal is unavailable. "
            "To open a shell from the CLI, run: shoal exec -it shell.1 sh"
        )
        tab.close()
