// Shows a service's earlier versions as differences, each with a button that restores it.

import { path } from "../api.js";
import { element } from "../dom.js";
import { mayChange, mayDeploy } from "../rights.js";
import { plain } from "../words.js";
import { backTo } from "./acts.js";
import { differences, imageOf, optionsOf, sentence, whole } from "./differences.js";
import { describeOutcome } from "./outcome.js";
import { badge } from "../ui/badge.js";
import { note, timeColumn, timeOf } from "../ui/cells.js";
import { emptyState } from "../ui/layout.js";
import { createTable } from "../ui/table.js";

/** Number of earlier versions that the swarm keeps. */
const KEPT = 10;

/**
 * Return [{version, spec, shoal, at, found}], the newest first. `found`: the changes that the version made.
 * `at`: when it was made, or 0 if unknown. Pure.
 */
export function stepsOf(history, created, networks = new Map(), service = undefined) {
  return history.map((one, place) => {
    const older = history[place + 1];
    return {
      version: one.Version.Index,
      spec: one.Spec,
      shoal: one.Shoal,
      author: one.By,
      revision: one.Revision,
      commit: one.RevisionCommit,
      failure: describeOutcome(history, place, service),
      at: older ? Date.parse(older.ReplacedAt) : history.length <= KEPT ? Date.parse(created) : 0,
      found: older && [...differences(whole(older, networks), whole(one, networks)), ...contents(older, one)],
    };
  });
}

/** Return the secrets and configs that had other content, with their version: {"secret key": 2}. */
function contents({ DataVersions: before = {} }, { DataVersions: after = {} }) {
  return Object.keys(after)
    .filter((name) => name in before && before[name] !== after[name])
    .map((name) => ({
      what: `content of ${name}`,
      before: `version ${before[name]}`,
      after: `version ${after[name]}`,
    }));
}

const COLUMNS = [
  {
    key: "version",
    title: "Version",
    class: "nowrap",
    sortBy: (step) => step.version,
    cell: (step) => [
      element("b", {}, step.version),
      " ",
      step.isCurrent && badge(step.failure ? "neutral" : "success", "Current"),
      step.failure
        ? element("div", {}, badge("danger", step.failure))
        : note(step.revision && `Revision ${step.revision}`),
    ],
  },
  {
    key: "changes",
    title: "Changes",
    class: "wide",
    cell: (step) => changesOf(step).map((text) => element("div", {}, plain(text))),
  },
  { key: "author", title: "Author", class: "nowrap", cell: (step) => plain(step.author ?? "") },
  timeColumn("created", "Created"),
];

function changesOf({ spec, at, found }) {
  if (!found) return [`${at ? "Initial version" : "Oldest retained version"}: ${imageOf(spec)}`];
  return found.length ? found.map(sentence) : ["Redeployed with no changes"];
}

export function createHistoryView({ api, id, model, tasks }) {
  const table = createTable({
    label: "History",
    columns: COLUMNS,
    keyOf: (step) => step.version,
    sort: "-version",
    actions: mayChange ? actionsOf : undefined,
  });
  const problem = element("div");
  let of;
  let steps = [];

  async function read(service) {
    try {
      const history = await api.get(path`/shoal/services/${id}/history`);
      steps = stepsOf(history, service.CreatedAt, model.now.networks, service);
      problem.replaceChildren();
    } catch (refused) {
      steps = [];
      problem.replaceChildren(emptyState("Cannot load the history", plain(refused.message)));
    }
    render();
  }

  function actionsOf({ version, spec, shoal, at, isCurrent, revision, commit }) {
    const release = commit ? `commit ${plain(commit.slice(0, 7))}` : revision && `revision ${revision}`;
    const back =
      !isCurrent && mayDeploy(spec) && backTo({ api, id, model, spec, shoal, version, release, tasks });
    return [back && { ...back, of: at ? new Date(at).toLocaleString("en") : "oldest retained version" }];
  }

  // `latest` changes every row after an update, because the rollback buttons depend on the current version.
  const render = () =>
    table.update(
      steps.map((step, index) => ({
        ...step,
        isCurrent: index === 0,
        latest: steps[0].version,
        created: timeOf(step.at, Date.now()),
      })),
    );

  return {
    element: element("section", { class: "history" }, table.element, problem),
    draw(service) {
      const facts = JSON.stringify([service.Spec, optionsOf(service.Shoal), service.UpdateStatus?.State]);
      if (of !== facts) read(service);
      of = facts;
      render();
    },
  };
}
