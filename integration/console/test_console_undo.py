"""What was removed in the page comes back by a click, as it was."""

from pathlib import Path
from typing import Any

import pytest
from playwright.sync_api import Page, expect

from testkit.cluster_rig import Daemon

STACK = """services:
  web: {image: shoal-lab, command: [sleep, "10000"], stop_grace_period: 1s, networks: [back]}
  db: {image: shoal-lab, command: [sleep, "10000"], stop_grace_period: 1s, networks: [back]}
networks:
  back: {driver: overlay, attachable: true}
"""


def test_a_service_comes_back_with_all_that_it_had(page: Page, first: Daemon, said: list[str]) -> None:
    first.shoal("secret", "create", "kept", "-", stdin=b"hunter2")
    has = (
        "--secret",
        "kept",
        "--publish",
        "8099:80",
        "--publish",
        "81",
        "--drain-timeout",
        "7s",
        "--stop-grace-period",
        "1s",
    )
    first.shoal(
        "service",
        "create",
        "-d",
        "--no-resolve-image",
        "--name",
        "undone",
        *has,
        "shoal-lab",
        "sleep",
        "10000",
    )
    first.wait_running("undone", 1)
    before = first.get("/services/undone")
    remove(page, "/services/undone", "undone")
    expect(page.locator("#gone")).to_contain_text("undone was removed.")
    page.get_by_role("link", name="Nodes").click()
    page.set_viewport_size({"width": 390, "height": 700})
    expect(page.get_by_role("button", name="Undo")).to_be_in_viewport(ratio=1)
    page.keyboard.press("u")  # with the focus in it the line stays, however slow this machine is
    first.shoal(
        "service", "create", "-d", "--no-resolve-image", "--name", "undone", "shoal-lab", "sleep", "10000"
    )
    page.keyboard.press("Enter")
    expect(page.locator("#gone")).to_contain_text(
        "undone could not be restored: the name undone is already in use."
    )
    first.shoal("service", "rm", "undone")
    page.keyboard.press("Enter")
    expect(page.locator("#gone")).to_have_text("undone was restored.")
    expect(page.locator("#gone a")).to_be_focused()
    after = first.get("/services/undone")
    assert after["ID"] != before["ID"]
    assert after["Shoal"] == before["Shoal"] == {"DrainTimeout": 7_000_000_000}
    assert after["Endpoint"]["Ports"] == before["Endpoint"]["Ports"]
    assert after["Spec"]["TaskTemplate"] == before["Spec"]["TaskTemplate"]
    first.wait_running("undone", 1)
    first.shoal("service", "rm", "undone")
    first.shoal("secret", "rm", "kept")
    page.close()  # its log is whole
    assert all("409" in line for line in said)
    said.clear()


@pytest.mark.soak
def test_a_stack_comes_back_with_its_network(
    page: Page, first: Daemon, tmp_path: Path, said: list[str]
) -> None:
    (tmp_path / "stack.yml").write_text(STACK)
    first.shoal(
        "stack", "deploy", "-d", "--resolve-image", "never", "-c", str(tmp_path / "stack.yml"), "whole"
    )
    first.shoal("service", "scale", "-d", "--write-file=false", "whole_web=2")
    before = network(first)
    remove(page, "/stacks/whole", "whole")
    expect(page.locator("#gone")).to_contain_text("whole was removed.")
    page.keyboard.press("u")  # so that the line stays, as above
    assert "whole" not in first.shoal("stack", "ls")
    page.get_by_role("button", name="Undo").click()
    expect(page.locator("#gone")).to_have_text("whole was restored.")
    after = network(first)
    assert after["Id"] != before["Id"]
    assert [after[key] for key in ("Attachable", "Labels")] == [
        before[key] for key in ("Attachable", "Labels")
    ]
    assert after["Shoal"].get("RequestedIPAM") == before["Shoal"].get("RequestedIPAM")
    assert first.shoal("stack", "config", "--deployed", "whole") == STACK.strip()
    changed = first.get("/shoal/stacks/whole/file")["Differences"]
    assert [(one["Service"], one["Line"], one["After"]) for one in changed] == [("whole_web", 2, "2")]
    for name, tasks in (("whole_web", 2), ("whole_db", 1)):
        first.wait_running(name, tasks)
        (attached,) = first.get(f"/services/{name}")["Spec"]["TaskTemplate"]["Networks"]
        assert attached["Target"] == after["Id"]
    first.shoal("stack", "rm", "whole")
    page.close()  # its log is whole
    assert all("400" in line for line in said)  # the subnet, as long as the old tasks have it
    said.clear()


def remove(page: Page, address: str, name: str) -> None:
    page.goto(address)
    page.get_by_role("button", name="Remove", exact=True).click()
    expect(page.locator(".asked:visible")).to_contain_text("You have 30 seconds to undo")
    if address.startswith("/stacks"):
        page.get_by_label("Type the stack name to confirm").fill(name)
    page.get_by_role("button", name=f"Remove {name}").click()


def network(first: Daemon) -> Any:
    return first.get("/networks/whole_back")
