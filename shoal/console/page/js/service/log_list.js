// The lines of a log that are on the page. New lines scroll it if the user is at its end. Otherwise the first
// visible line stays at its place.

import { element } from "../dom.js";
import { keyOf } from "./log_lines.js";

/** Pixels from the end that still count as the end. */
const NEARLY = 30;

/** `elementsOf(line)`: the elements for a line. `choose(line)`: called if the user clicks on a match. */
export function createLogList({ elementsOf, choose }) {
  const list = element("div", {
    class: "lines",
    role: "log",
    "aria-live": "off",
    tabindex: "0",
    "aria-label": "Logs",
    onclick: click,
    onkeydown: moveFocus,
  });

  function click(event) {
    const match = event.target.closest(".hit");
    if (match && getSelection().isCollapsed) choose(match.line);
  }

  /** Move the focus from match to match with the arrow keys. It begins at the last one. */
  function moveFocus(event) {
    const buttons = [...list.querySelectorAll(".hit button")];
    const step = { ArrowUp: -1, ArrowDown: 1 }[event.key];
    if (!step || !buttons.length) return;
    event.preventDefault();
    const focused = buttons.indexOf(document.activeElement);
    const last = buttons.length - 1;
    buttons[focused < 0 ? last : Math.max(0, Math.min(focused + step, last))].focus();
  }

  const isAtEnd = () => list.scrollHeight - list.scrollTop - list.clientHeight < NEARLY;
  const toEnd = () => {
    list.scrollTop = list.scrollHeight;
  };
  const topOf = (child) => child.getBoundingClientRect().top;
  const firstVisible = () => {
    const top = topOf(list);
    return [...list.children].find((child) => child.getBoundingClientRect().bottom > top);
  };

  return {
    element: list,
    toEnd,
    /** True if new lines should scroll the list. */
    get follows() {
      return isAtEnd() || !list.childElementCount;
    },
    /** The first line on the page. */
    get first() {
      return list.firstElementChild?.line;
    },
    toStart() {
      list.scrollTop = 0;
    },

    /** Replace all lines. */
    show(lines, { follows }) {
      const visible = follows ? undefined : firstVisible();
      const before = visible && topOf(visible);
      list.replaceChildren(...lines.flatMap(elementsOf));
      const again = visible && [...list.children].find((child) => child.line === visible.line);
      if (follows) toEnd();
      else if (again) list.scrollTop += topOf(again) - before;
    },

    /** Add new lines. If they scroll the list, the oldest are removed. */
    append(lines, { most }) {
      const follows = isAtEnd();
      list.append(...lines.flatMap(elementsOf));
      if (!follows) return;
      while (list.childElementCount > most) list.firstChild.remove();
      toEnd();
    },

    /** Focus a match and make it visible. */
    focusOn(line) {
      const key = keyOf(line);
      const match = [...list.querySelectorAll(".hit")].find((child) => keyOf(child.line) === key);
      match?.querySelector("button").focus({ preventScroll: true });
      match?.scrollIntoView({ block: "nearest" });
    },
  };
}
