import { NOW, equal, model, node, service, task } from "./check.js";
import { tilesOf } from "/js/map/tiles.js";
import { createModel, modelOf, withObject } from "/js/model.js";

const event = (kind, action, id) => ({
  Type: kind,
  Action: action,
  Actor: { ID: id, Attributes: { index: "9" } },
  timeNano: 1,
});

export async function test_what_was_removed_while_it_was_read_does_not_come_back() {
  let answer;
  let hear;
  const asked = new Promise((done) => {
    answer = done;
  });
  const lists = { nodes: [node("m1")] };
  const api = {
    get: (path) => (path === "/info" ? { Name: "m1" } : asked),
    list: async (path) => ({ index: 7, value: lists[path.slice(1)] ?? [] }),
  };
  const made = createModel({
    api,
    live: {
      subscribe: (name, parameters, items) => {
        hear = items;
        return () => {};
      },
    },
  });
  await made.start();
  hear([event("node", "update", "m1")]);
  hear([event("node", "remove", "m1")]);
  answer(node("m1"));
  await new Promise((done) => setTimeout(done));
  equal(made.now.nodes.size, 0);
}

export async function test_what_could_not_be_read_is_asked_for_again() {
  let hear;
  let answers = false;
  const reading = async () => {
    if (answers) return service("web", { Version: { Index: 9 } });
    throw { status: 503 };
  };
  const api = {
    get: async (path) => (path === "/info" ? { Name: "m1" } : reading()),
    list: async () => ({ index: 7, value: [] }),
  };
  const made = createModel({
    api,
    live: {
      subscribe: (name, parameters, items) => {
        hear = items;
        return () => {};
      },
    },
  });
  await made.start();
  hear([event("service", "update", "web")]);
  await new Promise((done) => setTimeout(done));
  answers = true;
  hear([event("swarm", "alive", "cluster")]);
  await new Promise((done) => setTimeout(done));
  equal(made.now.services.get("web")?.Version.Index, 9);
}

export function test_an_answer_that_comes_late_does_not_undo_a_later_one() {
  const at = (index) => service("web", { Version: { Index: index } });
  const now = withObject(model([]), "services", "web", at(8));
  equal(withObject(now, "services", "web", at(7)).services.get("web").Version.Index, 8);
  equal(withObject(now, "services", "web", at(9)).services.get("web").Version.Index, 9);
}

export async function test_an_election_is_only_told_if_it_lasts() {
  const api = { get: async () => ({ Name: "m1" }), list: async () => ({ index: 7, value: [] }) };
  for (const goesOn of [true, false]) {
    let hear;
    const made = createModel({
      api,
      live: {
        subscribe: (name, parameters, items) => {
          hear = items;
          return () => {};
        },
      },
      goesOn,
    });
    await made.start();
    hear([event("swarm", "alive", "cluster")]);
    hear([event("swarm", "leaderless", "cluster")]);
    equal(made.now.touch, goesOn ? "live" : "lost");
  }
}

export async function test_heartbeats_redraw_only_when_a_tile_changes_with_time() {
  const failures = [20, 10].map((since) => task("web", "m1", 1, { state: "failed", since }));
  const lists = {
    nodes: [node("m1")],
    services: [service("web")],
    tasks: [
      ...failures,
      task("web", "m1", 1, { since: 4 }),
      task("web", "", 2, { state: "pending", since: 0 }),
    ],
  };
  const api = {
    get: async () => ({ Name: "m1" }),
    list: async (path) => ({ index: 7, value: lists[path.match(/\w+/)[0]] ?? [] }),
  };
  const nextFrame = () => new Promise((done) => requestAnimationFrame(done));
  const drawn = [];
  const realNow = Date.now;
  let hear;
  let second = 0;
  Date.now = () => NOW + second * 1000;
  try {
    const live = { subscribe: (name, parameters, items) => ((hear = items), () => {}) };
    const made = createModel({ api, live });
    made.listen((now) => drawn.push([second, ...tilesOf(now).map((tile) => tile.state)]));
    await made.start();
    while (second < 9) {
      await nextFrame();
      second++;
      hear([{ ...event("swarm", "alive", "cluster"), Actor: { ID: "cluster", Attributes: { leader: "" } } }]);
    }
    await nextFrame();
  } finally {
    Date.now = realNow;
  }
  equal(drawn, [
    [0, "starts"],
    [2, "starts", "waits"],
    [6, "serves", "waits"],
  ]);
}

export async function test_tasks_that_the_first_page_left_out_are_added_with_the_events_since() {
  const [own, other] = [task("web", "m1", 1), task("db", "m1", 1)];
  const followed = [];
  let hear;
  const api = {
    get: async () => ({ Name: "m1" }),
    list: async (path) => {
      if (!path.startsWith("/tasks")) return { index: 7, value: [] };
      return path.includes("filters") ? { index: 7, value: [own] } : { index: 8, value: [own, other] };
    },
  };
  const live = { subscribe: (name, { after }, items) => (followed.push(after), (hear = items), () => {}) };
  const made = createModel({ api, live });
  await made.start({ service: ["web"] });
  equal([...made.now.tasks.keys()], [own.ID]);
  hear([event("task", "remove", other.ID)]);
  await made.complete();
  equal([...made.now.tasks.keys()], [own.ID, other.ID]);
  equal(followed, [7, 8]); // so the removal at index 9 arrives again
  made.stop();
}

export async function test_all_tasks_are_read_if_the_first_page_names_an_unknown_service() {
  const other = task("db", "m1", 1);
  const api = {
    get: async () => ({ Name: "m1" }),
    list: async (path) => {
      if (path.includes("filters")) throw new Error("service web not found");
      return { index: 7, value: path.startsWith("/tasks") ? [other] : [] };
    },
  };
  const made = createModel({ api, live: { subscribe: () => () => {} } });
  await made.start({ service: ["web"] });
  equal([made.now.touch, ...made.now.tasks.keys()], ["live", other.ID]);
  made.stop();
}

export function test_a_packed_row_stands_for_similar_tasks() {
  const first = task("web", "m1", 1);
  const { tasks } = modelOf({ tasks: [{ ...first, Alike: [["other", 2, "m2", 1000]] }] });
  equal(tasks.get("other"), { ...tasks.get(first.ID), id: "other", slot: 2, node: "m2", since: 1000 });
}
