// A sortable table that is updated in place, so that focus, selected text and open forms survive live updates.

import { keepInAddress } from "../address.js";
import { deeds } from "../deeds.js";
import { element, keepFocus } from "../dom.js";

/** Number of rows rendered at first, and added by each "Show more". Sorting always covers all rows. */
const PAGE_SIZE = 100;

/**
 * @template Row
 * @typedef {object} Column
 * @property {string} key Identifies the column in the URL.
 * @property {string} title
 * @property {(row: Row) => unknown} cell Returns text, elements, or an array of them.
 * @property {(row: Row) => string | number | undefined} [sortBy] Makes the column sortable.
 * @property {(row: Row) => unknown} [version] The cell is replaced when this value changes. By default, it is
 *   replaced when its markup changes, which is wrong if it has listeners or state that depend on the row.
 * @property {string} [class] Any of `number` (right-aligned), `nowrap`, `status` (beside the first cell on
 *   phones) and `optional` (hidden on narrow screens).
 */

/**
 * @template Row
 * @typedef {object} TableOptions
 * @property {string} label The accessible name.
 * @property {Column<Row>[]} columns
 * @property {(row: Row) => string | number} keyOf
 * @property {string} [sort] The default order: a column key, with a leading "-" for descending. Without it,
 *   rows keep the order in which they are passed. That order also breaks ties.
 * @property {string} [parameter] The query parameter that stores the order, if any.
 * @property {number} [pageSize]
 * @property {(row: Row, current: () => Row) => any[]} [actions] Returns the row's buttons as choices for
 *   `deeds`. They are recreated only when their names change, so use `current` in their callbacks.
 * @property {(row: Row, tr: HTMLTableRowElement) => void} [onRow] Called whenever a row is rendered.
 */

/**
 * Return a string that orders "n2" before "n10", ignoring case.
 * @param {string} text
 */
const naturalKey = (text) => text.toLowerCase().replace(/\d+/g, (digits) => digits.padStart(20, "0"));

/**
 * Return a stably sorted copy of `rows`. Rows without a value come last in both directions.
 * @template Row
 * @param {Row[]} rows
 * @param {(row: Row) => string | number | undefined} sortBy
 */
export function sortRows(rows, sortBy, isDescending = false) {
  const direction = isDescending ? -1 : 1;
  return rows
    .map((row) => {
      const value = sortBy(row) ?? "";
      return { row, value: typeof value === "string" ? naturalKey(value) : value };
    })
    .sort(
      ({ value: a }, { value: b }) =>
        Number(a === "") - Number(b === "") || direction * (a < b ? -1 : Number(a > b)),
    )
    .map(({ row }) => row);
}

/**
 * Create a table. It is hidden while it has no rows. Rows must be plain JSON data that includes everything
 * the cells show, because a row is rendered again only when its JSON changes.
 * @template Row
 * @param {TableOptions<Row>} options
 */
