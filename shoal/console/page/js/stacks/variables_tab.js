// A project's Variables tab: its stored values, and the form that gives them to the running services.

import { Refused, path } from "../api.js";
import { deeds } from "../deeds.js";
import { element } from "../dom.js";
import { createAsking } from "../nodes/asking.js";
import { renew } from "../service/rows.js";
import { count, few, plain, sentence } from "../words.js";
import { createStoredVariables } from "./stored_variables.js";

/** @typedef {import("./revisions.js").Api} Api */
/** @typedef {import("./stored_variables.js").Stored & {ChangeID: string, IsStackFile?: boolean, IsSynced?: boolean}} Listing */

/**
 * @typedef {object} Outcome
 * @property {{Service: string, Keys: string[], Restarts: boolean}[]} Changes
 * @property {string} ChangeID
 * @property {number} Revision
 * @property {string[]} Warnings
 */

/** Milliseconds between requests. No event reports a change of the stored values. */
const INTERVAL = 3000;

/**
 * Create the tab. It sends requests only while `setOpen` says that it is shown.
 * @param {Api} api
 * @param {string} stack
 */
export function createVariablesTab(api, stack) {
  /** @type {ReturnType<typeof createAsking> | undefined} */
  let polling;
  let changeId = "";
  let isSynced = false;
  const reload = () => void polling?.again();
  const variables = createStoredVariables({ api, onChange: reload });
  const problem = element("p", { class: "soft", role: "status" });
  const summary = element("p");
  const apply = deeds([
    {
      name: "Apply",
      main: true,
      ask: (/** @type {() => void} */ onPreview) =>
        createApplyForm(
          { api, stack, getChangeId: () => changeId, isSynced: () => isSynced, onApply: reload },
          onPreview,
        ),
    },
  ]);
  const waiting = element("div", { class: "callout waiting-variables", hidden: true }, summary, apply);

  /** @param {Listing | Error | undefined} answer */
  function draw(answer) {
    if (!answer) return;
    const listing = answer instanceof Error || answer.IsStackFile ? undefined : answer;
    const reason = answer instanceof Error ? answer.message : "this stack's variables are part of its file";
    const editor = element("a", { href: path`/stacks?deploy=${stack}` }, "Edit the file and its variables");
    renew(problem, listing ? "" : reason, () => !listing && [plain(sentence(reason)), " ", editor]);
    problem.hidden = Boolean(listing);
    variables.draw(stack, listing);
    changeId = listing?.ChangeID ?? "";
    isSynced = Boolean(listing?.IsSynced);
    const keys = listing?.Waiting ?? [];
    summary.textContent = plain(`Some services do not have the latest change of ${few(keys)}.`);
    waiting.hidden = !keys.length;
  }

  return {
    element: element("div", {}, problem, waiting, variables.element),
    /** @param {boolean} isOpen */
    setOpen(isOpen) {
      polling?.end();
      const load = () => api.get(path`/shoal/stacks/${stack}/variables`).catch((error) => error);
      polling = isOpen ? createAsking(load, INTERVAL, draw) : undefined;
    },
  };
}

/**
 * Return the form for `deeds`, which shows a dry run first.
 * @param {{api: Api, stack: string, getChangeId: () => string, isSynced: () => boolean, onApply: () => void}} context
 * @param {() => void} onPreview
 */
function createApplyForm({ api, stack, getChangeId, isSynced, onApply }, onPreview) {
  const url = path`/shoal/stacks/${stack}/variables/apply`;
  const details = element("div");
  /** @type {string | undefined} */
  let requested;
  /** @type {Outcome | Error | undefined} */
  let preview;

  /** @param {string} changeId */
  async function loadPreview(changeId) {
    [requested, preview] = [changeId, undefined];
    /** @type {Outcome | Error} */
    const result = await api.post(url, { DryRun: true }).catch((error) => error);
    if (requested !== changeId) return;
    preview = result;
    details.replaceChildren(...(result instanceof Error ? [] : renderPreview(result, stack)));
    if (details.isConnected) onPreview();
  }

  return {
    fields: [details],
    plan() {
      if (requested !== getChangeId()) loadPreview(getChangeId());
      if (!preview) return { will: "Loading preview…" };
      if (preview instanceof Refused && preview.code === "deployment_required") {
        return { will: renderDetour(stack, /** @type {any} */ (preview.details).reason, isSynced()) };
      }
      if (preview instanceof Error) {
        return { will: element("span", { class: "failed" }, plain(sentence(preview.message))) };
      }
      if (!preview.Changes.length) return { will: "These values are already being rolled out." };
      return {
        will: "Nothing else changes: no image is built, no job runs, and stopped services stay stopped.",
        name: `Update ${count(preview.Changes.length, "service")}`,
      };
    },
    async act() {
      if (!preview || preview instanceof Error) throw new Error("Review the updated preview.");
      try {
        /** @type {Outcome} */
        const result = await api.post(url, { ChangeID: preview.ChangeID, Source: "console" });
        return result.Revision ? `Revision ${result.Revision} has the new values.` : "Nothing had to change.";
      } finally {
        onApply();
      }
    },
  };
}

/**
 * Lead to the deployment that these values need.
 * @param {string} stack
 * @param {string} reason
 * @param {boolean} isSynced
 */
const renderDetour = (stack, reason, isSynced) => [
  element("span", { class: "line" }, plain(`This change needs a deployment, because ${reason}. `)),
  isSynced
    ? element("a", { href: path`/stacks/${stack}` }, "Sync the repository")
    : element("a", { href: path`/stacks?deploy=${stack}` }, "Preview the deployment"),
];

/**
 * @param {Outcome} preview
 * @param {string} stack
 */
const renderPreview = ({ Changes: changes, Warnings: warnings }, stack) => [
  element(
    "ul",
    {},
    changes.map(({ Service: service, Keys: keys, Restarts: restarts }) =>
      element(
        "li",
        {},
        element("b", {}, plain(service.replace(`${stack}_`, ""))),
        plain(` gets ${few(keys)}. ${restarts ? "Its tasks are replaced." : "No task restarts."}`),
      ),
    ),
  ),
  ...warnings.map((warning) => element("p", { class: "warning" }, plain(sentence(warning)))),
];
