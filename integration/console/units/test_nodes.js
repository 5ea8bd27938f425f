import { NOW, equal, model, node, service, task } from "./check.js";
import { tilesOf } from "/js/map/tiles.js";
import { unusedOf } from "/js/nodes/cleaning.js";
import { drainOf } from "/js/nodes/drain.js";
import { askedFor, labelTexts } from "/js/nodes/labels.js";
import { disksOf, loadOf } from "/js/nodes/load.js";
import { spare } from "/js/nodes/managers.js";
import { placeOf, relayedFor, relaysOf } from "/js/nodes/place.js";
import { inOrder, nameOf, standingOf } from "/js/nodes/standing.js";
import { few } from "/js/words.js";

const stands = (one, tasks = []) => standingOf(one, tilesOf(model(tasks, { nodes: [one] })), NOW).text;

export function test_disks_are_named_if_there_are_several() {
  const disk = (Path) => ({ Path, TotalBytes: 4e10, FreeBytes: 1e10 });
  equal(disksOf({ Disks: [disk("/a")] }), [{ name: "Disk", used: 0.75, text: "10 GB of 40 GB free" }]);
  equal([disksOf({ Disks: [disk("/a"), disk("/b")] })[1].name, disksOf({}).length], ["Disk (/b)", 0]);
}

export function test_an_image_that_no_container_uses_can_go() {
  const image = (Size, Containers, ...RepoTags) => ({ Size, Containers, RepoTags, SharedSize: 10 });
  const images = [image(30, 0), image(50, 0, "<none>:<none>"), image(70, 0, "app:1"), image(90, 1)];
  equal(
    [
      unusedOf(images, false),
      unusedOf(images, true),
      unusedOf([{ Size: 5, SharedSize: -1, RepoTags: null }]),
    ],
    [
      { number: 2, size: 60 },
      { number: 3, size: 120 },
      { number: 1, size: 5 },
    ],
  );
}

export function test_a_node_says_how_it_stands() {
  equal(stands(node("w1"), [task("web", "w1", 1)]), "Ready, 1 task.");
  equal(
    stands(node("w1", { availability: "drain" }), [task("web", "w1", 1, { desired: "shutdown" })]),
    "Draining: 1 task still running.",
  );
  equal(stands(node("w1", { availability: "drain" })), "Drained. No tasks will be scheduled on this node.");
  const failed = [
    task("web", "w1", 1, { state: "rejected", desired: "shutdown", reason: "no such image" }),
    task("web", "w1", 1, { state: "ready", desired: "ready" }),
  ];
  equal(
    stands(node("w1", { availability: "drain" }), failed),
    "Drained. No tasks will be scheduled on this node.",
  );
  equal(stands(node("w1", { availability: "pause" })), "Paused. No tasks will be scheduled on this node.");
  equal(
    stands({ ...node("w1", { since: 48 }), Status: { State: "down", Message: "heartbeat failure" } }),
    "Down for 48 s. Heartbeat failure.",
  );
  equal(
    stands({ ...node("w1"), Status: { State: "ready", Message: "the engine does not answer" } }),
    "The engine does not answer.",
  );
}

export function test_managers_come_first_and_numbers_count() {
  equal(inOrder([node("n10"), node("n9"), node("z", { manager: true })]).map(nameOf), ["z", "n9", "n10"]);
}

export function test_load_is_told_in_one_unit() {
  const amount = (cpus, memory) => ({ NanoCPUs: cpus * 1e9, MemoryBytes: memory * 1e9 });
  const [processors, memory] = loadOf({
    Total: amount(8, 32),
    Reserved: amount(2, 0.5),
    InUse: amount(0.5, 1.24),
  });
  equal(
    [processors.text, processors.used, processors.reserved],
    ["0.5 of 8 in use, 2 reserved", 0.0625, 0.25],
  );
  equal(memory.text, "1.2 of 32 GB in use, 0.5 reserved");
  equal(
    loadOf({ Total: amount(8, 0), Reserved: amount(2, 0) }).map((load) => load.text),
    ["2 of 8 reserved"],
  );
}

