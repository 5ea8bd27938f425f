// Tabs that follow the ARIA tabs pattern and store the selection in the URL.

import { keepInAddress } from "../address.js";
import { element } from "../dom.js";

/**
 * @typedef {object} Tab
 * @property {string} key Identifies the tab in the URL.
 * @property {string} title
 * @property {unknown} content Elements of the panel. They stay in the document while it is hidden.
 */

/**
 * Create a tab list with its panels. The first tab is the default, and has no query parameter.
 * @param {object} options
 * @param {string} options.label The accessible name.
 * @param {Tab[]} options.tabs
 * @param {string} [options.initial] The tab to select if the URL names none.
 * @param {string} [options.parameter]
 * @param {(key: string) => void} [options.onSelect] Called when the selection changes, but not on creation.
 */
export function createTabs({ label, tabs, initial, parameter = "tab", onSelect }) {
  const keys = tabs.map(({ key }) => key);
  const requested = new URLSearchParams(location.search).get(parameter) ?? initial ?? "";
  let selected = keys.includes(requested) ? requested : keys[0];

  /** @type {HTMLElement[]} */
  const buttons = tabs.map(({ key, title }) =>
    element(
      "button",
      {
        type: "button",
        role: "tab",
        id: `${parameter}-${key}`,
        "aria-controls": `${parameter}-${key}-panel`,
        onclick: () => select(key),
      },
      title,
    ),
  );
  /** @type {HTMLElement[]} */
  const panels = tabs.map(({ key, content }) =>
    element(
      "div",
      { role: "tabpanel", id: `${parameter}-${key}-panel`, "aria-labelledby": `${parameter}-${key}` },
      content,
    ),
  );

  function render() {
    keys.forEach((key, index) => {
      buttons[index].ariaSelected = String(key === selected);
      buttons[index].tabIndex = key === selected ? 0 : -1;
      panels[index].hidden = key !== selected;
    });
  }

  /** @param {string} key */
  function select(key) {
    if (key === selected) return;
    const hadFocus = panels[keys.indexOf(selected)].contains(document.activeElement);
    selected = key;
    // With `initial`, a URL without the parameter would not lead back to the first tab.
    keepInAddress(parameter, key === (initial ?? keys[0]) ? "" : key);
    render();
    if (hadFocus) buttons[keys.indexOf(key)].focus();
    onSelect?.(key);
  }

  /** @param {KeyboardEvent} event */
  function onKeyDown(event) {
    const index = keys.indexOf(selected);
    const target = { ArrowLeft: index - 1, ArrowRight: index + 1, Home: 0, End: -1 }[event.key];
    if (target === undefined || event.altKey || event.ctrlKey || event.metaKey) return;
    event.preventDefault();
    const next = (target + keys.length) % keys.length;
    select(keys[next]);
    buttons[next].focus();
  }

  render();
  const list = element("div", { role: "tablist", "aria-label": label, onkeydown: onKeyDown }, buttons);
  /** @type {HTMLElement} */
  const root = element("div", {}, list, panels);
  return { element: root, select, getSelected: () => selected };
}
