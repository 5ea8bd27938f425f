// Lists the tasks on a node with their usage.

import { element } from "../dom.js";
import { sinceOf } from "../map/tiles.js";
import { mayDeploy } from "../rights.js";
import { bytes, count, plain, shortened } from "../words.js";
import { TASK_STATUS_COLUMN, getTaskStatus, terminalLink } from "../ui/cells.js";
import { card } from "../ui/layout.js";
import { createTable, sortRows } from "../ui/table.js";

const COLUMNS = [
  {
    key: "name",
    title: "Task",
    sortBy: (row) => row.service + row.end,
    cell: ({ id, service, end }) =>
      element(
        "a",
        { href: `/services/${encodeURIComponent(service)}?task=${encodeURIComponent(id)}` },
        element("bdi", {}, shortened(service, 28) + plain(end)),
      ),
  },
  TASK_STATUS_COLUMN,
  {
    key: "cpu",
    title: "CPU",
    class: "number",
    sortBy: ({ use }) => use?.NanoCPUs,
    cell: ({ use }) => use && (use.NanoCPUs / 1e9).toFixed(2),
  },
  {
    key: "memory",
    title: "Memory",
    class: "number",
    sortBy: ({ use }) => use?.MemoryBytes,
    cell: ({ use }) => use && bytes(use.MemoryBytes),
  },
  {
    key: "actions",
    title: "Actions",
    class: "actions",
    cell: (row) => row.hasTerminal && terminalLink(row.id, row.service + row.end),
  },
];

export function createNodeTasks() {
  const title = element("h2");
  const table = createTable({
    label: "Tasks",
    columns: COLUMNS,
    keyOf: (row) => row.id,
    sort: "status",
    parameter: "sort",
  });
  const whole = card(title, table.element);
  whole.classList.add("tasks");
  return {
    element: whole,
    /** `uses`: the usage by task ID, from `GET /shoal/usage`. */
    draw(now, tiles, uses) {
      title.textContent = tiles.length ? count(tiles.length, "task") : "No tasks";
      const rows = tiles.map((tile) => {
        const isRunning = tile.task.state === "running" && tile.state !== "unheard";
        return {
          id: tile.id,
          service: tile.name,
          end: tile.end,
          status: getTaskStatus(tile, sinceOf(tile, now.heard)),
          use: isRunning ? uses.get(tile.id)?.InUse : undefined,
          hasTerminal: isRunning && mayDeploy(now.services.get(tile.service)?.Spec),
        };
      });
      table.update(sortRows(rows, (row) => row.service + row.end));
    },
  };
}
