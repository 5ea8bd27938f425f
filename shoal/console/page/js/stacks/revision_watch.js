// Follows a stack's revisions and the progress of the current one. No event reports them, so it polls.
//
// It reads them from the stack list, which also responds if the stack was removed.

import { path } from "../api.js";
import { createAsking } from "../nodes/asking.js";
import { LABEL } from "./stacks.js";

/** Milliseconds between requests. */
const INTERVALS = { deploying: 1000, idle: 5000 };

/** @typedef {import("./revisions.js").Revision} Revision */

/**
 * @typedef {object} ServiceProgress
 * @property {string} Name
 * @property {string} State
 * @property {number} Desired
 * @property {number} Updated
 * @property {number} Healthy
 * @property {string} Message
 * @property {boolean} IsChanged
 * @property {boolean} [IsRolledBack]
 */

/**
 * @typedef {object} Progress
 * @property {string | null} Deadline
 * @property {boolean} RollbackOnFailure
 * @property {{Service: string, After: string[]}[]} PendingRestarts
 * @property {ServiceProgress[]} Services
 * @property {string[]} [WaysOut] For a hold: its reason, the version that answers, and how to go on.
 */

/**
 * @typedef {object} History
 * @property {Revision[]} revisions Newest first.
 * @property {Revision} [drift] The manual changes since the current revision.
 * @property {Progress} [progress] Of the current revision, unless it was successful.
 */

/**
 * Return a value that changes whenever one of the services is created, updated or removed.
 * @param {Iterable<any>} services
 */
const versionOfServices = (services) =>
  [...services].map((service) => `${service.ID}:${service.Version?.Index}`).join();

/**
 * Call `onUpdate` with the stack's history until `end` is called. After a failed request, the last one stays.
 * @param {{api: import("./revisions.js").Api, model: any, stack: string}} context
 * @param {(history: History) => void} onUpdate
 */
export function watchRevisions({ api, model, stack }, onUpdate) {
  /** @type {History} */
  let history = { revisions: [] };
  /** @type {string | undefined} */
  let servicesVersion;

  /** @returns {Promise<History>} */
  async function fetchHistory() {
    /** @type {{Name: string, Revisions?: Revision[], Drift?: Revision, Progress?: Progress}[]} */
    const stacks = await api.get(path`/shoal/stacks?history=${stack}`);
    const found = stacks.find(({ Name: name }) => name === stack);
    return { revisions: found?.Revisions ?? [], drift: found?.Drift, progress: found?.Progress };
  }

  const polling = createAsking(
    fetchHistory,
    () => (history.revisions[0]?.State === "running" ? INTERVALS.deploying : INTERVALS.idle),
    (/** @type {History | undefined} */ latest) => latest && onUpdate((history = latest)),
  );
  // Most deployments change a service, which the event stream does report.
  const stopListening = model.listen((/** @type {any} */ now) => {
    const own = [...now.services.values()].filter((service) => service.Spec.Labels?.[LABEL] === stack);
    const previous = servicesVersion;
    servicesVersion = versionOfServices(own);
    if (previous !== undefined && previous !== servicesVersion) polling.again();
  });
  return {
    refresh: polling.again,
    end() {
      polling.end();
      stopListening();
    },
  };
}
