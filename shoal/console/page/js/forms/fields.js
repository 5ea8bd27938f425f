// Form controls with a label, a hint and a validation message.

import { element } from "../dom.js";
import { plain } from "../words.js";

/** @typedef {HTMLInputElement | HTMLTextAreaElement | HTMLSelectElement} Control */

/** Attributes that stop the browser from correcting or remembering technical text. */
const VERBATIM = { spellcheck: "false", autocomplete: "off", autocapitalize: "off" };
let fieldCount = 0;

/** A validation error, with the key of the field that caused it. */
export class FieldError extends Error {
  /**
   * @param {string} field
   * @param {string} message
   */
  constructor(field, message) {
    super(message);
    this.field = field;
  }
}

/** @returns {HTMLInputElement} */
export const textInput = (attributes = {}) => element("input", { ...VERBATIM, ...attributes });

/** @returns {HTMLTextAreaElement} */
export const textArea = (attributes = {}) => element("textarea", { ...VERBATIM, rows: 3, ...attributes });

/**
 * Return a masked text area. A password input would drop the line breaks of pasted keys.
 * @returns {HTMLTextAreaElement}
 */
export const secretArea = (attributes = {}) => textArea({ class: "hidden-text", rows: 1, ...attributes });

/**
 * Replace the options of a select if they have changed. A selected option is kept even if it is no longer
 * offered, so that a live update never changes what the form submits.
 * @param {HTMLSelectElement} select
 * @param {string[][]} options Pairs of value and text.
 * @param {string} [selected]
 */
export function setOptions(select, options, selected = select.value) {
  const isOffered = !selected || options.some(([value]) => value === selected);
  const all = isOffered ? options : [...options, [selected, `${selected} (not found)`]];
  const version = JSON.stringify(all);
  if (select.dataset.options !== version) {
    select.dataset.options = version;
    select.replaceChildren(...all.map(([value, text]) => element("option", { value }, plain(text))));
  }
  select.value = selected;
}

/**
 * Wrap a control in a labeled field.
 * @template {Control} C
 * @param {string} label
 * @param {C} control
 * @param {string} [hintText]
 */
export function createField(label, control, hintText = "") {
  const id = `field-${++fieldCount}`;
  /** @type {HTMLElement} */
  const hint = element("p", { id: `${id}-hint`, class: "hint" }, hintText || undefined);
  /** @type {HTMLElement} */
  const error = element("p", { id: `${id}-error`, class: "failed", role: "alert", hidden: true });
  control.id = id;
  control.setAttribute("aria-describedby", `${hint.id} ${error.id}`);
  control.addEventListener("input", () => setError(""));

  /** @param {string} message */
  function setError(message) {
    error.textContent = plain(message);
    error.hidden = !message;
    control.ariaInvalid = message ? "true" : null;
    if (message) control.focus();
  }

  /** @type {HTMLElement} */
  const root = element("div", { class: "field" }, element("label", { for: id }, label), control, error, hint);
  return { element: root, control, hint, setError };
}

/** @typedef {ReturnType<typeof createField<Control>>} Field */
