// The people who may use the swarm, with their teams. Administrators invite them by a link. A lead
// sees only the members of their own teams.

import { path } from "../api.js";
import { deeds } from "../deeds.js";
import { element } from "../dom.js";
import { ROLES, createRoleForm, listMembers, roleOf, warnAboutAdmins } from "../members.js";
import { createAsking } from "../nodes/asking.js";
import { ledTeams, matcher, seesAll } from "../rights.js";
import { LABEL } from "../stacks/stacks.js";
import { createTeamList } from "../team_list.js";
import { natural, plain, series } from "../words.js";
import { badge } from "../ui/badge.js";
import { nameText } from "../ui/cells.js";
import { pageHeader } from "../ui/layout.js";
import { createTable } from "../ui/table.js";

/** Milliseconds between two requests. */
const EVERY = 5000;
const COLUMNS = [
  {
    key: "name",
    title: "Name",
    sortBy: (row) => row.name,
    cell: (row) => element("b", {}, nameText(row.name)),
  },
  {
    key: "status",
    title: "Status",
    class: "status",
    sortBy: (row) => row.status[1],
    cell: (row) => badge(...row.status),
  },
  {
    key: "teams",
    title: "Teams",
    sortBy: (row) => row.teams,
    cell: (row) => plain(row.teams) || element("span", { class: "soft" }, "No team"),
  },
  {
    key: "sessions",
    title: "Sessions",
    class: "number",
    sortBy: (row) => row.sessions,
    cell: (row) => row.sessions,
  },
];

function rowOf({
  Name: name,
  Teams: roles,
  Sessions: sessions = [],
  Invitations: invitations = [],
  ...others
}) {
  const canSignIn = ["Passwords", "Passkeys", "Identities"].some((kind) => others[kind]?.length > 0);
  const inactive = invitations.length ? ["info", "Invitation pending"] : ["neutral", "No sign-in method"];
  return {
    name,
    canSignIn,
    hasSso: others.Identities?.length > 0,
    status: canSignIn ? ["success", "Active"] : inactive,
    teams: series(Object.entries(roles).map(([team, role]) => `${role} in ${team}`)),
    sessions: sessions.length,
  };
}

/**
 * Return the teams to which somebody can be invited: those that exist, and one for each stack that no team
 * has yet, with
 * `isNew`. Those without stacks come last, as their members see nothing. Pure.
 */
export function teamsFor(teams, stacks) {
  const names = new Set(teams.map(({ Name: name }) => name));
  const taken = teams.flatMap(({ Stacks: patterns }) => patterns.map(matcher));
  const free = stacks.filter((stack) => !names.has(stack) && !taken.some((one) => one.test(stack)));
  const [withStacks, without] = [true, false].map((has) =>
    teams.filter(({ Stacks: patterns }) => patterns.length > 0 === has),
  );
  return [...withStacks, ...free.map((stack) => ({ Name: stack, Stacks: [stack], isNew: true })), ...without];
}