export function createTable(options) {
  const { label, columns, keyOf, parameter, actions, sort: defaultSort = "", pageSize = PAGE_SIZE } = options;
  /** @param {string} order */
  const findColumn = (order) => columns.find(({ key, sortBy }) => sortBy && key === order.replace(/^-/, ""));
  const requested = (parameter && new URLSearchParams(location.search).get(parameter)) || "";
  let sort = findColumn(requested) ? requested : defaultSort;
  let limit = pageSize;
  /** @type {Row[]} */
  let rows = [];
  /** @type {Map<string | number, ReturnType<typeof createRow<Row>>>} */
  let views = new Map();

  /** @type {HTMLElement[]} */
  const headers = columns.map(({ key, title, sortBy, class: className }) =>
    element(
      "th",
      { scope: "col", class: className },
      sortBy ? element("button", { type: "button", onclick: () => toggleSort(key) }, title) : title,
    ),
  );
  const actionsHeader = actions && element("th", { scope: "col", class: "actions" }, "Actions");
  const head = element("thead", {}, element("tr", {}, headers, actionsHeader));
  /** @type {HTMLTableElement} */
  const table = element("table", { "aria-label": label }, head);
  // A row with actions is a <tbody> of its own, with a second <tr> for the form.
  const body = actions ? table : table.createTBody();
  const total = element("span");
  const footer = element(
    "div",
    { class: "table-footer", hidden: true },
    total,
    element("button", { type: "button", onclick: () => setLimit(limit + pageSize) }, "Show more"),
    element("button", { type: "button", onclick: () => setLimit(Infinity) }, "Show all"),
  );
  /** @type {HTMLElement} */
  const root = element("div", { class: "data-table", hidden: true }, table, footer);

  /** @param {string} key */
  function toggleSort(key) {
    sort = sort === key ? `-${key}` : key;
    if (parameter) keepInAddress(parameter, sort === defaultSort ? "" : sort);
    render();
  }

  /** @param {number} value */
  function setLimit(value) {
    limit = value;
    render();
    if (footer.hidden) root.querySelector("button")?.focus({ preventScroll: true });
  }

  function render() {
    const column = findColumn(sort);
    const isDescending = sort.startsWith("-");
    const sorted = column?.sortBy ? sortRows(rows, column.sortBy, isDescending) : rows;
    headers.forEach((header, index) => {
      header.ariaSort = columns[index] !== column ? null : isDescending ? "descending" : "ascending";
    });
    keepFocus(root, () => renderRows(sorted.slice(0, limit)));
    root.hidden = !rows.length;
    footer.hidden = rows.length <= limit;
    total.textContent = footer.hidden ? "" : `Showing ${limit} of ${rows.length.toLocaleString("en")}`;
  }

  /** @param {Row[]} visible */
  function renderRows(visible) {
    const previous = views;
    views = new Map();
    for (const row of visible) {
      const key = keyOf(row);
      const view = previous.get(key) ?? createRow(options);
      view.update(row);
      views.set(key, view);
    }
    for (const [key, view] of previous) if (!views.has(key)) view.element.remove();
    // Moving an element blurs it, so the other rows move around the focused one.
    const focused = [...views.values()].find((view) => view.element.contains(document.activeElement));
    let next = actions ? head.nextSibling : body.firstChild;
    for (const view of views.values()) {
      if (view.element === next || view === focused) next = view.element.nextSibling;
      else body.insertBefore(view.element, next);
    }
  }

  return {
    element: root,
    /** @param {Row[]} latest */
    update(latest) {
      rows = latest;
      render();
    },
  };
}

/**
 * @template Row
 * @param {TableOptions<Row>} options
 */
function createRow({ columns, actions, onRow }) {
  /** @type {HTMLElement[]} */
  const cells = columns.map((column) => element("td", { class: column.class, "data-label": column.title }));
  const buttonCell = actions && element("td", { class: "actions" });
  const formCell = actions && element("td", { colspan: columns.length + 1 });
  /** @type {HTMLTableRowElement} */
  const tr = element("tr", {}, cells, buttonCell);
  /** @type {HTMLElement} */
  const root = actions ? element("tbody", {}, tr, element("tr", { class: "row-form" }, formCell)) : tr;
  /** @type {Map<unknown, string>} */
  const versions = new Map();
  /** @type {Row} */
  let current;

  /**
   * Record the version of a part, and return whether it differs from the last one.
   * @param {unknown} part
   * @param {unknown} version
   */
  function hasChanged(part, version) {
    const json = JSON.stringify([version]);
    if (versions.get(part) === json) return false;
    versions.set(part, json);
    return true;
  }

  /** @param {Row} row */
  function update(row) {
    current = row;
    onRow?.(row, tr);
    if (!hasChanged(tr, row)) return;
    columns.forEach((column, index) => {
      if (column.version && !hasChanged(column, column.version(row))) return;
      const fresh = element("td", {}, column.cell(row));
      if (column.version || hasChanged(column, fresh.innerHTML)) {
        cells[index].replaceChildren(...fresh.childNodes);
      }
    });
    const choices = actions?.(row, () => current).filter(Boolean);
    const names = choices?.map(({ name }) => name);
    if (choices && hasChanged(actions, names)) {
      const controls = deeds(choices, true);
      buttonCell.replaceChildren(...(choices.length ? [controls.querySelector(".buttons")] : []));
      formCell.replaceChildren(controls);
    }
  }

  return { element: root, update };
}
