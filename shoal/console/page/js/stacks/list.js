// The table of all stacks, with the state of their services and of their current deployment.

import { element } from "../dom.js";
import { createStatus } from "../map/status.js";
import { tilesOf } from "../map/tiles.js";
import { createAsking } from "../nodes/asking.js";
import { mayChange } from "../rights.js";
import { paced } from "../service/rows.js";
import { hostLinks, hostsOf } from "../service/sites.js";
import { STANDINGS, TONES } from "../service/standing.js";
import { badge } from "../ui/badge.js";
import { note, resourceLink, timeColumn, timeOf } from "../ui/cells.js";
import { createListPage } from "../ui/list_page.js";
import { sortRows } from "../ui/table.js";
import { plain, sentence } from "../words.js";
import { stateOf } from "./repository.js";
import { OUTCOMES, describeSource, outcomeBadge } from "./revisions.js";
import { isDegraded, stacksOf } from "./stacks.js";

/** Milliseconds between requests for the stack list. No event reports deployments or commits. */
const INTERVALS = { deploying: 1000, idle: 5000 };

/** @typedef {import("./revisions.js").Revision} Revision */
/** @typedef {{Name: string, Services: number, Repository?: any, Deployment?: Revision}} ApiStack */

/**
 * @typedef {object} Row
 * @property {string} name
 * @property {keyof typeof STANDINGS} state
 * @property {string} status
 * @property {string[]} details
 * @property {Record<string, string>} hosts
 * @property {number} services
 * @property {number} tasks
 * @property {Revision} [deployment]
 * @property {boolean} hasProblem
 * @property {string} source
 * @property {unknown} deployed
 * @property {string} text
 */

/** @type {import("../ui/table.js").Column<Row>[]} */
const COLUMNS = [
  {
    key: "name",
    title: "Name",
    sortBy: (row) => row.name,
    cell: (row) => [resourceLink("stacks", row.name), hostLinks(row.hosts)],
  },
  {
    key: "status",
    title: "Status",
    class: "status",
    sortBy: (row) => Object.keys(STANDINGS).indexOf(row.state),
    cell: (row) => [stackBadge(row.state), row.details.map(note)],
  },
  {
    key: "services",
    title: "Services",
    class: "number",
    sortBy: (row) => row.services,
    cell: (row) => row.services,
  },
  {
    key: "tasks",
    title: "Tasks",
    class: "number optional",
    sortBy: (row) => row.tasks,
    cell: (row) => row.tasks,
  },
  {
    key: "deployment",
    title: "Deployment",
    class: "nowrap",
    sortBy: ({ deployment }) => deployment && Object.keys(OUTCOMES).indexOf(deployment.State),
    cell: ({ deployment, hasProblem }) =>
      deployment && [
        outcomeBadge(deployment, hasProblem),
        element("span", { class: "soft" }, ` revision ${deployment.Revision}`),
      ],
  },
  {
    key: "source",
    title: "Source",
    class: "optional",
    sortBy: (row) => row.source,
    cell: (row) => plain(row.source),
  },
  { ...timeColumn("deployed", "Deployed"), class: "nowrap optional" },
];

/** @param {keyof typeof STANDINGS} state */
export const stackBadge = (state) =>
  badge(/** @type {import("../ui/badge.js").Tone} */ (TONES[state]), STANDINGS[state]);

/**
 * Return a row for each stack that has services or syncs from a repository. Pure.
 * @param {any} now The model.
 * @param {ApiStack[]} listed
 * @param {any} [status] The cluster status.
 * @returns {Row[]}
 */
export function buildRows(now, listed, status) {
  const byName = new Map(listed.map((stack) => [stack.Name, stack]));
  const running = new Map(stacksOf(now, tilesOf(now), status).map((stack) => [stack.name, stack]));
  const synced = listed.filter((stack) => stack.Repository).map((stack) => stack.Name);
  return [...new Set([...running.keys(), ...synced])].map((name) => {
    const { Repository: repository, Deployment: deployment } = byName.get(name) ?? {};
    const stack = running.get(name);
    const sync = stateOf(repository);
    /** @type {keyof typeof STANDINGS} */
    const state = /** @type {any} */ (stack?.state) ?? (sync?.failed ? "failed" : "starts");
    /** @type {{id: string, tiles: unknown[]}[]} */
    const services = stack?.services ?? [];
    const hosts = hostsOf(services.map(({ id }) => now.services.get(id)));
    const details = stack
      ? [state !== "serves" && services.length > 1 && stack.text, sync?.failed && sync.text]
      : [sync?.text ?? "no services yet"];
    const source = deployment ? describeSource(deployment) : repository ? "Git" : "";
    return {
      name,
      state,
      status: STANDINGS[state],
      details: details.filter(Boolean).map(sentence),
      hosts,
      services: services.length,
      tasks: services.reduce((sum, service) => sum + service.tiles.length, 0),
      deployment,
      hasProblem: Boolean(stack?.services.some(isDegraded)),
      source,
      deployed: deployment && timeOf(deployment.CreatedAt, now.heard),
      text: [
        name,
        STANDINGS[state],
        deployment && OUTCOMES[deployment.State]?.[1],
        source,
        ...Object.keys(hosts),
      ]
        .join(" ")
        .toLowerCase(),
    };
  });
}

/**
 * Render the page. Returns the function that stops its updates.
 * @param {HTMLElement} root
 * @param {any} context
 */
export function showStackList(root, context) {
  const { api, model } = context;
  const page = createListPage(root, context, {
    noun: "stack",
    description: "Applications deployed from a Compose file, a stack file or a Git repository.",
    actions:
      mayChange &&
      element(
        "div",
        { class: "buttons" },
        element("a", { class: "button", href: "/stacks?deploy=" }, "Deploy stack"),
        element("a", { class: "button main", href: "/run" }, "Deploy an app"),
      ),
    placeholder: "Filter by name, host, status or source",
    emptyHint: "A stack is a group of services, networks, secrets and configs defined in one file.",
    statuses: Object.values(STANDINGS).filter((status) => status !== STANDINGS.serves),
    table: { columns: COLUMNS, keyOf: (row) => row.name, sort: "name" },
  });
  /** @type {ApiStack[]} */
  let listed = [];

  function render() {
    if (model.now.heard) page.update(sortRows(buildRows(model.now, listed, status.now), (row) => row.name));
  }

  const status = createStatus(context, render);
  const stopListening = model.listen(paced(render));
  const polling = createAsking(
    () => api.get("/shoal/stacks"),
    () =>
      listed.some((stack) => stack.Deployment?.State === "running") ? INTERVALS.deploying : INTERVALS.idle,
    (/** @type {ApiStack[] | undefined} */ latest) => {
      listed = latest ?? listed;
      render();
    },
  );
  render();
  return () => {
    stopListening();
    polling.end();
    status.end();
  };
}
