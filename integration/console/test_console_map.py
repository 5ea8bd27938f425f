"""The map in a browser, over swarms that are made up: few tasks and thousands, names of anybody's, a daemon
that falls silent.
"""

import re
import time
from collections.abc import Callable
from functools import partial

import pytest
from playwright.sync_api import Locator, Page, expect

from integration.console.conftest import Show
from testkit.console.fake_api_data import FakeApiData, Json, large, shop
from testkit.waits import wait_until


def one(swarm: FakeApiData, kind: str, name: str) -> Json:
    """By its name; a task by that of its service: its first."""
    if kind == "tasks":
        service = one(swarm, "services", name)["ID"]
        return next(task for task in swarm.objects["tasks"].values() if task["ServiceID"] == service)
    rows = swarm.objects[kind].values()
    return next(
        row for row in rows if name in {row["Spec"].get("Name"), row.get("Description", {}).get("Hostname")}
    )


def tile(page: Page, name: str) -> Locator:
    return page.locator("#map").get_by_role("button", name=re.compile(rf"^{re.escape(name)} "))


def test_it_says_what_needs_somebody_and_cures_it(show: Show, said: list[str]) -> None:
    page, served = show(shop(now=time.time()))
    expect(page.locator("#page").get_by_role("heading", level=1)).to_have_text(
        ["3 problems", "2 changes in progress"]
    )
    page.get_by_role("button", name="Roll back to pay:2.3").click()
    cure = page.locator(".troubles .asked").get_by_role(
        "button", name=re.compile("roll ?back", re.IGNORECASE)
    )
    served.script(lambda daemon: setattr(daemon, "refusal", "update out of sequence"))
    with page.expect_console_message(lambda line: "409" in line.text):
        cure.click()
    entry = page.get_by_role("listitem").filter(has_text="shop_pay.1 is failing repeatedly")
    expect(entry).to_contain_text("update out of sequence")
    said.clear()
    served.script(lambda daemon: setattr(daemon, "refusal", ""))
    with page.expect_response(lambda answer: "/update?" in answer.url) as answered:
        cure.click()
    assert answered.value.ok
    expect(entry).not_to_contain_text("update out of sequence")
    served.script(lambda daemon: daemon.swarm.troubles.pop(1))
    served.script(
        lambda daemon: daemon.change_task(one(daemon.swarm, "tasks", "mail"), "running", ready=False)
    )
    expect(entry).to_have_count(0)
    expect(page.locator(".troubles :focus")).to_have_count(1)  # the keyboard continues from there
    method, path, _ = served.script(lambda daemon: daemon.asked[-1])
    assert (method, path.partition("?")[0]) == (
        "POST",
        f"/services/{one(served.daemon.swarm, 'services', 'shop_pay')['ID']}/update",
    )


def test_a_change_is_drawn_where_the_task_is(show: Show) -> None:
    page, served = show(shop(now=time.time(), well=True))
    expect(page.locator("#page").get_by_role("heading", level=1)).to_have_text("Cluster is healthy")
    mail = one(served.daemon.swarm, "tasks", "mail")
    expect(tile(page, "mail.1")).to_have_accessible_name("mail.1 running")
    served.script(lambda daemon: daemon.change_task(mail, "running", ready=False))
    expect(tile(page, "mail.1")).to_have_accessible_name("mail.1 not ready")
    served.script(lambda daemon: daemon.change_task(mail, "failed", exitCode="3", reason="disk full"))
    expect(tile(page, "mail.1")).to_have_accessible_name("mail.1 exit 3")
    expect(page.locator("#page").get_by_role("heading", level=1).first).to_have_text("Retrying 1 failed task")


