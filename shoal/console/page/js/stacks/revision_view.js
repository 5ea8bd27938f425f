// The cards on a stack's page with its current deployment and its revisions.

import { deeds } from "../deeds.js";
import { element } from "../dom.js";
import { mayDeployStack } from "../rights.js";
import { renew } from "../service/rows.js";
import { badge } from "../ui/badge.js";
import { nameText, note, resourceLink, timeColumn, timeOf } from "../ui/cells.js";
import { emptyState, pageHeader } from "../ui/layout.js";
import { createTable } from "../ui/table.js";
import { clock, plain, sentence, series, when } from "../words.js";
import { showDiff } from "./revision_diff.js";
import { watchRevisions } from "./revision_watch.js";
import {
  OUTCOMES,
  commitLine,
  describeFailure,
  describeSource,
  outcomeBadge,
  summarize,
} from "./revisions.js";
import { createRollbackForm } from "./rollback.js";

/** @typedef {import("./revisions.js").Revision} Revision */
/** @typedef {import("./revision_watch.js").Progress} Progress */
/**
 * @typedef {Revision & {summary: string, created: unknown, isLatest: boolean, isDegraded: boolean}} RevisionRow
 */

/** @type {Record<string, [import("../ui/badge.js").Tone, string]>} In sort order, the worst first. */
const PROGRESS_STATES = {
  failed: ["danger", "Failed"],
  degraded: ["warning", "Degraded"],
  paused: ["warning", "Paused"],
  awaiting_promotion: ["warning", "Awaiting promotion"],
  waiting: ["neutral", "Waiting"],
  progressing: ["info", "In progress"],
  healthy: ["success", "Healthy"],
};

/** @type {import("../ui/table.js").Column<import("./revision_watch.js").ServiceProgress>[]} */
const PROGRESS_COLUMNS = [
  {
    key: "name",
    title: "Service",
    sortBy: (row) => row.Name,
    cell: (row) => resourceLink("services", row.Name),
  },
  {
    key: "state",
    title: "Status",
    class: "status",
    sortBy: (row) => Object.keys(PROGRESS_STATES).indexOf(row.State),
    cell: (row) => badge(...(PROGRESS_STATES[row.State] ?? ["neutral", row.State])),
  },
  {
    key: "updated",
    title: "Updated",
    class: "nowrap",
    cell: (row) => (row.IsRolledBack ? "Rolled back" : `${row.Updated}/${row.Desired}`),
  },
  {
    key: "healthy",
    title: "Healthy",
    class: "nowrap",
    cell: ({ Healthy: value, Desired: max }) => [
      `${value}/${max}`,
      max > 0 && element("progress", { value, max, "aria-hidden": "true" }),
    ],
  },
  {
    key: "details",
    title: "Details",
    class: "wide",
    cell: (row) => note(row.State !== "healthy" && row.Message && sentence(row.Message)),
  },
];

/** @type {import("../ui/table.js").Column<RevisionRow>[]} */
const REVISION_COLUMNS = [
  {
    key: "revision",
    title: "Revision",
    class: "nowrap",
    sortBy: (row) => row.Revision,
    cell: (row) => [
      element("b", {}, row.Revision),
      row.IsCurrent && element("span", { class: "soft" }, " current"),
      !row.IsCurrent && row.Outcome === "live" && element("span", { class: "soft" }, " live"),
    ],
  },
  {
    key: "outcome",
    title: "Outcome",
    class: "status",
    sortBy: (row) => Object.keys(OUTCOMES).indexOf(row.State),
    cell: (row) => outcomeBadge(row, row.isDegraded),
  },
  {
    key: "summary",
    title: "Summary",
    class: "wide",
    cell: (row) => [
      commitLine(row),
      plain(row.summary),
      note(row.State === "failed" && describeFailure(row)),
      note(row.RolledBackBy > 0 && `Rolled back by revision ${row.RolledBackBy}.`),
      note(!row.RolledBackBy && row.Outcome === "rolled back" && "Its services rolled themselves back."),
    ],
  },
  {
    key: "author",
    title: "Author",
    sortBy: (row) => row.User || row.Author,
    cell: ({ User: user, Author: author }) =>
      user ? [nameText(user, 28), note(author && `as ${author}`)] : author && nameText(author, 28),
  },
  {
    key: "source",
    title: "Source",
    sortBy: describeSource,
    cell: (row) => plain(describeSource(row)),
  },
  { ...timeColumn("created", "Created"), sortBy: undefined },
];

/**
 * Create both cards, and keep them up to date until `end` is called.
 * @param {{api: import("./revisions.js").Api, model: any, stack: string}} context
 */
