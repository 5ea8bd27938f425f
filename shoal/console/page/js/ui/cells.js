// Content that the cells of several tables share.

import { element } from "../dom.js";
import { stateNameOf } from "../map/tiles.js";
import { plain, shortened, when } from "../words.js";
import { badge } from "./badge.js";

/** @type {Record<string, import("./badge.js").Tone>} */
const TASK_TONES = {
  failed: "danger",
  waits: "warning",
  unheard: "warning",
  unready: "warning",
  starts: "info",
  stops: "neutral",
  serves: "success",
};

/** @type {Record<string, import("./badge.js").Tone>} */
const ROLE_TONES = { primary: "info", replica: "neutral" };

/**
 * Return a name, shortened in the middle if necessary.
 * @param {string} name
 * @returns {HTMLElement}
 */
export function nameText(name, maxLength = 40) {
  const text = shortened(name, maxLength);
  // Let an image's name wrap between its parts.
  const parts = text.split(/(?<=[/:@])/).flatMap((part, at) => (at ? [element("wbr"), part] : [part]));
  return element("bdi", { title: text !== plain(name) && plain(name) }, parts);
}

/**
 * Return a link to the page of a resource, or nothing without a name.
 * @param {"services" | "stacks" | "nodes"} kind
 * @param {string} name
 */
export const resourceLink = (kind, name, maxLength = 40) =>
  name && element("a", { href: `/${kind}/${encodeURIComponent(name)}` }, nameText(name, maxLength));

/**
 * Return a line of secondary text, or nothing without text.
 * @param {string | undefined | false} text
 */
export const note = (text) => text && element("div", { class: "soft" }, plain(text));

/**
 * @param {string} taskId
 * @param {string} taskName
 */
export const terminalLink = (taskId, taskName) =>
  element(
    "a",
    {
      class: "button",
      href: `/tasks/${encodeURIComponent(taskId)}/terminal`,
      "aria-label": plain(`Terminal, ${taskName}`),
    },
    "Terminal",
  );

/**
 * Return the row data for a `timeColumn`.
 * @param {string | number} time RFC 3339, or milliseconds since the epoch.
 * @param {number} now
 */
export function timeOf(time, now) {
  const at = new Date(time).getTime();
  return at ? { at, text: when(at, now) } : undefined;
}

/**
 * Return a column that shows the time in `row[key]`. It sorts by age, so the newest row comes first.
 * @param {string} key
 * @param {string} title
 * @returns {import("./table.js").Column<any>}
 */
export const timeColumn = (key, title) => ({
  key,
  title,
  class: "nowrap",
  sortBy: (row) => row[key] && -row[key].at,
  cell: ({ [key]: time }) =>
    time && element("span", { class: "soft", title: new Date(time.at).toString() }, time.text),
});

/** @typedef {keyof typeof import("../map/tiles.js").STATES} TaskState */
/** @typedef {{state: TaskState, name: string, since: string, role: string, details: string[]}} TaskStatus */

/**
 * Return the row data for `TASK_STATUS_COLUMN`.
 * @param {{state: TaskState, says?: string, reason?: string, task?: {role?: string}}} tile
 * @param {string} since
 * @returns {TaskStatus}
 */
export function getTaskStatus({ state, says = "", reason = "", task }, since) {
  const name = stateNameOf({ state, task });
  const summary = state === "serves" || says === name || reason.includes(says) ? "" : says;
  // No task event follows when a node goes down, so the last known role may be out of date.
  const role = state === "unheard" ? "" : (task?.role ?? "");
  const details = [summary, summary.includes(reason) ? "" : reason].filter(Boolean);
  return { state, name, since, role, details };
}

/** @type {import("./table.js").Column<{status: TaskStatus}>} */
export const TASK_STATUS_COLUMN = {
  key: "status",
  title: "Status",
  class: "status",
  sortBy: ({ status }) => Object.keys(TASK_TONES).indexOf(status.state),
  cell: ({ status: { state, name, since, role, details } }) => [
    role in ROLE_TONES && [badge(ROLE_TONES[role], role), " "],
    badge(TASK_TONES[state], name),
    " ",
    element("span", { class: "soft" }, since),
    details.map(note),
  ],
};
