// A page that lists resources: a header, a search field, status filters, and a table or an empty state.

import { keepInAddress } from "../address.js";
import { element } from "../dom.js";
import { hasAll, wordsOf } from "../service/find.js";
import { renew, renewAloud } from "../service/rows.js";
import { count } from "../words.js";
import { emptyState, pageHeader } from "./layout.js";
import { createTable } from "./table.js";

/**
 * @template Row
 * @typedef {object} ListOptions
 * @property {string} noun The resource in singular, such as "service".
 * @property {string} [title] Defaults to the plural of `noun`.
 * @property {string} description
 * @property {unknown} [actions] The buttons in the header.
 * @property {string} placeholder
 * @property {unknown} [emptyHint] Shown if there are no resources.
 * @property {Omit<import("./table.js").TableOptions<Row>, "label">} table
 * @property {string[]} [statuses] Each of these gets a filter button while some row has it as its `status`.
 */

/**
 * Render the page into `root`. The search looks at each row's lowercase `text`. Enter in the search field
 * follows the first row's link.
 * @template {{text: string, status?: string}} Row
 * @param {HTMLElement} root
 * @param {{keys: (keys: object) => void, parameters: Record<string, string>, isEmbedded?: boolean}} context
 *   `isEmbedded` omits the header and the search, for a list within another page.
 * @param {ListOptions<Row>} options
 */
export function createListPage(root, { keys, parameters, isEmbedded }, options) {
  const { noun, statuses = [] } = options;
  const title = options.title ?? `${noun[0].toUpperCase()}${noun.slice(1)}s`;
  const table = createTable({ label: title, parameter: "sort", ...options.table });
  /** @type {HTMLInputElement} */
  const search = element("input", {
    type: "search",
    class: "long",
    value: parameters.find,
    placeholder: options.placeholder,
    "aria-label": `Search ${noun}s`,
    oninput: render,
    onkeydown: onSearchKey,
  });
  const filters = element("span", { class: "filters" });
  const total = element("span", { class: "soft total", role: "status" });
  const toolbar = element("div", { class: "finder", hidden: true }, search, filters, total);
  const message = element("div", { role: "status" });
  /** @type {Row[]} */
  let rows = [];

  /** @returns {HTMLElement[]} */
  const getLinks = () =>
    [...table.element.querySelectorAll("td:first-child > a")].map((a) => /** @type {HTMLElement} */ (a));

  /** @param {KeyboardEvent} event */
  function onSearchKey(event) {
    if (event.key === "Enter") getLinks()[0]?.click();
    else if (event.key === "ArrowDown") getLinks()[0]?.focus();
    else if (event.key === "Escape") setSearch("");
    else return;
    event.preventDefault();
  }

  /** @param {KeyboardEvent} event */
  function onTableKey(event) {
    const step = { ArrowDown: 1, ArrowUp: -1 }[event.key];
    if (!step) return;
    const links = getLinks();
    const index = links.findIndex((link) => link.closest("tr")?.contains(document.activeElement));
    if (index < 0) return;
    event.preventDefault();
    (index + step < 0 ? search : links[index + step])?.focus();
  }

  /** @param {string} text */
  function setSearch(text) {
    search.value = text;
    render();
  }

  function renderFilters() {
    const counts = statuses
      .map((status) => ({ status, size: rows.filter((row) => row.status === status).length }))
      .filter(({ size }) => size);
    renew(filters, [counts, search.value], () =>
      counts.map(({ status, size }) => {
        const isActive = search.value === status;
        const onclick = () => setSearch(isActive ? "" : status);
        return element("button", { "aria-pressed": String(isActive), onclick }, `${size} ${status}`);
      }),
    );
  }

  function render() {
    const words = wordsOf(search.value);
    const matches = rows.filter((row) => hasAll(row.text, words));
    const summary = `${words.length ? `${matches.length} of ` : ""}${count(rows.length, noun)}`;
    keepInAddress("find", search.value);
    toolbar.hidden = !rows.length;
    renewAloud(total, summary, () => summary, words.join(" "));
    renderFilters();
    table.update(matches);
    renew(message, [rows.length > 0, matches.length > 0], () =>
      rows.length
        ? !matches.length && emptyState(`No matching ${noun}s`, "Change or clear the filter.")
        : emptyState(`No ${noun}s yet`, options.emptyHint),
    );
  }

  table.element.addEventListener("keydown", onTableKey);
  if (!isEmbedded) {
    keys({ f: [`Search ${noun}s`, () => search.focus()] });
    const heading = [element("h1", {}, title), element("p", { class: "soft" }, options.description)];
    root.append(pageHeader(heading, options.actions), toolbar);
  }
  root.append(table.element, message);
  return {
    search,
    /** @param {Row[]} latest */
    update(latest) {
      rows = latest;
      render();
    },
    /**
     * Explain why the list is not available yet.
     * @param {string} text
     * @param {() => void} [retry]
     */
    showUnavailable(text, retry) {
      const button = retry && element("button", { type: "button", onclick: retry }, "Retry");
      renew(message, [text, Boolean(retry)], () => emptyState(text, button));
    },
  };
}
