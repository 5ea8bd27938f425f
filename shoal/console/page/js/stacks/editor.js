// A text area with line numbers. It can mark one line as wrong, and show short hints behind others.

import { element } from "../dom.js";
import { applyEdit } from "../forms/verbatim.js";

/** `changed(pasted)`: called when the text has changed. */
export function createEditor({ label, changed }) {
  const numbers = element("div", { class: "numbers", "aria-hidden": "true" });
  const band = element("div", { class: "band", hidden: true });
  const words = element("div", { class: "words", "aria-hidden": "true" });
  const area = element("textarea", {
    "aria-label": label,
    title: "Press Esc, then Tab to move focus out of the editor",
    spellcheck: "false",
    autocomplete: "off",
    wrap: "off",
    placeholder: "services:\n  web:\n    image: nginx:1.27",
    oninput: (event) => {
      text = applyEdit(text, area.value);
      renew();
      changed(event.inputType === "insertFromPaste");
    },
    onscroll: follow,
    onkeydown: indent,
  });
  const whole = element(
    "div",
    { class: "editor" },
    numbers,
    element("div", { class: "area" }, band, words, area),
  );
  let text = "";
  let lines = 0;
  let marked;

  function renew() {
    const many = area.value.split("\n").length;
    if (many !== lines) {
      numbers.replaceChildren(
        ...Array.from({ length: (lines = many) }, (_, at) => element("span", {}, at + 1)),
      );
    }
    area.rows = Math.max(8, many + 1);
    mark(undefined);
  }

  const height = () => Number.parseFloat(getComputedStyle(area).lineHeight);

  function follow() {
    numbers.scrollTop = area.scrollTop;
    words.style.transform = `translate(${-area.scrollLeft}px, ${-area.scrollTop}px)`;
    if (marked) band.style.top = `${numbers.children[marked - 1].offsetTop - area.scrollTop}px`;
  }

  /** Mark a line, counted from 1; undefined removes the mark. */
  function mark(line) {
    numbers.children[marked - 1]?.classList.remove("failed");
    marked = line;
    numbers.children[marked - 1]?.classList.add("failed");
    band.hidden = !marked;
    if (marked) follow();
  }

  /**
   * `found`: [{line, hint}]. The hints are drawn below the text, behind the end of their lines, and are not
   * part of it.
   */
  function annotate(found) {
    const written = area.value.split("\n");
    const marked = new Set(found.map(({ line }) => line));
    for (const [at, number] of [...numbers.children].entries()) {
      number.classList.toggle("noted", marked.has(at + 1));
    }
    const byLine = Map.groupBy(
      found.filter(({ hint }) => hint),
      ({ line }) => line,
    );
    words.replaceChildren(
      ...[...byLine].map(([line, own]) => {
        const word = element(
          "span",
          {},
          own.length > 2 ? `${own.length} manual changes` : own.map(({ hint }) => hint).join("; "),
        );
        word.style.top = `${numbers.children[line - 1].offsetTop}px`;
        word.style.left = `calc(10px + ${written[line - 1].length + 3}ch)`;
        return word;
      }),
    );
  }

  /** Insert two spaces, as YAML does not allow tabs. After Escape, Tab leaves the field. */
  function indent(event) {
    if (event.key === "Escape") {
      area.leaves = true;
      return;
    }
    if (event.key !== "Tab" || event.shiftKey || event.ctrlKey || area.leaves) {
      area.leaves = false;
      return;
    }
    event.preventDefault();
    area.setRangeText("  ", area.selectionStart, area.selectionEnd, "end");
    area.dispatchEvent(new InputEvent("input", { inputType: "insertText" }));
  }

  return {
    element: whole,
    mark,
    annotate,
    focus: () => area.focus(),
    get text() {
      return text;
    },
    set text(value) {
      area.value = text = value;
      renew();
    },
    /** Scroll to the marked line, unless it is visible. */
    show() {
      const top = (marked - 1) * height();
      if (top < area.scrollTop || top > area.scrollTop + area.clientHeight - 3 * height()) {
        area.scrollTop = top - 4 * height();
      }
    },
    /** Set the cursor to a line; by default, to the marked one. */
    go(line = marked) {
      const before =
        area.value
          .split("\n")
          .slice(0, line - 1)
          .join("\n").length +
        (line > 1);
      area.focus();
      area.setSelectionRange(before, before);
      area.scrollTop = (line - 4) * height();
    },
  };
}
