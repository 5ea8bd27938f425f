// Says what went wrong with an earlier version of a service, before the user restores it.

import { path } from "../api.js";
import { sentence } from "../words.js";

/**
 * @typedef {object} Version
 * @property {{Index: number}} Version
 * @property {number} [Revision]
 * @property {string} [State]
 * @property {string} [Outcome]
 * @property {string[]} [RollbackWarnings] In the current version, these are about the previous one.
 */

/**
 * Return the failure of an entry in a service's history, or an empty string if none is known. Pure.
 * @param {Version[]} history The newest first.
 * @param {number} index
 * @param {{UpdateStatus?: {State: string}}} [service]
 */
export function describeOutcome(history, index, service) {
  const { Revision: revision, State: state, Outcome: outcome } = history[index] ?? {};
  if (state === "failed") return `Revision ${revision} failed`;
  if (outcome === "rolled back") return `Revision ${revision} was rolled back`;
  if (state === "superseded") return `Revision ${revision} never finished deploying`;
  return index === 1 && service?.UpdateStatus?.State.startsWith("rollback")
    ? "This version was rolled back"
    : "";
}

/**
 * Return the sentences that the user should read before a rollback.
 * @param {typeof import("../api.js")} api
 * @param {{ID: string, UpdateStatus?: {State: string}}} service
 * @param {number} [version] The previous one by default.
 */
export async function fetchWarnings(api, service, version) {
  /** @type {Version[]} */
  const history = await api.get(path`/shoal/services/${service.ID}/history`);
  const index = version ? history.findIndex((entry) => entry.Version.Index === version) : 1;
  const warnings = history[version ? index : 0]?.RollbackWarnings ?? [];
  return [describeOutcome(history, index, service), ...warnings]
    .filter(Boolean)
    .map((text) => sentence(text));
}
