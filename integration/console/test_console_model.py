"""The page's model: lists and the events after them, in a browser and without a swarm."""

import time
from collections.abc import Iterator
from typing import Any

import pytest
from playwright.sync_api import Browser, Page

from integration.console.conftest import sign_in
from testkit.console.fake_api_data import shop
from testkit.console.scripted_console import scripted_console

LISTS = {
    "nodes": [{"ID": "n1", "Description": {"Hostname": "m1"}, "ManagerStatus": {"Leader": True}}],
    "services": [{"ID": "s1", "Spec": {"Name": "web"}}],
    "tasks": [
        {
            "ID": "t1",
            "ServiceID": "s1",
            "Slot": 1,
            "NodeID": "n1",
            "DesiredState": "running",
            "Ready": True,
            "Status": {"State": "running"},
        }
    ],
}
_APPLY = """async ([lists, events]) => {
    const { modelOf, apply, taskName } = await import("/js/model.js");
    const model = apply(modelOf(lists), events);
    const tasks = [...model.tasks.values()].map((task) => [taskName(model, task), task.state, task.ready, task.reason]);
    return { tasks, stale: [...model.stale], index: model.index, touch: model.touch, nodes: model.nodes.size };
}"""
_FOLLOW = """async ([lists, batches]) => {
    const { createModel } = await import("/js/model.js");
    const asked = [], subscriptions = [];
    const api = {
        get: async (path) => (asked.push(path), path === "/info" ? { Name: "m1" } : { ID: "s1", Spec: { Name: "renamed" } }),
        list: async (path) => ({ index: 7, value: lists[path.match(/\\w+/)[0]] ?? [] }),
    };
    const live = { subscribe: (name, { after }, items, ended) => (subscriptions.push({ after, items, ended }), () => {}) };
    const model = createModel({ api, live });
    await model.start();
    for (const batch of batches) {
        if (Array.isArray(batch)) subscriptions.at(-1).items(batch);
        else subscriptions.at(-1).ended(batch);
        await new Promise((done) => setTimeout(done));
    }
    const { touch, why, services } = model.now;
    return { asked, after: subscriptions.map((one) => one.after), touch, why, web: services.get("s1").Spec.Name };
}"""


@pytest.fixture(scope="module")
def empty_page(browser: Browser) -> Iterator[tuple[Page, list[str]]]:
    """An empty page that may import our modules, and its log."""
    with scripted_console(shop(now=time.time(), well=True)) as served, browser.new_context() as context:
        page, log = context.new_page(), list[str]()
        page.on("console", lambda line: log.append(line.text))
        page.on("pageerror", lambda error: log.append(str(error)))
        page.route(
            "**/empty",
            lambda route: route.fulfill(
                body="<!doctype html><link rel=icon href='data:,'>", content_type="text/html"
            ),
        )
        sign_in(page, served.address)
        page.goto(f"{served.origin}/empty")
        yield page, log


@pytest.fixture
def tab(empty_page: tuple[Page, list[str]]) -> Iterator[Page]:
    """The module's page. The test fails on anything in the browser's log."""
    page, log = empty_page
    log.clear()
    yield page
    assert log == []


def event(kind: str, action: str, actor: str, index: int = 8, **told: str) -> dict[str, Any]:
    attributes = {name.replace("_", "."): value for name, value in told.items()}
    return {
        "Type": kind,
        "Action": action,
        "Actor": {"ID": actor, "Attributes": {**attributes, "index": str(index)}},
        "timeNano": 1,
    }


def of_task(task: str, slot: int, **told: str) -> dict[str, Any]:
    made = event("task", "update", task, **told)
    labels = {"service.id": "s1", "service.name": "web", "node.id": "n1"}
    made["Actor"]["Attributes"] |= {
        "name": f"web.{slot}.{task}",
        **{f"com.docker.swarm.{name}": value for name, value in labels.items()},
    }
    return made


