// The forms that change who is in a team, for administrators and for the team's leads.

import { path } from "./api.js";
import { element } from "./dom.js";
import { textInput } from "./forms/fields.js";
import { ownName, seesAll } from "./rights.js";
import { plain, series } from "./words.js";

/** @typedef {{Name: string, Members: Record<string, string>}} Team */
/** @typedef {{Name: string, Teams: Record<string, string>} & Record<string, any>} User */

export const ROLES = [
  ["view", "View: read team stacks, including logs, but not the values of variables"],
  ["deploy", "Deploy: manage team stacks"],
  ["lead", "Lead: manage team stacks and members"],
  ["admin", "Admin: full access to the cluster"],
];
const NO_ROLE = ["", "None: remove from the team"];

/**
 * Return the teams' members in the form of `GET /shoal/users`, which leads cannot read. Pure.
 * @param {Team[]} teams
 */
export function listMembers(teams) {
  const names = new Set(teams.flatMap((team) => Object.keys(team.Members)));
  return [...names].map((name) => ({
    Name: name,
    Teams: Object.fromEntries(
      teams.filter((team) => roleOf(team, name)).map((team) => [team.Name, team.Members[name]]),
    ),
  }));
}

/**
 * @param {Team | undefined} team
 * @param {string} name
 */
export const roleOf = (team, name) =>
  team?.Members && Object.hasOwn(team.Members, name) ? team.Members[name] : "";

const CREDENTIALS = ["Passwords", "Passkeys", "Identities", "Tokens", "Certificates"];

/**
 * Return what users should know before `name` loses the admin role in `team`, or in all teams. Pure.
 * @param {User[]} users
 * @param {string} name
 * @param {string} [team]
 */
export function warnAboutAdmins(users, name, team) {
  const listAdminTeams = (/** @type {User} */ user) =>
    Object.keys(user.Teams).filter((one) => user.Teams[one] === "admin");
  const admins = users.filter((user) => listAdminTeams(user).length > 0);
  const own = admins.find((user) => user.Name === name);
  if (!own) return "";
  const kept = team === undefined ? [] : listAdminTeams(own).filter((one) => one !== team);
  if (kept.length > 0) {
    return ` ${name} remains an administrator of the whole cluster, through the admin role in ${series(kept)}.`;
  }
  const others = admins.filter((user) => user !== own);
  const isActive = (/** @type {User} */ user) => CREDENTIALS.some((kind) => user[kind]?.length > 0);
  if (name !== ownName || others.length === 0 || others.some(isActive)) return "";
  return (
    ` No other administrator has signed in yet (${series(others.map((user) => user.Name))}). ` +
    "If none can, only root on a manager can add another."
  );
}

/**
 * Return the form that sets a user's role in one team. Without `known`, it asks for the name.
 * @param {{api: any, getTeams: () => Team[], getUsers: () => User[], onChange: () => void}} context
 * @param {string} [known]
 */
export function createRoleForm({ api, getTeams, getUsers, onChange }, known) {
  const option = (/** @type {string[]} */ [value, text]) => element("option", { value }, plain(text));
  const name = textInput({ required: true });
  const getUser = () => known ?? name.value.trim();
  const getRole = () =>
    roleOf(
      getTeams().find((one) => one.Name === team.value),
      getUser(),
    );
  /** @type {HTMLSelectElement} */
  const team = element(
    "select",
    { oninput: () => (role.value = getRole() || "view") },
    getTeams().map((one) => option([one.Name, one.Name])),
  );
  const offered = [...ROLES.filter(([value]) => seesAll || value !== "admin"), ...(known ? [NO_ROLE] : [])];
  /** @type {HTMLSelectElement} */
  const role = element("select", {}, offered.map(option));
  team.value = getTeams().find((one) => roleOf(one, getUser()))?.Name ?? team.value;
  role.value = getRole() || "view";

  function plan() {
    const [user, before] = [getUser(), getRole()];
    if (!user || !team.value) return { will: "New users also need an invitation from an administrator." };
    if (before === role.value) {
      return {
        will: plain(
          before ? `${user} has the ${before} role in ${team.value}.` : `${user} is not in ${team.value}.`,
        ),
      };
    }
    const warning = role.value === "admin" ? "" : warnAboutAdmins(getUsers(), user, team.value);
    if (!role.value) {
      return {
        will: plain(
          `${user} will lose their role in ${team.value}. Their credentials and other teams stay.${warning}`,
        ),
        name: `Remove ${user} from ${team.value}`,
        danger: true,
      };
    }
    return {
      will: plain(
        `${user} will have the ${role.value} role in ${team.value}${before && `, instead of ${before}`}.${warning}`,
      ),
      name: before ? `Change role to ${role.value}` : `Add ${user} to ${team.value}`,
      danger: role.value === "admin" || Boolean(warning),
    };
  }

  async function act() {
    const url = path`/shoal/teams/${team.value}/members/${getUser()}`;
    await (role.value ? api.put(`${url}?role=${role.value}`) : api.remove(url));
    onChange();
  }

  const fields = [element("label", {}, "Team", team), element("label", {}, "Role", role)];
  return { fields: known ? fields : [element("label", {}, "Username", name), ...fields], plan, act };
}
