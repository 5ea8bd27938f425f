// The head of a lane: its name, its problem and its load.

import { drawn } from "../dom.js";
import { count } from "../words.js";
import { fitted } from "./fitting.js";

/** Return the text of a head, with which the name of its button begins. */
export function headOf(lane, kind) {
  const matter = lane.word || (kind !== "named" && lane.failed ? `${lane.failed} failed` : "");
  const aside = matter || lane.role;
  return {
    title: lane.title,
    aside,
    matter: matter !== "",
    label: `${lane.title}${aside && ` ${aside}`}, ${count(lane.tiles.length, "task")}`,
  };
}

/** Return the parts of a head with their positions. */
export function drawHead({ lane, head, height }, kind, unit, measure) {
  return kind === "named"
    ? namedHead(lane, head, unit, measure)
    : smallHead(lane, head, kind, unit, measure, height);
}

function namedHead(lane, { x, y, width }, unit, measure) {
  const half = (width - 12 * unit) / 2;
  return [
    written(lane, "named", { x, y: y + 16 * unit, width, size: 16 * unit, weight: 650 }, measure),
    ...lane.loads.flatMap((load, at) => {
      const left = x + at * (half + 12 * unit);
      const text = fitted(load.text, half, measure(12 * unit, 400));
      return [
        ...bar(load, left, y + 27 * unit, half, 3 * unit),
        drawn("text", { class: "load", x: left, y: y + 46 * unit, "font-size": 12 * unit }, text),
      ];
    }),
  ];
}

/** Return one line for the scarcer resource. */
function smallHead(lane, { x, y, width }, kind, unit, measure) {
  const scarcer = lane.loads.toSorted((one, other) => other.used - one.used).slice(0, 1);
  return [
    written(
      lane,
      kind,
      { x, y: y + 12 * unit, width, size: 12 * unit, weight: lane.alarm ? 700 : 500 },
      measure,
    ),
    ...scarcer.flatMap((load) => bar(load, x, y + 17 * unit, width, 2)),
  ];
}

function written(lane, kind, { x, y, width, size, weight }, measure) {
  const { title, aside, matter } = headOf(lane, kind);
  const next = size * 0.94;
  const thin = matter ? 600 : kind === "named" ? 400 : 500;
  const rest = aside ? measure(next, thin)(aside) + size * 0.5 : 0;
  const name = fitted(title, Math.max(width - rest, width * 0.3), measure(size, weight));
  return drawn(
    "text",
    { x, y, "font-size": size, class: lane.alarm ? "title alarm" : "title" },
    drawn("tspan", { class: "name", "font-weight": weight }, name),
    aside &&
      drawn(
        "tspan",
        { class: matter ? "matter" : "role", "font-size": next, dx: size * 0.5, "font-weight": thin },
        fitted(aside, width * 0.7, measure(next, thin)),
      ),
  );
}

function bar({ used }, x, y, width, height) {
  const part = Math.min(1, Math.max(0, used));
  return [
    drawn("rect", { class: "room", x, y, width, height }),
    drawn("rect", { class: "used", x, y, width: width * part, height }),
  ];
}
