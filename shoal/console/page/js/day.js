// The last day of a service, a node or the swarm: the usage as curves, with changes, failures and gaps
// without measurements.

import { drawn, element } from "./dom.js";
import { createAsking } from "./nodes/asking.js";
import { renew } from "./service/rows.js";
import { bytes, count, plain, series } from "./words.js";

/** Milliseconds between two requests, as often as the latest value changes. */
const EVERY = 15_000;
const HEIGHT = 36;
const number = (value) => value.toLocaleString("en", { maximumFractionDigits: value < 10 ? 2 : 0 });
const percent = (value) => `${number(100 * value)}%`;
/** The last bound of the latency histogram also stands for all slower responses. */
const latency = (seconds) =>
  seconds >= 10 ? "over 5 s" : `under ${seconds < 1 ? `${seconds * 1000} ms` : `${seconds} s`}`;
/** {member of the answer: [name, value as text, value in a sentence]} */
const ROWS = {
  RequestsPerSecond: ["Requests", (value) => `${number(value)}/s`, (value) => `${number(value)} requests/s`],
  ErrorRate: ["Errors (5xx)", percent, (value) => `${percent(value)} errors`],
  P95Seconds: ["Latency (p95)", latency, (value) => `p95 ${latency(value)}`],
  NanoCPUs: [
    "CPU",
    (value) => number(value / 1e9),
    (value) => `${number(value / 1e9)} ${value === 1e9 ? "CPU" : "CPUs"}`,
  ],
  MemoryBytes: ["Memory", bytes, (value) => `${bytes(value)} of memory`],
  Tasks: ["Tasks", number, (value) => count(value, "task")],
  Connections: ["Connections", number, (value) => count(value, "connection")],
};

/** Return the points of one polyline for each part of the curve. Missing values leave a gap. Pure. */
export function partsOf(values, top, height = HEIGHT) {
  const parts = [[]];
  for (const [at, value] of values.entries()) {
    const y = (height - 1 - (Math.min(value, top) / (top || 1)) * (height - 3)).toFixed(1);
    if (value === null) parts.push([]);
    else parts.at(-1).push(`${at},${y}`, `${at + 1},${y}`);
  }
  return parts.filter((part) => part.length).map((part) => part.join(" "));
}

const areaBelow = (points) =>
  `${parseInt(points)},${HEIGHT} ${points} ${parseInt(points.split(" ").at(-1))},${HEIGHT}`;

/** Number of the latest steps that may only be missing because this manager does not have them yet. */
const LATE = 2;

/** Return [[first, last]] for steps without a value, from the first measured one on. Pure. */
export function gapsOf(values) {
  const gaps = [];
  const first = values.findIndex((value) => value !== null);
  const last = values.findLastIndex((value) => value !== null);
  const end = last < values.length - 1 - LATE ? values.length : last;
  for (let at = first; at < end && first >= 0; at++) {
    if (values[at] !== null) continue;
    if (gaps.at(-1)?.[1] === at - 1) gaps.at(-1)[1] = at;
    else gaps.push([at, at]);
  }
  return gaps;
}

const minute = (time) =>
  new Date(time).toLocaleTimeString("en", { hour: "2-digit", minute: "2-digit", hourCycle: "h23" });

/**
 * Return {at(step): its time, changes: Map from steps to their changes, first: the first step with a value}.
 * Pure.
 */
function readingOf(answer) {
  const begin = Date.parse(answer.Begin);
  const step = answer.StepSeconds * 1000;
  const of = ({ At }) => Math.floor((Date.parse(At) - begin) / step);
  return {
    at: (place) => begin + place * step,
    changes: Map.groupBy(answer.Changes, of),
    first: answer.Tasks.findIndex((value) => value !== null),
  };
}

/** Return the answer without the steps before its first value. Pure. */
export function fitToData(answer) {
  const { at, first } = readingOf(answer);
  if (first <= 0) return answer;
  const columns = [...Object.keys(ROWS), "Failures"].filter((name) => answer[name]);
  return {
    ...answer,
    ...Object.fromEntries(columns.map((name) => [name, answer[name].slice(first)])),
    Begin: new Date(at(first)).toISOString(),
    Changes: answer.Changes.filter(({ At }) => Date.parse(At) >= at(first)),
  };
}

/** Return the minutes between two labels on a time axis that spans `minutes`. */
const tickInterval = (minutes) =>
  [1, 2, 5, 10, 15, 30, 60, 120, 180].find((tick) => minutes <= 5 * tick) ?? 360;

/** Return the day in sentences, for screen readers. Pure. */
export function summaryOf(answer) {
  const { at, first } = readingOf(answer);
  const failures = answer.Failures.reduce((sum, one) => sum + (one ?? 0), 0);
  const gaps = gapsOf(answer.Tasks);
  if (first < 0) return "No metrics yet.";
  const away = gapsOf(answer.NanoCPUs).filter(([from, to]) =>
    answer.Tasks.slice(from, to + 1).every((value) => value !== null),
  );
  const times = (list) =>
    series(list.slice(-3).map(([from, to]) => `from ${minute(at(from))} to ${minute(at(to + 1))}`));
  return [
    first > 0 ? `Metrics available since ${minute(at(first))}.` : "",
    `${answer.Changes.length ? count(answer.Changes.length, "change") : "No changes"}, ` +
      `${failures ? count(failures, "failed task") : "no failed tasks"}.`,
    gaps.length ? `No metrics ${times(gaps)}.` : "",
    away.length ? `No resource usage reported ${times(away)}.` : "",
  ]
    .filter(Boolean)
    .join(" ");
}

