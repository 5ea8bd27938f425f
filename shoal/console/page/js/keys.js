// Keyboard shortcuts: those of all pages, and those of the present one.

import { element } from "./dom.js";

const always = new Map();
const ofPage = new Map();

/** keys({l: ["Log", () => ...]}): add shortcuts for all pages. */
export const keys = (named) => add(always, named);
/** Add shortcuts until the user leaves the page. */
export const pageKeys = (named) => add(ofPage, named);
export const forgetPageKeys = () => ofPage.clear();

function add(into, named) {
  for (const [key, [what, act]] of Object.entries(named)) into.set(key, { what, act });
}

let pressedIn;

/**
 * A held key presses a button only once, and only types into the field where it was pressed. The focus may
 * have moved meanwhile.
 */
document.addEventListener(
  "keydown",
  (event) => {
    if (!event.repeat) {
      pressedIn = event.target;
    } else if (event.target !== pressedIn && (event.key === "Enter" || event.key.length === 1)) {
      event.preventDefault();
      event.stopImmediatePropagation(); // a terminal handles keys by itself
    } else if (event.key === "Enter" && !event.target.closest("textarea, .terminal")) {
      event.preventDefault();
    }
  },
  true,
);

document.addEventListener("keydown", (event) => {
  const typing = event.target.closest("input, textarea, select, [contenteditable], dialog, .terminal");
  if (typing || event.ctrlKey || event.metaKey || event.altKey) return;
  const found = ofPage.get(event.key) ?? always.get(event.key);
  if (!found) return;
  event.preventDefault();
  found.act();
});

keys({ "?": ["Show keyboard shortcuts", showKeys] });

function showKeys() {
  const rows = [...new Map([...always, ...ofPage])].map(([key, { what }]) =>
    element("tr", {}, element("td", {}, element("kbd", {}, key)), element("td", {}, what)),
  );
  const dialog = element(
    "dialog",
    { onclose: () => dialog.remove(), onclick: () => dialog.close() },
    element("h2", {}, "Keyboard shortcuts"),
    element("table", {}, rows),
  );
  document.body.append(dialog);
  dialog.showModal();
}