const moved = (Name, Outcome, more) => ({
  Name,
  Outcome,
  ServiceID: Name.split(".")[0],
  Reason: "",
  ...more,
});

export function test_a_drain_is_told_worst_first_and_by_where_tasks_go() {
  const { lines, down, away, fewer } = drainOf({
    Tasks: [
      moved("web.1", "moves", { Node: "w2" }),
      moved("web.2", "moves", { Node: "w2" }),
      moved("notes.1", "moves", { Node: "w2", LeftData: ["notes"] }),
      moved("metrics.w1", "ends"),
      moved("db.1", "waits", { Reason: "no suitable node" }),
      moved("etcd.1", "held", { Reason: "waiting for etcd.2" }),
    ],
    Services: [
      { ID: "db", Name: "db", Away: true },
      { ID: "notes", Name: "notes", Away: true },
      { ID: "web", Name: "web", RunningTasks: 5, LeastTasks: 3 },
      { ID: "metrics", Name: "metrics", RunningTasks: 3, LeastTasks: 2 },
    ],
  });
  equal(
    lines.map((line) => `${few(line.names)} ${line.does}`),
    [
      "etcd.1 will keep running until its disruption budget allows it to stop",
      "db.1 will stop, and its replacement will stay pending",
      "notes.1 will move to w2 without the data in notes",
      "web.1 and web.2 will move to w2",
      "metrics.w1 will stop without a replacement (global service)",
    ],
  );
  equal([down, away, fewer], [["db"], ["notes"], ["3 of 5 web tasks"]]);
}

export function test_many_names_are_counted() {
  equal(few(["a", "b", "c", "d"], 3), "a, b and 2 more");
  equal(few(["a", "b", "c"], 3), "a, b and c");
}

export function test_who_asks_for_a_label_is_known_by_the_constraint() {
  const asks = (name, constraint) =>
    service(name, { Spec: { Name: name, TaskTemplate: { Placement: { Constraints: [constraint] } } } });
  const services = new Map(
    [
      asks("db", "node.labels.disk==ssd"),
      asks("log", "node.labels.disk != ssd"),
      asks("web", "node.role==worker"),
    ].map((one) => [one.ID, one]),
  );
  equal(
    [
      askedFor(services, "disk", "ssd"),
      askedFor(services, "disk", "hdd"),
      askedFor(services, "role", "worker"),
    ],
    [["db"], ["log"], []],
  );
  equal(labelTexts({ zone: "a", edge: "", "io.shoal.drain-order": "start-first" }), ["edge", "zone=a"]);
}

export function test_how_many_managers_may_fail() {
  equal([1, 2, 3, 5].map(spare), [
    "1 manager, a single point of failure",
    "2 managers and no fault tolerance",
    "3 managers and tolerate 1 failure",
    "5 managers and tolerate 2 failures",
  ]);
}

export function test_a_node_says_where_it_is_and_through_whom_it_speaks() {
  const at = (...Endpoints) => placeOf({ Shoal: { WireGuard: { Endpoints } } });
  equal(
    [placeOf({}), at("203.0.113.1:51820"), at("[2001:db8::1]:51820"), at()],
    ["", "at 203.0.113.1", "at [2001:db8::1]", "behind NAT"],
  );
  const home = {
    Shoal: {
      WireGuard: { Endpoints: [], Router: "203.0.113.21", Relays: [{ Hostname: "a", For: ["k", "v6"] }] },
    },
  };
  equal(
    [placeOf(home), relaysOf(home), relaysOf({})],
    ["behind NAT at 203.0.113.21", "Traffic to k and v6 is relayed via a.", ""],
  );
  const pairs = [
    ["k", "v6"],
    ["h", "v6"],
    ["h", "k"],
  ].map((Nodes) => ({ Nodes, Relay: "a" }));
  equal(
    [relayedFor("h", pairs), relayedFor("a", pairs), relayedFor("h")],
    ["relayed to k and v6 via a", "", ""],
  );
}
