// The audit log: who changed what, newest first. Team members get only the entries of their stacks.

import { element } from "../dom.js";
import { createAsking } from "../nodes/asking.js";
import { note } from "../ui/cells.js";
import { createListPage } from "../ui/list_page.js";
import { plain } from "../words.js";

/**
 * @typedef {{Services?: string[], Details?: string}} Deployment
 * @typedef {{At: string, By: string, What: string, Stack: string, Index: number} & Deployment} Entry
 * @typedef {Entry & {position: number, text: string}} Row
 */

const REFRESH_INTERVAL = 15_000;
const TIME = new Intl.DateTimeFormat("en", { dateStyle: "medium", timeStyle: "medium", hourCycle: "h23" });

/** @type {import("../ui/table.js").Column<Row>[]} */
const COLUMNS = [
  { key: "user", title: "User", class: "nowrap", sortBy: (row) => row.By, cell: (row) => plain(row.By) },
  {
    key: "what",
    title: "Action",
    class: "wide",
    sortBy: (row) => row.What,
    cell: (row) => [plain(row.What), note(row.Details)],
  },
  { key: "stack", title: "Stack", sortBy: (row) => row.Stack, cell: (row) => plain(row.Stack) },
  {
    key: "time",
    title: "Time",
    class: "nowrap",
    sortBy: (row) => row.position,
    cell: (row) => element("span", { class: "soft" }, TIME.format(Date.parse(row.At))),
  },
];

/**
 * @param {HTMLElement} root
 * @param {any} context
 */
export function show(root, context) {
  const page = createListPage(root, context, {
    title: "Audit log",
    noun: "record",
    description: "Changes and sign-ins. The cluster keeps the last 5,000.",
    placeholder: "Filter by action, user, stack or service",
    table: { columns: COLUMNS, keyOf: (row) => String(row.position), sort: "-time" },
  });

  /** @param {Entry[] | undefined} entries */
  function render(entries) {
    if (!entries) {
      page.showUnavailable("Cannot load the audit log", polling.again);
      return;
    }
    page.update(
      entries.map((entry, position) => ({
        ...entry,
        position,
        text: plain(`${entry.What} ${entry.By} ${entry.Stack} ${entry.Services ?? ""}`).toLowerCase(),
      })),
    );
  }

  const polling = createAsking(() => context.api.get("/shoal/audit"), REFRESH_INTERVAL, render);
  return polling.end;
}
