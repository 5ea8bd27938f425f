// The table of all services, with a search over all their properties.

import { element } from "../dom.js";
import { createStatus } from "../map/status.js";
import { tilesOf } from "../map/tiles.js";
import { mayChange } from "../rights.js";
import { imageOf } from "../service/differences.js";
import { paced } from "../service/rows.js";
import { hostLinks, hostsOf } from "../service/sites.js";
import { STANDINGS, TONES, asideOf, standingOf } from "../service/standing.js";
import { badge } from "../ui/badge.js";
import { nameText, resourceLink, timeColumn, timeOf } from "../ui/cells.js";
import { createListPage } from "../ui/list_page.js";
import { sortRows } from "../ui/table.js";

const STACK = "com.docker.stack.namespace";
const COLUMNS = [
  {
    key: "name",
    title: "Name",
    sortBy: (row) => row.name,
    cell: (row) => [
      resourceLink("services", row.name),
      row.kind && element("span", { class: "soft" }, ` ${row.kind}`),
    ],
  },
  {
    key: "status",
    title: "Status",
    class: "status",
    sortBy: (row) => Object.keys(STANDINGS).indexOf(row.standing.state),
    cell: (row) => badge(TONES[row.standing.state], row.status),
  },
  {
    key: "replicas",
    title: "Replicas",
    class: "nowrap",
    sortBy: (row) => row.standing.wanted,
    cell: ({ standing, kind }) => [
      `${standing.serve}/${standing.wanted}${kind === "job" ? " completed" : ""}`,
      standing.many > 0 && element("span", { class: "soft" }, `, ${asideOf(standing)}`),
    ],
  },
  {
    key: "stack",
    title: "Stack",
    sortBy: (row) => row.stack,
    cell: (row) => resourceLink("stacks", row.stack, 24),
  },
  {
    key: "image",
    title: "Image",
    class: "optional",
    sortBy: (row) => row.image,
    cell: (row) => nameText(row.image, 56),
  },
  {
    key: "ports",
    title: "Endpoints",
    sortBy: (row) => Object.keys(row.hosts)[0] ?? row.ports[0]?.toString(),
    cell: (row) => [hostLinks(row.hosts), row.ports.join(", ")],
  },
  { ...timeColumn("updated", "Updated"), class: "nowrap optional" },
];

/** Return the content of a row, with the text for the search. Pure. */
export function rowOf(service, tiles, tasks, now, status) {
  const { Spec: spec, Endpoint: { Ports: ports = [] } = {} } = service;
  const standing = standingOf(service, tiles, tasks, status);
  const stack = spec.Labels?.[STACK] ?? "";
  const published = [
    ...new Set(ports.filter((port) => port.PublishedPort).map((port) => port.PublishedPort)),
  ].sort((one, other) => one - other);
  const image = imageOf(spec);
  const kind = spec.Mode?.Global ? "global" : spec.Mode?.ReplicatedJob || spec.Mode?.GlobalJob ? "job" : "";
  return {
    id: service.ID,
    name: spec.Name,
    stack,
    image,
    ports: published,
    hosts: hostsOf([service]),
    updated: timeOf(service.UpdatedAt, now),
    standing,
    status: STANDINGS[standing.state],
    kind,
    text: [
      spec.Name,
      stack,
      image,
      published.join(" "),
      ...Object.keys(service.Shoal?.HostNames ?? {}),
      STANDINGS[standing.state],
      kind,
      service.ID,
    ]
      .join(" ")
      .toLowerCase(),
  };
}

export function show(root, context) {
  const { model } = context;
  const page = createListPage(root, context, {
    noun: "service",
    description: "Replicated and global services, and jobs.",
    actions:
      mayChange &&
      element(
        "div",
        { class: "buttons" },
        element("a", { class: "button main", href: "/run" }, "Deploy an app"),
      ),
    placeholder: "Filter by name, image, endpoint or status",
    emptyHint: mayChange && [
      "Deploy an app from a template, or ",
      element("a", { href: "/stacks?deploy=" }, "deploy a stack"),
      ".",
    ],
    statuses: Object.values(STANDINGS).filter((status) => status !== STANDINGS.serves),
    table: { columns: COLUMNS, keyOf: (row) => row.id, sort: "name" },
  });

  function draw(now) {
    if (!now.heard) return; // before the first answer, the page must not say that there are no services
    const tiles = Map.groupBy(tilesOf(now), (tile) => tile.service);
    const tasks = Map.groupBy(now.tasks.values(), (task) => task.service);
    const rows = [...now.services.values()].map((service) =>
      rowOf(service, tiles.get(service.ID) ?? [], tasks.get(service.ID) ?? [], now.heard, status.now),
    );
    page.update(sortRows(rows, (row) => row.name));
  }

  const status = createStatus(context, () => draw(model.now));
  const end = model.listen(paced(draw));
  draw(model.now);
  if (matchMedia("(min-width: 701px)").matches) page.search.focus();
  return () => {
    end();
    status.end();
  };
}
