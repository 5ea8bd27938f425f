// The recent events of the swarm with their reasons, live, the newest first.

import { keepInAddress } from "../address.js";
import { element } from "../dom.js";
import { clock, plain } from "../words.js";
import { textOf, together, told } from "../service/event_words.js";
import { hasAll, wordsOf } from "../service/find.js";
import { renew, renewAloud } from "../service/rows.js";
import { badge } from "../ui/badge.js";
import { note } from "../ui/cells.js";
import { emptyState, pageHeader } from "../ui/layout.js";
import { createTable } from "../ui/table.js";

/** Number of events that are kept. */
const KEPT = 7000;
const SINCE = 24 * 3600;
/** IDs in reasons, which are replaced by names. */
const TASK_ID = /\b[a-z0-9]{25}\b/g;
const KINDS = { "": "All", problem: "Problems", service: "Services", task: "Tasks", node: "Nodes" };
const DATE = new Intl.DateTimeFormat("en", { day: "numeric", month: "short" });
const COLUMNS = [
  {
    key: "object",
    title: "Object",
    sortBy: (row) => row.name,
    cell: (row) => element("a", { href: row.address }, element("bdi", {}, plain(row.name))),
  },
  {
    key: "event",
    title: "Event",
    class: "wide",
    sortBy: (row) => row.does,
    cell: (row) => [plain(row.does), note(row.reason)],
  },
  {
    key: "level",
    title: "Level",
    class: "status",
    sortBy: (row) => Number(!row.failed),
    cell: (row) => (row.failed ? badge("danger", "Error") : badge("neutral", "Normal")),
  },
  {
    key: "type",
    title: "Type",
    class: "nowrap optional",
    sortBy: (row) => row.kind,
    cell: (row) => row.kind,
  },
  {
    key: "time",
    title: "Time",
    class: "nowrap",
    sortBy: (row) => row.at,
    cell: (row) => element("span", { class: "soft" }, row.day, clock(row.at)),
  },
];

export function show(root, { live, keys, parameters }) {
  const search = element("input", {
    type: "search",
    class: "long",
    value: parameters.find,
    placeholder: "Filter by name, node, action or reason",
    "aria-label": "Search events",
    oninput: draw,
  });
  const tabs = element("span", { class: "filters" });
  const said = element("span", { class: "soft total", role: "status" });
  const list = createTable({
    label: "Events",
    columns: COLUMNS,
    keyOf: (row) => `${row.at} ${row.name} ${row.does}`,
    sort: "-time",
    parameter: "sort",
  });
  const steps = element("input", { type: "checkbox", onchange: draw });
  const hold = element("button", { onclick: pause }, "Pause");
  const nothing = element("div");
  const incomplete = element("span");
  root.append(
    pageHeader([
      element("h1", {}, "Events"),
      element("p", { class: "soft" }, "Cluster activity in the last 24 hours, updated live.", incomplete),
    ]),
    element(
      "div",
      { class: "finder" },
      search,
      tabs,
      element("label", {}, steps, " Show all task state changes"),
      hold,
      said,
    ),
    list.element,
    nothing,
  );
  let rows = [];
  let kind = parameters.kind ?? "";
  let newest = 0;
  let held;
  let end;
  let drawing = false;
  let isOver = false;
  const names = new Map();

  function follow() {
    const since = newest ? newest / 1000 : Math.floor(Date.now() / 1000) - SINCE;
    const behind = newest;
    end = live.subscribe(
      "events",
      { since: since.toFixed(6) },
      (events) => hear(events, behind),
      ({ status, message }) => {
        if (isOver) return;
        if (status > 200) {
          renew(nothing, message, () => emptyState("Cannot load events", plain(message)));
          setTimeout(() => isOver || follow(), 3000);
        } else {
          follow();
        }
      },
    );
  }

  function hear(events, behind) {
    const fresh = [];
    for (const event of events) {
      if (event.CompleteSince) {
        const since = Date.parse(event.CompleteSince);
        incomplete.textContent = ` The history is incomplete before ${DATE.format(since)}, ${clock(since)}.`;
      }
      const row = told(event);
      if (!row || row.at <= behind) continue;
      if (row.kind === "task") names.set(event.Actor.ID, row.name);
      row.reason = row.reason.replace(TASK_ID, (id) => names.get(id) ?? id);
      row.text = textOf(row);
      newest = Math.max(newest, row.at);
      fresh.push(row);
    }
    rows = [...fresh.reverse(), ...rows].slice(0, KEPT);
    if (!drawing) {
      requestAnimationFrame(() => {
        drawing = false;
        draw();
      });
    }
    drawing = true;
  }

  function pause() {
    held = held ? undefined : rows;
    hold.textContent = held ? "Resume" : "Pause";
    hold.classList.toggle("main", Boolean(held));
    draw();
  }

  function draw() {
    keepInAddress("find", search.value);
    keepInAddress("kind", kind);
    const words = wordsOf(search.value);
    const from = held ?? rows;
    const found = from.filter(
      (row) => (!kind || row.kind === kind) && (steps.checked || !row.step) && hasAll(row.text, words),
    );
    const shown = steps.checked ? found : together(found);
    renew(tabs, kind, () =>
      Object.entries(KINDS).map(([name, label]) =>
        element(
          "button",
          {
            "aria-pressed": String(name === kind),
            onclick: () => {
              kind = name;
              draw();
            },
          },
          label,
        ),
      ),
    );
    const told = held ? `${rows.length - held.length} new while paused` : "";
    const period = incomplete.textContent ? "in the retained history" : "in the last 24 hours";
    renewAloud(said, told, () => told);
    renew(
      nothing,
      [found.length > 0, from.length > 0, period],
      () => !found.length && emptyState(from.length ? "No matching events" : `No events ${period}`),
    );
    const midnight = new Date().setHours(0, 0, 0, 0);
    list.update(shown.map((row) => ({ ...row, day: row.at < midnight ? `${DATE.format(row.at)}, ` : "" })));
  }

  keys({ f: ["Search events", () => search.focus()] });
  follow();
  draw();
  return () => {
    isOver = true;
    end();
  };
}
