// Shows the command that adds another host, with the join token.

import { path } from "../api.js";
import { deeds } from "../deeds.js";
import { element } from "../dom.js";
import { isAdmin } from "../rights.js";

const ROLES = {
  Worker: "",
  Manager: "Three managers tolerate one failure, which is enough for most clusters. ",
};

export function joinDeeds({ api }, roles = Object.keys(ROLES)) {
  return deeds(
    roles.map((role, index) => ({
      name: `Add ${role.toLowerCase()}`,
      main: index === 0,
      ask: (renew) => join(api, role, renew),
    })),
    isAdmin,
  );
}

function join(api, role, renew) {
  let command;
  let refusal;
  ask(api, role)
    .then(
      (text) => {
        command = text;
      },
      (refused) => {
        refusal = refused.message;
      },
    )
    .finally(renew);
  return {
    plan: () =>
      command
        ? {
            will: [
              `${ROLES[role]}Start shoald on the new host, then run this command as root:`,
              element("code", { class: "command", tabindex: 0 }, command),
            ],
            name: "Copy command",
          }
        : { will: refusal ?? "Loading join token…" },
    async act() {
      try {
        // Browsers have no clipboard for a page that comes from another host by plain HTTP.
        await navigator.clipboard.writeText(command);
      } catch {
        throw new Error("Cannot access the clipboard. Select the command and copy it manually.");
      }
      return "Copied. The node will appear in the list once it joins.";
    },
  };
}

/**
 * Return the command as `shoal swarm join-token` prints it, with the address of the manager that the console
 * uses.
 */
async function ask(api, role) {
  const [swarm, info] = await Promise.all([api.get("/swarm"), api.get("/info")]);
  const manager = await api.get(path`/nodes/${info.Swarm.NodeID}`);
  return `shoal swarm join --token ${swarm.JoinTokens[role]} ${manager.ManagerStatus.Addr}`;
}
