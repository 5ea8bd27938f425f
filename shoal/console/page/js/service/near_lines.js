// The lines around matches of a search. They are requested when the user clicks on a match.

import { keyOf, readable } from "./log_lines.js";

/** Lines that are shown before and after a match. */
const NEAR = 8;
const NONE = { before: [], after: [] };

/**
 * `changed(match)`: called when the lines around a match have arrived. `fail(message)`: called if they cannot
 * be read.
 */
export function createNearLines({ live, changed, fail }) {
  /** By the key of a match: the lines around it, and the function that ends their request. */
  const opened = new Map();

  function open(match, of) {
    const around = { ...NONE };
    opened.set(keyOf(match), around);
    around.end = live.subscribe(
      "around",
      { ...of, task: match.task, at: match.at },
      (items) => {
        const lines = items.map((item) => ({ ...item, text: readable(item.text) }));
        const place = placeOf(match, lines);
        around.before = lines.slice(Math.max(0, place - NEAR), Math.max(0, place));
        around.after = lines.slice(place + 1, place + 1 + NEAR);
        changed(match);
      },
      ({ status, message }) => status !== 200 && fail(message),
    );
  }

  function close(match) {
    opened.get(keyOf(match)).end();
    opened.delete(keyOf(match));
  }

  return {
    /** {before, after}: the lines around a line; none if it was not opened. */
    of: (line) => (opened.size && opened.get(keyOf(line))) || NONE,
    /** Request the lines around a match, or hide them again. */
    toggle: (match, of) => (opened.has(keyOf(match)) ? close(match) : open(match, of)),
    leave() {
      for (const { end } of opened.values()) end();
      opened.clear();
    },
  };
}

/**
 * Return the place of a match among the lines around it. The page has a shortened copy of a very long line.
 */
function placeOf(match, lines) {
  const key = keyOf(match);
  const place = lines.findIndex((line) => keyOf(line) === key);
  return place < 0 ? lines.findIndex((line) => line.at >= match.at) : place;
}
