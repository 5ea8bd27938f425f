// The managers' timeline of the last day, newest first, as in `shoal status --since 24h`.

import { element } from "../dom.js";
import { createAsking } from "../nodes/asking.js";
import { renew } from "../service/rows.js";
import { badge } from "../ui/badge.js";
import { note } from "../ui/cells.js";
import { createListPage } from "../ui/list_page.js";
import { lasting, plain } from "../words.js";

/**
 * @typedef {object} Entry
 * @property {string} At
 * @property {string} Kind
 * @property {string} Text
 * @property {string} Reason
 * @property {string} By
 * @property {string[]} Stacks
 * @property {boolean} IsFailure
 * @property {number} Count
 * @property {string} [LastAt]
 * @property {number} [Seconds]
 * @property {boolean} [IsOngoing]
 *
 * @typedef {object} Timeline
 * @property {string} Manager
 * @property {Entry[]} Entries
 * @property {{Records: string, Before: string}[]} Missing
 *
 * @typedef {Entry & {position: number, text: string}} Row
 */

const REFRESH_INTERVAL = 5_000;
const TIME = new Intl.DateTimeFormat("en", {
  month: "short",
  day: "numeric",
  hour: "2-digit",
  minute: "2-digit",
  second: "2-digit",
  hourCycle: "h23",
});

/** @param {string} time */
const formatTime = (time) => TIME.format(Date.parse(time));

/** @param {Entry} entry */
function listFacts({ By, Count, LastAt, Seconds, IsOngoing }) {
  const total = Count > 1 ? " in all" : "";
  return [
    By && `by ${By}`,
    LastAt && `${Count} times until ${formatTime(LastAt)}`,
    Seconds !== undefined && `for ${lasting(Seconds * 1000)}${IsOngoing ? " so far" : total}`,
  ].filter(Boolean);
}

/** @type {import("../ui/table.js").Column<Row>[]} */
const COLUMNS = [
  {
    key: "time",
    title: "Time",
    class: "nowrap",
    sortBy: (row) => row.position,
    cell: (row) => element("span", { class: "soft" }, formatTime(row.At)),
  },
  {
    key: "event",
    title: "Event",
    class: "wide",
    sortBy: (row) => row.Text,
    cell: (row) => [plain(row.Text), note(row.Reason), note(listFacts(row).join(", "))],
  },
  {
    key: "type",
    title: "Type",
    class: "status",
    sortBy: (row) => row.Kind,
    cell: (row) => badge(row.IsFailure ? "danger" : "neutral", row.Kind),
  },
];

/** @param {Timeline} timeline */
function listGaps({ Missing }) {
  return Missing.map((gap) => `Some ${gap.Records} before ${formatTime(gap.Before)} are missing.`);
}

/**
 * @param {HTMLElement} root
 * @param {any} context
 */
export function show(root, context) {
  const page = createListPage(root, context, {
    noun: "event",
    description: "Deployments, changes and failures in the last 24 hours.",
    placeholder: "Filter by name, user, stack or reason",
    table: { columns: COLUMNS, keyOf: (row) => String(row.position), sort: "-time" },
  });
  const notes = element("div", { class: "soft" });
  root.append(notes);

  /** @param {Timeline | undefined} timeline */
  function render(timeline) {
    if (!timeline) {
      page.showUnavailable("Cannot load events", polling.again);
      return;
    }
    page.update(
      timeline.Entries.map((entry, position) => ({
        ...entry,
        position,
        text: plain(
          [entry.Kind, entry.Text, entry.Reason, entry.By, ...entry.Stacks].join(" "),
        ).toLowerCase(),
      })),
    );
    const gaps = listGaps(timeline);
    renew(notes, gaps, () => gaps.map((gap) => element("p", {}, plain(gap))));
  }

  const polling = createAsking(() => context.api.get("/shoal/timeline"), REFRESH_INTERVAL, render);
  return polling.end;
}
