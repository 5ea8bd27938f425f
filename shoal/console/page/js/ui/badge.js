// A status badge. It always has text, so that color is never the only signal.

import { element } from "../dom.js";
import { plain } from "../words.js";

/** @typedef {"success" | "info" | "warning" | "danger" | "neutral"} Tone */

/**
 * @param {Tone} tone
 * @param {string} text
 * @returns {HTMLElement}
 */
export const badge = (tone, text) =>
  element("span", { class: `badge ${tone}` }, plain(text.charAt(0).toUpperCase() + text.slice(1)));
