// The tasks of a service in a table. A row shows the usage while it is visible.

import { element } from "../dom.js";
import { sinceOf } from "../map/tiles.js";
import { nodeName } from "../model.js";
import { mayDeploy } from "../rights.js";
import { count, plain, shortened } from "../words.js";
import { ENDED } from "./places.js";
import { slotOf } from "./update.js";
import { createUsage } from "./usage.js";
import { badge } from "../ui/badge.js";
import {
  TASK_STATUS_COLUMN,
  getTaskStatus,
  note,
  resourceLink,
  terminalLink,
  timeColumn,
  timeOf,
} from "../ui/cells.js";
import { card } from "../ui/layout.js";
import { createTable } from "../ui/table.js";

/** Number of rows at first. The others are shown on request. */
const FEW = 12;
/** Length to which the service's name is cut. The page's title has all of it. */
export const LONGEST = 13;

/**
 * Return the tasks in the order of their slots. If only some are shown, those without traffic come first.
 * Pure.
 */
export function inOrder(tiles, most = Infinity) {
  const placed = [...tiles].sort(
    (one, other) =>
      one.task.slot - other.task.slot || one.end.localeCompare(other.end) || one.id.localeCompare(other.id),
  );
  if (placed.length <= most) return placed;
  const shown = new Set(
    [
      ...placed.filter((tile) => tile.state !== "serves"),
      ...placed.filter((tile) => tile.state === "serves"),
    ].slice(0, most),
  );
  return placed.filter((tile) => shown.has(tile));
}

/** `choose(id)`: shows the log of a task. */
export function createTasksView({ live, choose }) {
  const usage = createUsage(live);
  const nameColumn = {
    key: "name",
    title: "Task",
    class: "nowrap",
    sortBy: (row) => row.name,
    version: (row) => [row.id, row.name],
    cell: (row) =>
      element(
        "button",
        { class: "plain name", title: "View logs", onclick: () => choose(row.id) },
        element("bdi", {}, row.name),
      ),
  };
  const nodeColumn = {
    key: "node",
    title: "Node",
    class: "nowrap",
    sortBy: (row) => row.node,
    cell: (row) => resourceLink("nodes", row.node, 20),
  };
  const options = {
    keyOf: (row) => row.key,
    pageSize: FEW,
    onRow: (row, tr) => tr.setAttribute("aria-current", String(row.isChosen)),
  };
  const table = createTable({
    ...options,
    label: "Tasks",
    parameter: "sort",
    columns: [
      nameColumn,
      TASK_STATUS_COLUMN,
      nodeColumn,
      {
        key: "usage",
        title: "Usage",
        class: "uses",
        version: (row) => [row.id, row.isRunning],
        cell: (row) => row.isRunning && usage.create(row.id),
      },
      {
        key: "actions",
        title: "Actions",
        class: "actions",
        cell: (row) => row.hasTerminal && terminalLink(row.id, row.fullName),
      },
    ],
  });
  const past = createTable({
    ...options,
    label: "Previous tasks",
    sort: "ended",
    columns: [
      nameColumn,
      {
        key: "status",
        title: "Status",
        class: "status",
        sortBy: (row) => row.state,
        cell: (row) => [badge(row.tone, row.state), note(row.reason)],
      },
      nodeColumn,
      timeColumn("ended", "Ended"),
    ],
  });
  const title = element("h2");
  const earlier = element("details", { hidden: true }, element("summary"), past.element);
  const whole = card(title, table.element, earlier);
  whole.classList.add("tasks");

  function draw(now, tiles, ended, chosen) {
    const present = tiles.filter((tile) => tile.state !== "stops");
    title.textContent = present.length ? count(present.length, "task") : "No tasks";
    const ordered = new Set([...inOrder(tiles, FEW), ...inOrder(tiles)]);
    const inSlot = new Map();
    for (const slot of present.map(slotOf)) inSlot.set(slot, (inSlot.get(slot) ?? 0) + 1);
    table.update([...ordered].map((tile) => rowOf(tile, now, chosen, inSlot.get(slotOf(tile)) > 1)));
    usage.refresh();
    earlier.hidden = !ended.length;
    earlier.firstChild.textContent = count(ended.length, "previous task");
    past.update(ended.map((task) => pastRowOf(task, now, chosen)));
  }

  return { element: whole, draw, leave: usage.close };
}

function rowOf(tile, now, chosen, sharesSlot) {
  const isRunning = tile.task.state === "running" && tile.state !== "unheard";
  const status = getTaskStatus(tile, sinceOf(tile, now.heard));
  if (sharesSlot && tile.state === "serves") status.details.push("Serving traffic");
  return {
    key: tile.task.slot && tile.state !== "stops" && !sharesSlot ? tile.task.slot : tile.id,
    id: tile.id,
    name: shortened(tile.name, LONGEST) + plain(tile.end),
    fullName: tile.name + tile.end,
    node: tile.node && nodeName(now, tile.node),
    status,
    isRunning,
    isChosen: chosen === tile.id,
    hasTerminal: isRunning && mayDeploy(now.services.get(tile.service)?.Spec),
  };
}

function pastRowOf(task, now, chosen) {
  return {
    key: task.id,
    id: task.id,
    name: plain(`${task.name}.${task.slot || nodeName(now, task.node)}`),
    node: task.node && nodeName(now, task.node),
    state:
      task.idle && task.state === "shutdown" ? "canceled before starting" : (ENDED[task.state] ?? task.state),
    tone:
      { complete: "success", failed: "danger", rejected: "danger", orphaned: "warning" }[task.state] ??
      "neutral",
    reason: task.reason || (task.exit ? `exit ${task.exit}` : ""),
    ended: timeOf(task.since, now.heard),
    isChosen: chosen === task.id,
  };
}
