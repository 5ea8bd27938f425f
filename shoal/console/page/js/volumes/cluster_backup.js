// The card that shows the last cluster backup and the last verification.

import { element } from "../dom.js";
import { badge } from "../ui/badge.js";
import { card } from "../ui/layout.js";
import { when } from "../words.js";

/**
 * @typedef {object} ClusterBackup The response of `GET /shoal/cluster/backup`.
 * @property {boolean} Enabled
 * @property {boolean} Active
 * @property {string | null} BackedUpAt
 * @property {string} BackupError
 * @property {string | null} VerifiedAt
 * @property {string} VerificationError
 * @property {Record<string, string>} NotCovered
 */

const ENABLE_COMMAND = "shoal cluster backup enable REPOSITORY --credentials FILE --recovery-file FILE";

/**
 * @param {string} title
 * @param {string | null} time
 * @param {string} error
 */
function renderResult(title, time, error) {
  return [
    element("p", {}, `${title}: ${time ? when(Date.parse(time), Date.now()) : "never"}`),
    error && element("p", {}, badge("danger", "Last attempt failed"), ` ${error}`),
  ];
}

/**
 * @param {ClusterBackup} status
 * @param {(name: string) => boolean} isShown Selects the omitted data that belongs on the page.
 */
export function renderClusterBackup(status, isShown = () => true) {
  if (!status.Enabled) {
    return card(
      "Cluster backup",
      element(
        "p",
        { class: "soft" },
        "Not enabled. To back up the volumes, images and cluster state, and get the recovery file that " +
          "restores them, run:",
      ),
      element("p", {}, element("code", {}, ENABLE_COMMAND)),
    );
  }
  if (!status.Active) {
    const text = "Paused until this restored cluster is activated.";
    return card("Cluster backup", element("p", { class: "soft" }, text));
  }
  const omitted = Object.entries(status.NotCovered)
    .filter(([name]) => isShown(name))
    .map(([name, reason]) => `${name} (${reason})`);
  return card(
    "Cluster backup",
    ...renderResult("Last complete backup", status.BackedUpAt, status.BackupError),
    ...renderResult("Last successful verification", status.VerifiedAt, status.VerificationError),
    omitted.length > 0 && element("p", { class: "soft" }, `Not covered: ${omitted.join(", ")}`),
  );
}