def test_tasks_follow_their_events(tab: Page) -> None:
    events = [
        of_task("t1", 1, state_new="failed", ready_new="false", reason="exit 1"),
        of_task("t2", 2, state_new="starting"),
        of_task("t3", 3, state_new="running"),
        event("task", "remove", "t3", index=9),
    ]
    found = tab.evaluate(_APPLY, [LISTS, events])
    assert found["tasks"] == [["web.1", "failed", False, "exit 1"], ["web.2", "starting", False, ""]]
    assert (found["index"], found["stale"]) == (9, [])


def test_what_an_event_does_not_tell_whole_is_read_again_and_what_is_removed_goes(tab: Page) -> None:
    found = tab.evaluate(_APPLY, [LISTS, [event("service", "update", "s1"), event("node", "remove", "n1")]])
    assert (found["stale"], found["nodes"]) == (["services/s1"], 0)


def test_a_swarm_without_a_leader_is_out_of_touch(tab: Page) -> None:
    signs = [
        event("swarm", "alive", "c1", leader="n1"),
        event("swarm", "leaderless", "c1", reason="no quorum"),
    ]
    assert tab.evaluate(_APPLY, [LISTS, signs[:1]])["touch"] == "live"
    assert tab.evaluate(_APPLY, [LISTS, signs])["touch"] == "lost"


def test_a_page_hears_that_the_reason_is_another_one(tab: Page) -> None:
    seen = """async ([lists, batches]) => {
        const { createModel } = await import("/js/model.js");
        const api = { get: async () => ({ Name: "m1" }), list: async (path) => ({ index: 7, value: lists[path.match(/\\w+/)[0]] ?? [] }) };
        const found = [];
        let hear;
        const model = createModel({ api, live: { subscribe: (name, parameters, items) => ((hear = items), () => {}) } });
        await model.start();
        model.listen(({ why }) => found.push(why));
        for (const batch of batches) {
            hear(batch);
            await new Promise((done) => requestAnimationFrame(() => requestAnimationFrame(done)));
        }
        return found.at(-1);
    }"""
    signs = [
        [event("swarm", "leaderless", "c1", reason=reason)]
        for reason in ("3 of 3 managers answer", "1 of 3 managers answers")
    ]
    assert tab.evaluate(seen, [LISTS, signs]) == "The cluster has no leader: 1 of 3 managers answers."


def test_the_stream_goes_on_behind_the_list_and_what_changed_is_read(tab: Page) -> None:
    found = tab.evaluate(_FOLLOW, [LISTS, [[event("service", "update", "s1", index=9)]]])
    assert found == {
        "asked": ["/info", "/services/s1"],
        "after": [7],
        "touch": "live",
        "why": "",
        "web": "renamed",
    }


def test_what_happens_while_an_object_is_read_is_not_lost(tab: Page) -> None:
    meanwhile = """async ([lists, events]) => {
        const { createModel } = await import("/js/model.js");
        const api = {
            get: async () => ({ ID: "s1", Spec: { Name: "renamed" } }),
            list: async (path) => ({ index: 7, value: lists[path.match(/\\w+/)[0]] ?? [] }),
        };
        let hear;
        const model = createModel({ api, live: { subscribe: (name, parameters, items) => ((hear = items), () => {}) } });
        await model.start();
        for (const event of events) hear([event]);
        await new Promise((done) => setTimeout(done));
        return [model.now.tasks.size, model.now.services.get("s1").Spec.Name];
    }"""
    assert tab.evaluate(
        meanwhile, [LISTS, [event("service", "update", "s1"), event("task", "remove", "t1", index=9)]]
    ) == [0, "renamed"]


def test_too_old_lists_again_and_so_does_another_swarm(tab: Page) -> None:
    assert tab.evaluate(_FOLLOW, [LISTS, [{"status": 410, "message": "too old"}]])["after"] == [7, 7]
    signs = [[event("swarm", "alive", "c1", leader="n1")], [event("swarm", "alive", "c2", leader="n1")]]
    assert tab.evaluate(_FOLLOW, [LISTS, signs])["asked"] == ["/info", "/info"]


def test_a_lost_connection_is_said_in_its_words(tab: Page) -> None:
    found = tab.evaluate(_FOLLOW, [LISTS, [{"status": 0, "message": "Cannot reach the console server."}]])
    assert (found["touch"], found["why"]) == ("lost", "Cannot reach the console server.")
