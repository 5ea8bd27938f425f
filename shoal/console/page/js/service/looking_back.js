// Searches older lines that the page does not have. The nodes search, and only send matches.

import { LogLines, keyOf } from "./log_lines.js";

/** `changed()`: called after new matches, and at the end. */
export function createLookingBack({ live, changed }) {
  const found = new LogLines({ most: 5000 });
  let end = () => {};
  let state = "";

  function leave() {
    end();
    end = () => {};
    found.clear();
    state = "";
  }

  return {
    /** Empty before a search; then "reads", "done", or the reason why it ended. */
    get state() {
      return state;
    },
    get lines() {
      return found.lines;
    },
    /**
     * `of`: {service} or {task}. `until`: the time of the newest known line. `known`: the keys of all known
     * lines.
     */
    begin(of, words, until, known) {
      leave();
      state = "reads";
      end = live.subscribe(
        "earlier",
        { ...of, words, until },
        (items) => {
          found.add(items.filter((item) => !known.has(keyOf(item))));
          changed();
        },
        ({ status, message }) => {
          state = status === 200 ? "done" : message;
          changed();
        },
      );
    },
    leave,
  };
}
