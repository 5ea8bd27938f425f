// The form that previews a rollback with a dry run, and then performs it.

import { path } from "../api.js";
import { element } from "../dom.js";
import { plain, sentence } from "../words.js";
import { drawSteps } from "./plan_view.js";
import { toPlanSteps } from "./revisions.js";

/**
 * @typedef {object} RollbackResult
 * @property {number} Revision
 * @property {number} RolledBackTo
 * @property {boolean} Changed
 * @property {import("./revisions.js").Step[]} Steps
 * @property {string[]} Warnings
 */

/**
 * @typedef {object} RollbackContext
 * @property {import("./revisions.js").Api} api
 * @property {string} stack
 * @property {() => string} getVersion Changes with the stack, which outdates the preview.
 * @property {() => Promise<void>} onRollback
 */

const VOLUME_NOTICE = "Volume contents are not restored.";

/**
 * Return the form for `deeds`.
 * @param {RollbackContext} context
 * @param {number} to A revision, or 0 for the last successful one before the current one.
 * @param {() => void} renew Renders the form again.
 */
export function createRollbackForm({ api, stack, getVersion, onRollback }, to, renew) {
  const url = path`/shoal/stacks/${stack}/rollback`;
  const details = element("div", { class: "rollback-preview" });
  // Retrying after a lost response must not roll back twice. `randomUUID` would need a secure context.
  const key = crypto.getRandomValues(new Uint32Array(4)).join("-");
  /** @type {string | undefined} */
  let version;
  /** @type {RollbackResult | undefined} */
  let preview;
  let problem = "";

  /** @param {string} requested */
  async function loadPreview(requested) {
    version = requested;
    preview = undefined;
    problem = "";
    /** @type {RollbackResult | Error} */
    const result = await api.post(url, { To: to, DryRun: true }).catch((error) => error);
    if (version !== requested) return;
    if (result instanceof Error) problem = result.message;
    else preview = result;
    details.replaceChildren(...(preview?.Changed ? renderPreview(preview) : []));
    if (details.isConnected) renew();
  }

  return {
    fields: [details],
    plan() {
      if (version !== getVersion()) loadPreview(getVersion());
      if (problem) return { will: element("span", { class: "failed" }, plain(sentence(problem))) };
      if (!preview) return { will: "Loading preview…" };
      const target = `revision ${preview.RolledBackTo}`;
      if (!preview.Changed) return { will: `The stack already matches ${target}.` };
      return {
        will: [
          `This creates a new revision with the services, configs and secret versions of ${target}. `,
          element("b", {}, VOLUME_NOTICE),
        ],
        name: `Roll back to ${target}`,
        danger: true,
      };
    },
    async act() {
      if (!preview) throw new Error("The stack has changed. Review the updated preview.");
      /** @type {RollbackResult} */
      const result = await api.post(url, { To: preview.RolledBackTo, IdempotencyKey: key });
      await onRollback();
      return result.Changed
        ? `Revision ${result.Revision} restores revision ${result.RolledBackTo}.`
        : `The stack already matches revision ${result.RolledBackTo}.`;
    },
  };
}

/** @param {RollbackResult} preview */
const renderPreview = ({ Steps: steps, Warnings: warnings }) =>
  [
    ...drawSteps(toPlanSteps(steps, { isPreview: true })),
    ...warnings.map((warning) => element("p", { class: "callout" }, plain(sentence(warning)))),
  ].filter(Boolean);
