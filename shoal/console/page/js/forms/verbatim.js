// Edits text in a text area without changing its line endings. Browsers turn every CR and CRLF into LF there.

import { textArea } from "./fields.js";

const MAX_ROWS = 12;

/** @param {string} text */
const normalize = (text) => text.replace(/\r\n?/g, "\n");

/**
 * Return `original` with the edit that turned its normalized form into `edited`. Pure.
 * @param {string} original
 * @param {string} edited
 */
export function applyEdit(original, edited) {
  if (!original.includes("\r")) return edited;
  const shown = normalize(original);
  const shortest = Math.min(shown.length, edited.length);
  let start = 0;
  let end = 0;
  while (start < shortest && shown[start] === edited[start]) start++;
  while (end < shortest - start && shown.at(-1 - end) === edited.at(-1 - end)) end++;
  const units = original.match(/\r\n|[^]/g) ?? [];
  const inserted = edited.slice(start, edited.length - end);
  return (
    units.slice(0, start).join("") +
    (original.includes("\r\n") ? inserted.replaceAll("\n", "\r\n") : inserted) +
    units.slice(units.length - end).join("")
  );
}

/**
 * Return a text area for a value that usually has one line. It grows with its text.
 * @param {string} text
 * @param {(text: string) => void} onEdit
 * @param {Record<string, unknown>} attributes
 */
export function createValueArea(text, onEdit, attributes) {
  let current = text;
  const area = textArea({
    ...attributes,
    oninput() {
      fit();
      onEdit((current = applyEdit(current, area.value)));
    },
  });
  const fit = () => (area.rows = Math.min(area.value.split("\n").length, MAX_ROWS));
  area.value = text;
  area.classList.add("value");
  fit();
  return area;
}
