// The table in which administrators change a team's stacks, or remove the team.

import { path } from "./api.js";
import { element } from "./dom.js";
import { textInput } from "./forms/fields.js";
import { createTable } from "./ui/table.js";
import { plain } from "./words.js";

/** @typedef {{Name: string, Stacks: string[], Members: Record<string, string>}} Team */

/**
 * `onChange` receives the daemon's warnings, such as what is restricted in a newly assigned stack.
 * @param {any} api
 * @param {(warnings: string[]) => void} onChange
 */
export function createTeamList(api, onChange) {
  /** @param {{Warnings?: string[]} | null | undefined} response */
  const report = (response) => onChange(response?.Warnings ?? []);

  /** @param {Team} team */
  function editStacks({ Name: name, Stacks: before }) {
    const field = textInput({ value: before.join(" "), placeholder: "shop shop-*" });
    const getStacks = () => [...new Set(String(field.value).match(/[^\s,]+/g))];
    return {
      fields: [element("label", {}, "Stacks", field)],
      plan() {
        const added = getStacks().filter((stack) => !before.includes(stack));
        const removed = before.filter((stack) => !getStacks().includes(stack));
        const effects = [
          added.length > 0 && `Members will get access to ${added.join(", ")}.`,
          removed.length > 0 && `Members will lose access to ${removed.join(", ")}.`,
        ].filter(Boolean);
        return {
          will: plain(effects.join(" ") || "Separate names and patterns with spaces."),
          name: effects.length > 0 && "Save stacks",
          danger: removed.length > 0,
        };
      },
      act: () => api.post(path`/shoal/teams/${name}/update`, { Stacks: getStacks() }).then(report),
    };
  }

  /** @param {() => Team} current */
  function remove(current) {
    return {
      plan() {
        const { Name: name, Members: members } = current();
        const roles = Object.entries(members).map(([user, role]) => `${user} (${role})`);
        const loss = roles.length > 0 ? ` These members will lose their role: ${roles.join(", ")}.` : "";
        return {
          will: plain(`The team's stacks keep running.${loss}`),
          name: `Remove team ${name}`,
          danger: true,
        };
      },
      act: () => api.remove(path`/shoal/teams/${current().Name}`).then(report),
    };
  }

  /** @type {import("./ui/table.js").TableOptions<Team>} */
  const options = {
    label: "Teams",
    columns: [
      { key: "name", title: "Team", cell: (team) => element("b", {}, plain(team.Name)) },
      { key: "stacks", title: "Stacks", cell: (team) => plain(team.Stacks.join(", ") || "None") },
    ],
    keyOf: (team) => team.Name,
    actions: (team, current) => [
      { name: "Edit stacks", of: team.Name, ask: () => editStacks(current()) },
      { name: "Remove team", of: team.Name, danger: true, ask: () => remove(current) },
    ],
  };
  return createTable(options);
}
