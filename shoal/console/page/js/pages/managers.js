// The managers: the leader, the connected ones, how far each is behind, and how many may fail.

import { element } from "../dom.js";
import { createAsking } from "../nodes/asking.js";
import { joinDeeds } from "../nodes/join.js";
import { behindText, managersOf } from "../nodes/managers.js";
import { renew } from "../service/rows.js";
import { plain } from "../words.js";
import { badge } from "../ui/badge.js";
import { resourceLink } from "../ui/cells.js";
import { pageHeader } from "../ui/layout.js";
import { createTable } from "../ui/table.js";

/** Milliseconds between two requests, as no event reports the managers' connections. */
const EVERY = 2000;
const STATES = {
  leads: ["success", "Leader"],
  follows: ["success", "Follower"],
  unheard: ["danger", "Unreachable"],
};
const COLUMNS = [
  { key: "name", title: "Name", sortBy: (row) => row.name, cell: (row) => resourceLink("nodes", row.name) },
  {
    key: "status",
    title: "Status",
    class: "status",
    sortBy: (row) => Object.keys(STATES).indexOf(row.state),
    cell: (row) => badge(...STATES[row.state]),
  },
  { key: "address", title: "Address", sortBy: (row) => row.address, cell: (row) => plain(row.address ?? "") },
  { key: "log", title: "Raft log", sortBy: (row) => row.behind, cell: (row) => behindText(row.behind) },
];

export function show(root, { model, api }) {
  const stands = element("p", { class: "stands" });
  const table = createTable({
    label: "Managers",
    columns: COLUMNS,
    keyOf: (row) => row.id,
    sort: "name",
    parameter: "sort",
  });
  root.append(
    pageHeader([element("h1", {}, "Managers"), stands], joinDeeds({ api }, ["Manager"])),
    table.element,
  );
  let nodes;

  function draw(now = model.now) {
    if (!now.heard) return;
    const { rows, text, alarm } = managersOf(nodes ?? now.nodes.values());
    stands.classList.toggle("failed", alarm);
    stands.classList.toggle("soft", !alarm);
    renew(stands, text, () => plain(text));
    table.update(rows);
  }

  const asking = createAsking(
    () => api.get("/nodes"),
    EVERY,
    (answer) => {
      nodes = answer ?? nodes;
      draw();
    },
  );
  const end = model.listen(draw);
  draw();
  return () => {
    end();
    asking.end();
  };
}
