// Building blocks for pages: the header, cards and empty states.

import { element } from "../dom.js";

/**
 * Return a page header. The buttons of `actions` are beside the title, and their forms open below it.
 * @param {unknown} heading An <h1>, optionally followed by paragraphs.
 * @param {unknown} [actions] The result of `deeds`, an element that contains only that, or a `.buttons` row.
 * @returns {HTMLElement}
 */
export const pageHeader = (heading, actions) =>
  element("div", { class: "page-header" }, element("div", { class: "head" }, heading), actions);

/**
 * Return a section with a border and a heading.
 * @param {string | HTMLElement} title Text, or an <h2> that the caller updates.
 * @param {unknown[]} children
 * @returns {HTMLElement}
 */
export const card = (title, ...children) =>
  element(
    "section",
    { class: "card" },
    typeof title === "string" ? element("h2", {}, title) : title,
    children,
  );

/**
 * Return a placeholder for a list without entries.
 * @param {string} title
 * @param {unknown[]} description
 * @returns {HTMLElement}
 */
export const emptyState = (title, ...description) =>
  element(
    "div",
    { class: "empty-state" },
    element("p", {}, element("b", {}, title)),
    description.some(Boolean) && element("p", {}, " ", description),
  );