export function show(root, { api, model }) {
  const header = pageHeader([
    element("h1", {}, "Users"),
    element(
      "p",
      { class: "soft" },
      seesAll
        ? "People who can sign in to this cluster, and their roles."
        : "The members of the teams that you lead.",
    ),
  ]);
  const link = element("div", { class: "notice", role: "status" });
  const list = createTable({
    label: "Users",
    columns: COLUMNS.filter(({ key }) => seesAll || key === "name" || key === "teams"),
    keyOf: (row) => row.name,
    sort: "name",
    parameter: "sort",
    actions: actionsOf,
  });
  const roles = { api, getTeams: () => teams, getUsers: () => people, onChange: () => asking.again() };
  const inviting = deeds(
    [
      seesAll
        ? { name: "Invite user", main: true, ask: () => invite() }
        : { name: "Add member", main: true, ask: () => createRoleForm(roles) },
    ],
    true,
  );
  let people = [];
  let teams = [];
  const teamNotice = element("div", { class: "notice", role: "status" });
  const teamList = createTeamList(api, showTeamWarnings);
  root.append(header, link, list.element);
  if (seesAll) root.append(element("h2", {}, "Teams"), teamNotice, teamList.element);

  function showTeamWarnings(warnings) {
    teamNotice.replaceChildren(...warnings.map((warning) => element("p", {}, plain(warning))));
    asking.again();
  }

  /** Ask for a name and a team, or only confirm for a person who is in one. */
  function invite(known) {
    const stacks = new Set(
      [...model.now.services.values()].map(({ Spec: spec }) => spec.Labels?.[LABEL]).filter(Boolean),
    );
    const offered = teamsFor(teams, [...stacks].sort(natural));
    const name = element("input", {
      required: true,
      spellcheck: "false",
      autocomplete: "off",
      autocapitalize: "off",
      placeholder: "ann",
    });
    const team = element(
      "select",
      {},
      offered.map((one) => element("option", { value: one.Name }, plain(one.Name))),
    );
    let isRoleChosen = false;
    const role = element(
      "select",
      { oninput: () => (isRoleChosen = true) },
      ROLES.map(([value, words]) => element("option", { value }, words)),
    );
    const ofTeam = element("label", {}, "Team", team);
    const who = () => known ?? name.value.trim();
    const isAdmin = () => role.value === "admin";
    const chosen = () => offered.find((one) => one.Name === team.value);
    return {
      fields: known
        ? []
        : [element("label", {}, "Username", name), element("label", {}, "Role", role), ofTeam],
      plan() {
        ofTeam.hidden = isAdmin(); // an administrator needs no team
        const before = known || isAdmin() ? "" : roleOf(chosen(), who());
        if (!isRoleChosen && !isAdmin())
          role.value = ROLES.find(([one]) => one === before && one !== "admin")?.[0] ?? "view";
        const isChanged = Boolean(before) && before !== role.value;
        const canSignIn = people.some((person) => person.Name === who() && rowOf(person).canSignIn);
        return {
          danger: isChanged,
          will: [
            isChanged &&
              element(
                "b",
                {},
                plain(`${who()} has the ${before} role in ${team.value}, and gets ${role.value} at once. `),
              ),
            known || isAdmin()
              ? ""
              : `${chosen()?.isNew ? "This team will be created. Team stacks" : "Team stacks"}: ` +
                `${plain(series(chosen()?.Stacks ?? []) || "none")}. `,
            "This creates a single-use link that expires in 3 days.",
            canSignIn &&
              " The current password and sessions keep working until it is used. Passkeys and tokens are not " +
                "affected. To lock someone out, remove the user.",
          ],
          name:
            who() &&
            (isAdmin() || known || team.value) &&
            (known && canSignIn ? `Create a reset link for ${who()}` : `Invite ${who()}`),
        };
      },
      async act() {
        const person = who();
        const member = known ? {} : isAdmin() ? { role: "admin" } : { team: team.value, role: role.value };
        const send = () =>
          api.post(`${path`/shoal/users/${person}/invitation`}?${new URLSearchParams(member)}`);
        // The managers check the name before the team, so a new team is created only for a valid name.
        const { Link: address, Warnings: warnings = [] } = await send().catch(async (error) => {
          if (error.status !== 404 || !member.team || !chosen().isNew) throw error;
          const created = await api.post("/shoal/teams/create", {
            Name: chosen().Name,
            Stacks: chosen().Stacks,
          });
          showTeamWarnings(created.Warnings ?? []);
          return send();
        });
        showLink(person, address, warnings);
        asking.again();
      },
    };
  }

  function showLink(person, address, warnings) {
    const copy = element(
      "button",
      {
        onclick: () =>
          navigator.clipboard.writeText(address).then(() => {
            copy.textContent = "Copied";
          }),
      },
      "Copy",
    );
    link.replaceChildren(
      element(
        "p",
        {},
        "Send this link to ",
        element("bdi", {}, plain(person)),
        ". It will not be shown again.",
      ),
      element("p", { class: "invitation" }, element("code", {}, address), copy),
      ...warnings.map((warning) => element("p", { class: "soft" }, plain(warning))),
    );
  }

  function draw(answer) {
    if (!answer) return;
    [people, teams] = answer;
    if (!inviting.isConnected) header.append(inviting); // it offers the teams
    list.update(people.map(rowOf));
    teamList.update(teams);
  }

  function actionsOf({ name, canSignIn, hasSso, sessions }) {
    const change = { name: "Change role", of: name, ask: () => createRoleForm(roles, name) };
    if (!seesAll) return [change];
    const out = {
      name: "Revoke sessions",
      danger: true,
      of: name,
      ask: () => ({
        plan: () => ({
          will: `All sessions and open terminals for ${plain(name)} will be closed within a second.`,
          name: "Revoke all sessions",
          danger: true,
        }),
        act: () => signOut(name),
      }),
    };
    const remove = {
      name: "Remove",
      of: name,
      danger: true,
      ask: () => ({
        plan: () => ({
          will:
            `${plain(name)} will be removed from all teams, and their passwords, tokens and ` +
            "certificates will be revoked. Their stacks are not affected." +
            (hasSso ? " They can sign in again with SSO until you also remove them at the provider." : "") +
            plain(warnAboutAdmins(people, name)),
          name: `Remove ${name}`,
          danger: true,
        }),
        act: () => api.remove(path`/shoal/users/${name}`).then(asking.again),
      }),
    };
    return [
      change,
      { name: canSignIn ? "Reset password" : "Invite", of: name, ask: () => invite(name) },
      sessions > 0 && out,
      remove,
    ];
  }

  /** End the sessions that the person has now. */
  async function signOut(name) {
    const { Sessions: sessions = [] } = people.find((person) => person.Name === name) ?? {};
    await Promise.all(sessions.map(({ ID: id }) => api.remove(`/shoal/credentials/${id}`)));
    asking.again();
  }

  const asking = createAsking(
    async () => {
      if (seesAll) return Promise.all([api.get("/shoal/users"), api.get("/shoal/teams")]);
      const led = (await api.get("/shoal/teams")).filter((team) => ledTeams.includes(team.Name));
      return [listMembers(led), led];
    },
    EVERY,
    draw,
  );
  return asking.end;
}