def test_one_stop_for_tab_and_arrows_from_there(show: Show) -> None:
    page, _ = show(shop(now=time.time(), well=True))
    page.keyboard.press("Tab")
    expect(page.locator(":focus")).to_have_text("Skip to map")
    page.keyboard.press("Enter")
    expect(page.locator("#map :focus")).to_have_accessible_name("m1 leader, 3 tasks")
    page.keyboard.press("Shift+Tab")
    expect(page.locator(":focus")).to_have_text("Search tasks")
    page.keyboard.press("Tab")
    expect(page.locator("#map :focus")).to_have_accessible_name("m1 leader, 3 tasks")
    page.keyboard.press("ArrowRight")
    expect(page.locator("#map :focus")).to_have_accessible_name(re.compile(r"^\S+ running$"))
    page.keyboard.press("ArrowDown")
    expect(page.locator(".told")).to_contain_text("on m2: running")
    name = page.locator(".told b").inner_text()
    page.keyboard.press("Enter")
    expect(page).to_have_url(re.compile(rf"/services/{name.rpartition('.')[0]}\?task="))


@pytest.mark.soak
def test_a_key_that_comes_before_the_map_leads_into_it(show: Show) -> None:
    page, served = show(shop(now=time.time(), well=True))
    served.script(lambda daemon: daemon.task_list_gate.clear())
    page.reload(wait_until="commit")
    expect(page.locator(".skip")).to_have_text("Skip to map")
    page.locator(".skip").press("Enter")
    expect(page.locator("#map")).to_be_focused()
    served.script(lambda daemon: daemon.task_list_gate.set())
    expect(page.locator("#map :focus")).to_have_accessible_name("m1 leader, 3 tasks")


@pytest.mark.parametrize(
    ("made", "key", "first"),
    [(shop, "ArrowRight", "m1"), (partial(large, nodes=30, tasks=900), "ArrowDown", "m01")],
)
@pytest.mark.soak
def test_the_keyboard_keeps_its_place_when_what_was_there_goes(
    show: Show, made: Callable[..., FakeApiData], key: str, first: str
) -> None:
    page, served = show(made(now=time.time(), well=True))
    focus, node = page.locator("#map :focus"), one(served.daemon.swarm, "nodes", first)
    page.locator(".skip").press("Enter")
    page.keyboard.press(key)
    expect(page.locator(".told")).to_contain_text(f"on {first}: running")
    there = [task for task in served.daemon.swarm.objects["tasks"].values() if task["NodeID"] == node["ID"]]
    served.script(lambda daemon: [daemon.remove("tasks", task) for task in there])
    expect(focus).to_have_accessible_name(re.compile(f"^{first} .*, 0 tasks$"))
    served.script(lambda daemon: daemon.remove("nodes", node))
    expect(focus).to_have_accessible_name(re.compile(r"^m0?2 "))
    page.keyboard.press("ArrowDown")
    expect(page.locator(".told b")).not_to_have_text(re.compile(r"^m0?2$"))


def test_a_task_is_found_by_its_words(show: Show) -> None:
    page, _ = show(large(now=time.time(), nodes=20, tasks=600))
    page.keyboard.press("f")
    page.keyboard.type("pay failed")
    expect(page.get_by_role("option").first).to_contain_text(re.compile(r"pay\.\d+.*exit 1"))
    page.keyboard.press("Enter")
    expect(page).to_have_url(re.compile(r"/services/pay\?task="))


@pytest.mark.soak
def test_five_thousand_tasks_each_have_their_tile(show: Show) -> None:
    page, served = show(large(now=time.time(), well=True))
    shapes = (
        "[...document.querySelectorAll('#map .lane .serves')].map((path) => "
        "path.getAttribute('d').split('M').length - 1)"
    )
    wait_until(lambda: sum(page.evaluate(shapes)) == 5000, what="all tiles are drawn")
    task = one(served.daemon.swarm, "tasks", "cart")
    served.script(lambda daemon: daemon.change_task(task, "failed", exitCode="1"))
    expect(page.locator("#map .lane .tile.failed")).to_have_count(1)
    expect(page.get_by_role("button", name=re.compile("1 failed, 50 tasks$"))).to_have_count(1)
    page.get_by_role("button", name="By stack").click()
    expect(page.locator("#map").get_by_role("button")).to_have_count(36)
    expect(page.get_by_role("button", name=re.compile(r"^cart 1 failed, \d+ tasks$"))).to_have_count(1)


