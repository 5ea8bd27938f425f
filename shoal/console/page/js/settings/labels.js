// Reads and updates the cluster settings, which are stored as labels of the swarm spec.

import { base64 } from "../forms/secrets.js";

/**
 * @typedef {Record<string, string>} Labels
 * @typedef {{name: string, data: string}} NewSecret
 */

export const ACME_EMAIL = "io.shoal.acme-email";
export const BACKUP_REPOSITORY = "io.shoal.backup-repository";
export const CONSOLE_HOSTNAME = "io.shoal.console";

/**
 * @param {any} api
 * @returns {Promise<Labels>}
 */
export const fetchLabels = async (api) => (await api.get("/swarm")).Spec?.Labels ?? {};

/**
 * Change some labels, and return all labels and the server's warnings.
 * @param {any} api
 * @param {(current: Labels) => Labels} getChanges Receives the latest labels, so that changes made by others
 *   since the page loaded are preserved.
 * @param {NewSecret[]} [secrets] Created first, and removed again if the update is rejected.
 * @returns {Promise<{labels: Labels, warnings: string[]}>}
 */
export async function updateLabels(api, getChanges, secrets = []) {
  const created = [];
  try {
    for (const { name, data } of secrets) {
      created.push((await api.post("/secrets/create", { Name: name, Data: base64(data) })).ID);
    }
    const { Spec: spec, Version: version } = await api.get("/swarm");
    const labels = { ...spec.Labels, ...getChanges(spec.Labels ?? {}) };
    const response = await api.post(`/swarm/update?version=${version.Index}`, { ...spec, Labels: labels });
    return { labels, warnings: response?.Warnings ?? [] };
  } catch (error) {
    // If only the response was lost, the settings use the secrets and the managers refuse to remove them.
    await Promise.allSettled(created.map((id) => api.remove(`/secrets/${id}`)));
    throw error;
  }
}
