// Notices when the user's teams or roles change. The page's buttons and lists depend on them.

import { element } from "./dom.js";
import { createAsking } from "./nodes/asking.js";
import { ownName, seesAll, teams } from "./rights.js";

/** Milliseconds between two requests. */
const EVERY = 5000;

/**
 * @param {boolean} isAdministrator
 * @param {{Name: string, Stacks: string[], Members?: Record<string, string>}[]} own
 */
const describe = (isAdministrator, own) =>
  JSON.stringify(isAdministrator || own.map((team) => [team.Name, team.Stacks, team.Members?.[ownName]]));

/**
 * Read the cluster again after a change. Reloading is left to the user, who may have typed something.
 * @param {any} api
 * @param {{start: () => void}} model
 */
export function watchAccess(api, model) {
  const loaded = describe(seesAll, teams);
  let known = loaded;
  const notice = element(
    "p",
    { class: "callout access-changed", role: "alert", hidden: true },
    "Your teams or roles have changed. ",
    element("button", { onclick: () => location.reload() }, "Reload"),
  );
  document.querySelector("#page")?.before(notice);
  const fetchUser = () =>
    api.get("/shoal/whoami").catch((/** @type {{status: number}} */ error) => {
      if (error.status !== 403) throw error;
      return { Name: ownName, Administrator: false, Teams: [] };
    });
  createAsking(fetchUser, EVERY, (/** @type {any} */ user) => {
    if (user?.Name !== ownName) return;
    const latest = describe(user.Administrator !== false, user.Teams ?? []);
    notice.hidden = latest === loaded;
    if (latest !== known) model.start();
    known = latest;
  });
}