def test_names_of_anybodys_stay_text(show: Show) -> None:
    swarm = shop(now=time.time(), well=True)
    evil = "<img src=x onerror=alert(1)>"
    one(swarm, "services", "mail")["Spec"]["Name"] = evil
    one(swarm, "services", "cache")["Spec"]["Name"] = "\u202egnp.exe"
    one(swarm, "nodes", "w2")["Description"]["Hostname"] = evil
    swarm.add_problem(one(swarm, "nodes", evil), f"{evil} is down", evil, reason=evil, command=evil)
    page, _ = show(swarm)
    expect(page.get_by_role("listitem")).to_contain_text(f"{evil} is down")
    expect(page.locator("#map").get_by_role("button", name=f"{evil}.1 running")).to_have_count(1)
    expect(page.locator("#map").get_by_role("button", name="\\u202egnp.exe.1 running")).to_have_count(1)
    assert page.locator("img").count() == 0


def test_service_without_ready_tasks_does_not_look_healthy(show: Show) -> None:
    swarm = shop(now=time.time(), well=True)
    swarm.task(swarm.service("blog", 1), swarm.node("w9"), 1, ready=False, since=5)
    page, _ = show(swarm)
    expect(page.locator(".troubles h1")).to_have_text("1 service has no ready tasks")


def test_failures_are_attributed_to_their_version(show: Show) -> None:
    swarm = shop(now=time.time(), well=True)
    service, node = swarm.service("blog", 1), swarm.node("w9")
    swarm.task(service, node, 1, spec=1)
    swarm.task(service, node, 1, spec=2, state="failed", desired="shutdown", exit=1, since=5)
    swarm.task(service, node, 1, spec=2, state="ready", desired="ready", since=4)
    page, _ = show(swarm)
    expect(page.locator(".troubles h1")).to_have_text("Retrying 1 failed task")


def test_a_silent_daemon_does_not_look_healthy(show: Show) -> None:
    page, served = show(shop(now=time.time(), well=True))
    expect(page.locator("#page").get_by_role("heading", level=1)).to_have_text("Cluster is healthy")
    served.script(lambda daemon: setattr(daemon, "silent", True))
    expect(page.get_by_role("alert")).to_contain_text("Lost connection to m1")
    expect(page.get_by_role("heading", name="Cluster is healthy")).to_have_count(0)
    frame = page.locator("#map .tile.serves .frame").first
    expect(frame).to_have_css("fill", "none")
    served.script(lambda daemon: setattr(daemon, "silent", False))
    expect(page.locator("#page").get_by_role("heading", level=1)).to_have_text("Cluster is healthy")
    expect(frame).not_to_have_css("fill", "none")


@pytest.mark.parametrize(
    "address",
    [
        "/",
        *(
            pytest.param(address, marks=pytest.mark.soak)
            for address in ("/nodes", "/stacks", "/stacks/shop", "/secrets", "/nodes/w1")
        ),
    ],
)
def test_a_daemon_that_does_not_answer_is_not_taken_for_an_empty_swarm(show: Show, address: str) -> None:
    page, served = show(shop(now=time.time(), well=True))
    served.script(lambda daemon: daemon.task_list_gate.clear())
    page.goto(served.origin + address, wait_until="commit")
    expect(page.get_by_role("alert")).to_contain_text("The daemon has not responded yet.")
    expect(
        page.locator("#page").get_by_text(re.compile("^No |^0 |not found")).filter(visible=True)
    ).to_have_count(0)
    served.script(lambda daemon: daemon.task_list_gate.set())
    expect(page.locator("#touch")).to_have_text("Live from m1")


@pytest.mark.soak
def test_a_wall_that_is_out_of_touch_keeps_its_map_where_it_is(show: Show) -> None:
    page, served = show(shop(now=time.time()))
    page.set_viewport_size({"width": 1920, "height": 1080})
    expect(page.locator(".lately")).to_be_visible()
    there = page.locator("#map").bounding_box()
    served.script(lambda daemon: setattr(daemon, "silent", True))
    expect(page.get_by_role("alert")).to_contain_text("Lost connection to m1")
    expect(page.locator(".panel")).to_be_hidden()
    assert page.locator("#map").bounding_box() == there
