// Follows the summary of a stack. The console's server words it, with the same code as `shoal status`.

import { path } from "../api.js";
import { createAsking } from "../nodes/asking.js";

/** Milliseconds between requests. */
const INTERVALS = { changing: 2000, idle: 10_000 };

/**
 * @typedef {object} ServiceSummary
 * @property {string} id
 * @property {string} nodes
 * @property {string} requests
 * @property {string[]} rollout
 * @property {{name: string, label: string, backup: string}[]} volumes
 */

/**
 * @typedef {object} Summary
 * @property {{number: number, state: string, commit: string, age: string}[]} revisions The serving one first.
 * @property {ServiceSummary[]} services
 * @property {string[]} notes
 */

/**
 * Call `onUpdate` whenever `now` has changed, until `end` is called.
 * @param {import("./revisions.js").Api} api
 * @param {string} stack
 * @param {() => void} onUpdate
 */
export function watchSummary(api, stack, onUpdate) {
  /** @type {Summary} */
  let summary = { revisions: [], services: [], notes: [] };
  /** @type {string | undefined} */
  let version;
  let isStale = false;
  /** @type {ReturnType<typeof setTimeout> | undefined} */
  let timer;
  const polling = createAsking(
    () => api.get(path`/stacks/${stack}/summary`),
    () => (summary.services.some(({ rollout }) => rollout.length) ? INTERVALS.changing : INTERVALS.idle),
    (/** @type {Summary | undefined} */ latest) => {
      summary = latest ?? summary;
      onUpdate();
    },
  );
  return {
    get now() {
      return summary;
    },
    /**
     * Request the summary soon if the state that the page knows of has changed.
     * @param {unknown} state
     */
    follow(state) {
      const previous = version;
      version = JSON.stringify(state);
      if (previous === undefined || previous === version || isStale) return;
      isStale = true;
      timer = setTimeout(() => {
        isStale = false;
        polling.again();
      }, 500);
    },
    end() {
      clearTimeout(timer);
      polling.end();
    },
  };
}
