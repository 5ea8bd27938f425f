// The editable tables of the application form: environment variables and secrets.

import { element } from "../dom.js";
import { secretArea, setOptions, textArea, textInput } from "../forms/fields.js";
import { NEW_SECRET } from "../forms/secrets.js";
import { looksSecret } from "../service/secrecy.js";
import { plain } from "../words.js";

/**
 * @template Value
 * @typedef {object} Row
 * @property {unknown[]} cells
 * @property {() => Value | undefined} read Returns undefined for a blank row.
 * @property {() => void} refresh Updates the parts of the row that depend on its input.
 */

/**
 * Create a table to which the user adds rows. Adding or removing a row fires an input event.
 * @template Value
 * @param {{label: string, noun: string, headings: string[], createRow: () => Row<Value>}} options
 */
function createEditableTable({ label, noun, headings, createRow }) {
  /** @type {Set<Row<Value>>} */
  const rows = new Set();
  const body = element("tbody");
  const head = element(
    "tr",
    {},
    headings.map((heading) => element("th", { scope: "col" }, heading)),
    element("td"),
  );
  const table = element(
    "table",
    { class: "editable", "aria-label": label, hidden: true },
    element("thead", {}, head),
    body,
  );
  const error = element("p", { class: "failed", role: "alert", hidden: true });
  const addButton = element("button", { type: "button", onclick: add }, `Add ${noun}`);
  /** @type {HTMLElement} */
  const root = element("div", { oninput: () => setError("") }, table, error, addButton);

  function notify() {
    table.hidden = !rows.size;
    root.dispatchEvent(new Event("input", { bubbles: true }));
  }

  function add() {
    const row = createRow();
    const remove = () => {
      rows.delete(row);
      tr.remove();
      notify();
      addButton.focus();
    };
    const removeButton = element(
      "button",
      { type: "button", "aria-label": `Remove ${noun}`, onclick: remove },
      "Remove",
    );
    const cells = [...row.cells, removeButton].map((cell) => element("td", {}, cell));
    const tr = element("tr", { oninput: row.refresh }, cells);
    rows.add(row);
    body.append(tr);
    row.refresh();
    notify();
    tr.querySelector("input, select").focus();
  }

  /** @param {string} message */
  function setError(message) {
    error.textContent = plain(message);
    error.hidden = !message;
    if (message) error.scrollIntoView({ block: "center" });
  }

  return {
    element: root,
    setError,
    read: () => [...rows].flatMap((row) => row.read() ?? []),
    refresh: () => rows.forEach((row) => row.refresh()),
  };
}

/** @param {HTMLTextAreaElement} area */
function fitLines(area) {
  area.rows = Math.min(area.value.split("\n").length, 6);
}

export const createEnvironmentTable = () =>
  createEditableTable({
    label: "Environment variables",
    noun: "variable",
    headings: ["Name", "Value"],
    createRow() {
      const name = textInput({ "aria-label": "Variable name", placeholder: "LOG_LEVEL" });
      const value = textArea({ "aria-label": "Variable value", placeholder: "Value" });
      return {
        cells: [name, value],
        read: () => (name.value || value.value ? { name: name.value.trim(), value: value.value } : undefined),
        refresh() {
          fitLines(value);
          value.classList.toggle("hidden-text", looksSecret(name.value, value.value));
        },
      };
    },
  });

/** @param {() => string[]} listSecrets Returns the names of the existing secrets. */
export const createSecretsTable = (listSecrets) =>
  createEditableTable({
    label: "Secrets",
    noun: "secret",
    headings: ["Secret", "Path in the container"],
    /** @returns {Row<import("./templates.js").Secret>} */
    createRow() {
      /** @type {HTMLSelectElement} */
      const source = element("select", { "aria-label": "Secret" });
      const name = textInput({ "aria-label": "Secret name", placeholder: "Name" });
      const value = secretArea({ "aria-label": "Secret value", placeholder: "Value" });
      const path = element("code");
      const isNew = () => source.value === NEW_SECRET;
      const getName = () => (isNew() ? name.value.trim() : source.value);
      return {
        cells: [[source, name, value], path],
        read() {
          if (!isNew()) return { name: getName() };
          return name.value || value.value ? { name: getName(), value: value.value } : undefined;
        },
        refresh() {
          const existing = listSecrets().map((secret) => [secret, secret]);
          setOptions(source, [[NEW_SECRET, "New secret"], ...existing], source.value || NEW_SECRET);
          name.hidden = value.hidden = !isNew();
          path.textContent = plain(`/run/secrets/${getName() || "NAME"}`);
          fitLines(value);
        },
      };
    },
  });