/** Return the values at one time in a sentence. Pure. */
export function momentOf(answer, place, nameOf) {
  const { at, changes } = readingOf(answer);
  const values = Object.entries(ROWS)
    .filter(([of]) => answer[of]?.[place] != null)
    .map(([of, [, , say]]) => say(answer[of][place]));
  const changed = (changes.get(place) ?? []).map(({ ServiceID: id }) => nameOf(id));
  const failed = answer.Failures[place];
  const facts = [
    values.length ? values.join(", ") : "no data",
    changed.length && `${series([...new Set(changed)])} updated`,
    failed && `${count(failed, "task")} failed`,
  ];
  return `${minute(at(place))}: ${facts.filter(Boolean).join("; ")}`;
}

/**
 * `path`: in the API. `nameOf(id)`: the name of a service. `tops()`: the {NanoCPUs, MemoryBytes} that a node
 * has, or that a service may use.
 */
export function createDay({ api, path, nameOf, tops = () => ({}) }) {
  const rows = element("div", { class: "rows", tabindex: 0, role: "img" });
  const said = element("p", { class: "soft", "aria-live": "polite" });
  const hours = element("div", { class: "hours", "aria-hidden": "true" });
  const title = element("h2");
  const whole = element("section", { class: "card day", hidden: true }, title, rows, hours, said);
  let answer;
  let chosen;

  function draw() {
    whole.hidden = !answer;
    if (!answer) return;
    const { at, first } = readingOf(answer);
    const steps = answer.Tasks.length;
    const minutes = (steps * answer.StepSeconds) / 60;
    title.textContent = minutes < 24 * 60 ? `Metrics since ${minute(at(0))}` : "Last 24 hours";
    const known = Object.keys(ROWS).filter((of) => answer[of]?.some((value) => value !== null));
    const limits = tops() ?? {};
    const markers = new Set(
      answer.Changes.map(({ At }) =>
        ((Date.parse(At) - at(0)) / 1000 / answer.StepSeconds).toFixed(steps > 48 ? 0 : 2),
      ),
    );
    renew(rows, [answer, limits], () =>
      known.map((of) => {
        const [name, write] = ROWS[of];
        const values = answer[of];
        const highest = Math.max(...values);
        const top = Math.max(limits[of] ?? 0, 1.25 * highest, of === "ErrorRate" ? 0.05 : 0);
        const last = values.findLast((value) => value !== null);
        const failed =
          of === "Tasks" ? [...answer.Failures.keys()].filter((place) => answer.Failures[place]) : [];
        const latest = limits[of] ? `${write(last)} of ${write(limits[of])}` : write(last);
        const most = write(last) === write(highest) ? "" : ` (highest average: ${write(highest)})`;
        return element(
          "div",
          { class: of === "ErrorRate" && highest > 0 && "errors" },
          element("span", {}, element("b", {}, name), element("span", { class: "soft" }, latest + most)),
          drawn(
            "svg",
            { viewBox: `0 0 ${steps} ${HEIGHT}`, preserveAspectRatio: "none", "aria-hidden": "true" },
            [...markers].map((x) => drawn("line", { class: "change", x1: x, x2: x, y1: 0, y2: HEIGHT })),
            partsOf(values, top).flatMap((points) => [
              drawn("polygon", { points: areaBelow(points) }),
              drawn("polyline", { points }),
            ]),
            failed.map((place) =>
              drawn("line", {
                class: "failure",
                x1: place + 0.5,
                x2: place + 0.5,
                y1: HEIGHT - 12,
                y2: HEIGHT,
              }),
            ),
            drawn("line", { class: "chosen", y1: 0, y2: HEIGHT, x1: -1, x2: -1 }),
          ),
        );
      }),
    );
    renew(hours, [answer.Begin, steps], () =>
      [...Array(steps + 1).keys()]
        .filter((place) => {
          const then = new Date(at(place));
          const minuteOfDay = then.getHours() * 60 + then.getMinutes() + then.getSeconds() / 60;
          return minuteOfDay % tickInterval(minutes) === 0;
        })
        .map((place) => {
          const hour = element("span", {}, minute(at(place)));
          hour.style.left = `clamp(1.3em, ${(100 * place) / steps}%, 100% - 1.3em)`;
          return hour;
        }),
    );
    rows.ariaLabel = summaryOf(answer);
    whole.classList.toggle("empty", first < 0);
    tell();
  }

  function tell() {
    for (const line of rows.querySelectorAll(".chosen")) {
      for (const x of ["x1", "x2"]) line.setAttribute(x, chosen === undefined ? -1 : chosen + 0.5);
    }
    const text = plain(chosen === undefined ? summaryOf(answer) : momentOf(answer, chosen, nameOf));
    if (said.textContent !== text) said.textContent = text;
  }

  function choose(place) {
    chosen = place === undefined ? undefined : Math.max(0, Math.min(place, answer.Tasks.length - 1));
    tell();
  }

  function point(event) {
    const { left, width } = (rows.querySelector("svg") ?? rows).getBoundingClientRect();
    choose(Math.floor(((event.clientX - left) / width) * answer.Tasks.length));
  }

  rows.addEventListener("pointerdown", point);
  rows.addEventListener("pointermove", point);
  // A finger hides the place that it touches, so the values stay after it is lifted.
  rows.addEventListener("pointerleave", (event) => event.pointerType !== "touch" && choose());
  rows.addEventListener("blur", () => choose());
  rows.addEventListener("keydown", (event) => {
    const step = { ArrowLeft: -1, ArrowRight: 1 }[event.key];
    if (!step) return;
    event.preventDefault();
    choose((chosen ?? answer.Tasks.length) + step * (event.shiftKey ? 12 : 1));
  });

  const asking = createAsking(
    () => api.get(path),
    EVERY,
    (found) => {
      answer = found ? fitToData(found) : answer;
      draw();
    },
  );
  return { element: whole, leave: asking.end };
}
