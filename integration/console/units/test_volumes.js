import { equal } from "./check.js";
import { rowsOf } from "/js/pages/volumes.js";
import { volumeActs } from "/js/volumes/acts.js";

const NOW = Date.parse("2026-01-01T12:03:00Z");
const NODES = new Map(
  ["w1", "w3", "w4"].map((name) => [name, { ID: name, Description: { Hostname: name }, Status: {} }]),
);

/** What the page says of a volume on each node. `more`: of its record. */
function said(more, describe = (row) => row.says.join(" ")) {
  const place = (node) => ({ NodeID: node, Node: node, State: "ready" });
  const volume = { Name: "data", Tasks: [], Home: place("w1"), OldCopies: [place("w4")], ...more };
  const found = new Map(["w1", "w3"].map((node) => [node, [{ Name: "data" }]]));
  return Object.fromEntries(
    rowsOf([volume], found, { nodes: NODES, services: new Map() }, NOW).map((row) => [
      row.node,
      describe(row),
    ]),
  );
}

export function test_a_second_copy_is_told_from_an_old_one_and_has_its_age() {
  const copy = { NodeID: "w3", Node: "w3", State: "ready", At: "2026-01-01T12:00:00Z", Error: "" };
  equal(said({ Copy: copy }), {
    w1: "Primary node: tasks are pinned here. Volume replica on w3, last synced 3 min ago. No backups.",
    w3: "Volume replica (primary node: w1), last synced 3 min ago.",
    w4: "Stale copy. The primary node is w1.",
  });
  equal(
    said({ Copy: { ...copy, At: "", Error: "no room" } }).w1,
    "Primary node: tasks are pinned here. Volume replica pending. Last sync failed: no room. No backups.",
  );
}

export function test_status_badges() {
  const statuses = (more) => said(more, (row) => row.status[1]);
  const copy = { NodeID: "w3", Node: "w3", State: "ready" };
  equal(statuses({ Copy: copy }), { w1: "Unused", w3: "Replica", w4: "Stale copy" });
  equal(statuses({ Tasks: [{ Name: "db.1" }] }).w1, "In use");
  equal(statuses({ BackupError: "no room" }).w1, "Backup failed");
  equal(statuses({ OldCopies: [{ NodeID: "w4", Node: "w4", State: "down" }] }).w4, "Node unreachable");
}

export function test_a_copy_that_a_replica_uses_is_neither_stale_nor_free() {
  const describe = (row) => [row.status[1], row.says[0], row.users, row.free];
  const copies = (Replicas, FormerReplicas) => [{ NodeID: "w3", Node: "w3", Replicas, FormerReplicas }];
  const Tasks = [
    { Name: "db.1", NodeID: "w1" },
    { Name: "db.2", NodeID: "w3" },
  ];
  const rows = said({ Tasks, Copies: copies(["db.2"], []) }, describe);
  equal(rows.w3, ["In use", "Copy of db.2. The primary node is w1.", ["db.2"], false]);
  equal(rows.w1[2], ["db.1"]);
  equal(said({ Copies: copies([], ["db.1"]) }).w3, "Earlier copy of db.1. The primary node is w1.");
}

export function test_what_a_move_has_copied_is_no_old_copy() {
  equal(said({ Move: { target: "w3" } }).w3, "Move from w1 in progress.");
}

export function test_a_row_says_how_a_move_or_restore_ended() {
  const at = "2026-01-01T12:01:00Z";
  const plainly = "Primary node: tasks are pinned here. No backups.";
  equal(
    said({ LastMove: { At: at, Error: "" } }).w1,
    "Primary node: tasks are pinned here. Moved here 2 min ago. No backups.",
  );
  equal(
    said({ LastRestore: { At: at, Error: "w1 has no room" } }).w1,
    "Primary node: tasks are pinned here. Last restore did not complete: w1 has no room. No backups.",
  );
  equal(
    said({
      LastMove: { At: "2025-12-30T12:00:00Z", Error: "" },
      LastRestore: { At: "", Error: "a user ended it" },
    }).w1,
    plainly,
  );
  // It is being moved again.
  equal(said({ LastMove: { At: at, Error: "" }, Move: { target: "w3" } }).w1, plainly);
}

export function test_a_volume_without_a_primary_node_shows_the_backup_of_each_copy() {
  const backup = { At: "2026-01-01T12:00:00Z", Doubt: "it is nearly empty" };
  const copies = [{ NodeID: "w1", Replicas: [], Backup: backup }];
  const badges = said({ Home: undefined, OldCopies: [], Copies: copies }, (row) => row.status[1]);
  equal(badges, { w1: "Backup suspect", w3: "Unused" });
}

export function test_what_is_done_with_a_volume_can_be_stopped() {
  const names = (more) => {
    const [row] = rowsOf(
      [{ Name: "data", Tasks: [], Home: { NodeID: "w1", Node: "w1" }, ...more }],
      new Map(),
      { nodes: NODES, services: new Map() },
      NOW,
    );
    return volumeActs(() => row, {}).map(({ name }) => name);
  };
  equal(names({}), ["Back up", "Restore", "Move", "Remove"]);
  equal(names({ Move: { target: "w3", TargetHostname: "w3" } }), ["Stop move"]);
  equal(names({ Restore: { Node: "w1" } }), ["Stop restore"]);
  equal(names({ Saving: {} }), ["Stop backup", "Restore", "Move", "Remove"]);
}

export function test_only_what_nothing_needs_can_be_removed() {
  const place = (node) => ({ NodeID: node, Node: node, State: "ready" });
  const found = new Map(["w1", "w3", "w4"].map((node) => [node, [{ Name: "data-1" }]]));
  const free = (volume, source) => {
    const services = new Map(
      source
        ? [
            [
              "db",
              { Spec: { Name: "db", TaskTemplate: { ContainerSpec: { Mounts: [{ Source: source }] } } } },
            ],
          ]
        : [],
    ); // it is scaled to no tasks
    return rowsOf(
      volume ? [{ Name: "data-1", Tasks: [], ...volume }] : [],
      found,
      { nodes: NODES, services },
      NOW,
    )
      .filter((row) => row.free)
      .map((row) => row.node);
  };
  equal(free(), ["w1", "w3", "w4"]);
  equal(free(undefined, "data-{{.Task.Slot}}"), []);
  equal(free({ Home: place("w1"), Copy: { ...place("w3"), At: "" }, OldCopies: [place("w4")] }, "data-1"), [
    "w4",
  ]);
  equal(free({ Home: place("w1"), Move: { target: "w4" }, OldCopies: [] }), ["w1", "w3"]);
}
