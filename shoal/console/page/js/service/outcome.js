// Says what went wrong with an earlier version of a service, before the user restores it.

import { path } from "../api.js";

/** @typedef {{Version: {Index: number}, Revision?: number, State?: string, Outcome?: string}} Version */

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
 * @param {typeof import("../api.js")} api
 * @param {{ID: string, UpdateStatus?: {State: string}}} service
 * @param {number} [version] The previous one by default.
 */
export async function fetchOutcome(api, service, version) {
  /** @type {Version[]} */
  const history = await api.get(path`/shoal/services/${service.ID}/history`);
  const index = version ? history.findIndex((entry) => entry.Version.Index === version) : 1;
  return describeOutcome(history, index, service);
}