export function createRevisionView(context) {
  const { api, stack } = context;
  const mayRollBack = mayDeployStack(stack);
  /** @type {Revision[]} */
  let revisions = [];
  let isDegraded = false;
  /** @type {import("./summary.js").Summary["revisions"][number] | undefined} */
  let serving;
  let updateHeading = () => {};

  const heading = element("div");
  const buttons = element("div");
  const progressTable = createTable({
    label: "Deployment progress",
    columns: PROGRESS_COLUMNS,
    keyOf: (row) => row.Name,
    sort: "name",
  });
  const revisionTable = createTable({
    label: "Revisions",
    columns: REVISION_COLUMNS,
    keyOf: (row) => row.Revision,
    sort: "-revision",
    actions: ({ Revision: number, isLatest }) => [
      {
        name: "Changes",
        of: `revision ${number}`,
        act: async () =>
          showDiff(
            history,
            context,
            number,
            revisions.map((row) => row.Revision),
          ),
      },
      mayRollBack && !isLatest && { ...rollbackAction(number), of: `revision ${number}` },
    ],
  });
  /** @type {HTMLElement} */
  const current = element(
    "section",
    { class: "card deployment", "aria-label": "Current deployment", hidden: true },
    pageHeader(heading, buttons),
    progressTable.element,
  );
  const empty = emptyState("No revisions", "Shoal records one each time that it deploys the stack.");
  /** @type {HTMLElement} */
  const history = element("div", {}, revisionTable.element, empty);

  /** @param {number} to */
  function rollbackAction(to) {
    const getVersion = () => `${revisions[0]?.Revision} ${revisions[0]?.CreatedAt}`;
    return {
      name: "Roll back",
      ask: (/** @type {() => void} */ renewForm) =>
        createRollbackForm({ api, stack, getVersion, onRollback: watch.refresh }, to, renewForm),
    };
  }

  const watch = watchRevisions(context, ({ revisions: saved, drift, progress }) => {
    revisions = drift ? [drift, ...saved] : saved;
    const [revision] = saved;
    const now = Date.now();
    current.hidden = !revision;
    empty.hidden = Boolean(revision);
    revisionTable.update(
      revisions.map((row) => ({
        ...row,
        isLatest: row === revisions[0],
        isDegraded: isDegraded && row === revisions[0],
        summary: summarize(stack, row),
        created: timeOf(row.CreatedAt, now),
      })),
    );
    progressTable.update(progress?.Services.filter((service) => service.IsChanged) ?? []);
    if (!revision) return;
    const age = when(Date.parse(revision.CreatedAt), now);
    const notes = progress && revision.State === "running" ? describePendingWork(progress) : [];
    const reverted = progress?.Services.filter((row) => row.IsRolledBack).map((row) => row.Name) ?? [];
    if (reverted.length) notes.push(`Rolled back to the previous version: ${series(reverted)}.`);
    if (drift) notes.push(`Manual changes since this revision: ${summarize(stack, drift)}`);
    updateHeading = () => {
      const earlier = revision.State !== "successful" && serving?.number !== revision.Revision && serving;
      const all = earlier ? [describeServing(earlier), ...notes] : notes;
      const message = describeFailure(revision).toLowerCase();
      const advice = (progress?.WaysOut ?? []).filter((line) => !message.includes(line.toLowerCase()));
      renew(heading, [revision, age, all, isDegraded, advice], () => [
        renderHeading(stack, revision, age, all, isDegraded),
        advice.length > 0 && element("ul", { class: "ways-out" }, advice.map(renderAdvice)),
      ]);
    };
    updateHeading();
    const releases = revisions.filter((row) => !row.IsForRun);
    const hasTarget = mayRollBack && releases.slice(1).some((row) => row.State === "successful");
    renew(buttons, hasTarget, () => hasTarget && deeds([rollbackAction(0)]));
  });
  return {
    current,
    history,
    end: watch.end,
    /** @param {boolean} value Whether a service has a problem now, whatever the outcome of its deployment. */
    setDegraded(value) {
      if (value !== isDegraded) watch.refresh();
      isDegraded = value;
      updateHeading();
    },
    /** @param {typeof serving} value The revision that serves, which is shown if it is not the current one. */
    setServing(value) {
      serving = value;
      updateHeading();
    },
  };
}

/** @param {import("./summary.js").Summary["revisions"][number]} revision */
const describeServing = ({ state, commit, age }) => `${state}${commit && ` (${commit})`}, ${age}.`;

/** @param {string} command */
function renderCommand(command) {
  const [, service] = command.match(/^shoal service update --continue (\S+)$/) ?? [];
  if (!service) return element("code", {}, plain(command));
  return element("a", { href: `/services/${encodeURIComponent(service)}` }, plain(`“Resume” for ${service}`));
}

/** @param {string} text A sentence whose commands are in backticks. Those with a button are replaced. */
const renderAdvice = (text) =>
  element(
    "li",
    {},
    `${text.replace(/run `shoal (?!service|[^`]*--to)[^`]*\brollback\b[^`]*`/, "select “Roll back”")}.`
      .split("`")
      .map((part, at) => (at % 2 ? renderCommand(part) : plain(part))),
  );

/**
 * Return sentences about what a running deployment does next.
 * @param {Progress} progress
 */
function describePendingWork({
  PendingRestarts: restarts,
  Deadline: deadline,
  RollbackOnFailure: rollsBack,
}) {
  return [
    ...restarts.map(({ Service: service, After: after }) => `${service} restarts after ${series(after)}.`),
    deadline ? `Fails at ${clock(deadline)} unless it makes progress.` : "",
    rollsBack ? "Rollback on failure is enabled." : "",
  ].filter(Boolean);
}

/**
 * @param {string} stack
 * @param {Revision} revision
 * @param {string} age
 * @param {string[]} notes
 * @param {boolean} isDegraded
 */
function renderHeading(stack, revision, age, notes, isDegraded) {
  const origin = [describeSource(revision), revision.User || revision.Author, age]
    .filter(Boolean)
    .join(" · ");
  const failure = describeFailure(revision);
  return [
    element(
      "div",
      { class: "title" },
      element("h2", {}, `Revision ${revision.Revision}`),
      outcomeBadge(revision, isDegraded),
    ),
    commitLine(revision),
    element(
      "p",
      {},
      plain(summarize(stack, revision)),
      " ",
      element("span", { class: "soft" }, plain(origin)),
    ),
    failure !== "" && element("p", { class: "failed" }, plain(failure)),
    notes.length > 0 && element("p", { class: "soft" }, plain(notes.join(" "))),
  ];
}
