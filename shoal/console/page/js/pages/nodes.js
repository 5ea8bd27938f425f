// The table of all nodes with their state, resources and usage, and the command for adding one.

import { createDay } from "../day.js";
import { element } from "../dom.js";
import { tilesOf } from "../map/tiles.js";
import { createAsking } from "../nodes/asking.js";
import { joinDeeds } from "../nodes/join.js";
import { labelTexts } from "../nodes/labels.js";
import { EVERY, drawLoad, loadOf, sizeOf } from "../nodes/load.js";
import { STANDINGS, TONES, addressOf, inOrder, nameOf, roleOf, standingOf } from "../nodes/standing.js";
import { badge } from "../ui/badge.js";
import { nameText } from "../ui/cells.js";
import { createListPage } from "../ui/list_page.js";

const COLUMNS = [
  {
    key: "name",
    title: "Name",
    sortBy: (row) => row.name,
    cell: (row) => element("a", { href: row.address }, nameText(row.name)),
  },
  {
    key: "status",
    title: "Status",
    class: "status",
    sortBy: (row) => Object.keys(STANDINGS).indexOf(row.state),
    cell: (row) => badge(TONES[row.state], row.status),
  },
  { key: "role", title: "Role", class: "nowrap", sortBy: (row) => row.role, cell: (row) => ROLES[row.role] },
  { key: "tasks", title: "Tasks", class: "number", sortBy: (row) => row.tasks, cell: (row) => row.tasks },
  usageColumn("CPU"),
  usageColumn("Memory"),
  {
    key: "labels",
    title: "Labels",
    class: "optional",
    cell: (row) => row.labels.map((label) => element("span", { class: "tag" }, nameText(label))),
  },
];
const ROLES = { leader: "Manager (leader)", manager: "Manager", worker: "Worker" };

function usageColumn(name) {
  const find = (row) => row.loads.find((load) => load.name === name);
  return {
    key: name.toLowerCase(),
    title: name,
    sortBy: (row) => find(row)?.used,
    cell: (row) => (find(row) ? drawLoad(find(row)) : element("span", { class: "soft" }, row.size[name])),
  };
}

/**
 * Return the content of a row, with the text for the search. `isOneOfSeveral`: several hosts have this name,
 * so the address has the ID. Pure.
 */
export function rowOf(node, tiles, now, isOneOfSeveral = false) {
  const standing = standingOf(node, tiles, now);
  const labels = labelTexts(node.Spec.Labels);
  const role = roleOf(node) || "worker";
  return {
    id: node.ID,
    name: nameOf(node),
    address: isOneOfSeveral ? `/nodes/${node.ID}` : addressOf(node),
    role,
    state: standing.state,
    status: STANDINGS[standing.state],
    tasks: tiles.length,
    labels,
    size: sizeOf(node.Description?.Resources),
    text: [nameOf(node), role, STANDINGS[standing.state], ...labels, node.ID, node.Status.Addr]
      .join(" ")
      .toLowerCase(),
  };
}

export function show(root, context) {
  const { model, api } = context;
  const page = createListPage(root, context, {
    noun: "node",
    description: "The hosts in this cluster.",
    actions: joinDeeds({ api }),
    placeholder: "Filter by name, role, status or label",
    statuses: Object.values(STANDINGS).filter((status) => status !== STANDINGS.ready),
    table: { columns: COLUMNS, keyOf: (row) => row.id },
  });
  const day = createDay({
    api,
    path: "/shoal/load",
    nameOf: (service) => model.now.services.get(service)?.Spec.Name ?? "(removed service)",
  });
  root.append(day.element);
  let loads = new Map();

  function draw(now = model.now) {
    if (!now.heard) return;
    const tiles = Map.groupBy(tilesOf(now), (tile) => tile.node);
    const named = Map.groupBy(now.nodes.values(), nameOf);
    const rows = inOrder(now.nodes.values()).map((node) => {
      const row = rowOf(node, tiles.get(node.ID) ?? [], now.heard, named.get(nameOf(node)).length > 1);
      return { ...row, loads: (row.state !== "down" && loads.get(row.id)) || [] };
    });
    page.update(rows);
  }

  const asking = createAsking(
    () => api.get("/shoal/usage?tasks=0"),
    EVERY,
    (usage) => {
      loads = new Map(usage?.Nodes.map((one) => [one.ID, loadOf(one)]));
      draw();
    },
  );
  const end = model.listen(draw);
  draw();
  return () => {
    end();
    asking.end();
    day.leave();
  };
}
