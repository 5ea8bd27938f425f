// Reads lines from before those that the page has, as far back as the nodes keep the log.

import { keyOf } from "./log_lines.js";

/** Lines in one request. */
const MOST = 5000;

/**
 * `lines`: the lines of the page, which get the older ones. `tail`: how many of each task were read at first.
 */
export function createOlderLines({ live, lines, tail }) {
  /** The time from which on the page has all lines, once older ones were read; "" if there are no others. */
  let since;
  /** Ends the present request. */
  let end;

  /** Return the first times of the tasks that wrote more than was read at first. */
  function cutTasks() {
    const byTask = Map.groupBy(
      lines.lines.filter((line) => line.task),
      (line) => line.task,
    );
    return [...byTask.values()].filter((own) => own.length >= tail).map(([oldest]) => oldest.at);
  }

  return {
    /**
     * The time from which on the lines are complete. Before it, lines of tasks that wrote much are missing.
     */
    get edge() {
      const times = since === undefined ? cutTasks() : [since];
      return ["", ...times, lines.forgotten ? lines.lines[0].at : ""].sort().at(-1);
    },
    /** True if there are lines that the page does not have. */
    get isCut() {
      if (lines.forgotten > 0) return true;
      return since === undefined ? lines.lines.length >= tail : since !== "";
    },
    get isReading() {
      return end !== undefined;
    },

    /**
     * `of`: {service} or {task}. `belongs(item)`: false for lines of other tasks. `changed()`: called with
     * the lines.
     */
    read({ of, until, belongs, changed, over }) {
      const span = (Date.parse(lines.newest) - Date.parse(until)) / 1000 || 0;
      end = live.subscribe(
        "before",
        { ...of, until, span, most: MOST },
        (items) => {
          since = items.length < MOST ? "" : items[0].at;
          const known = new Set(lines.lines.map(keyOf));
          lines.addOlder(items.filter((item) => !known.has(keyOf(item)) && belongs(item)));
          changed();
        },
        (result) => {
          end = undefined;
          over(result);
        },
      );
    },
    /** Record that the page has no lines before this time. */
    startAt(time) {
      since = time;
    },
    leave() {
      end?.();
      [since, end] = [undefined, undefined];
    },
  };
}
