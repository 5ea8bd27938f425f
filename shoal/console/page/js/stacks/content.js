// The fields for the content of a secret or config: typed text or a file. The text of a secret is hidden.

import { element } from "../dom.js";
import { base64 } from "./dropped.js";

/** Bytes, as the managers check them. */
const LIMITS = { secret: 500 * 1024, config: 1000 * 1024 };

/** Return why the content is too large, or an empty string. */
export const sizeErrorOf = (kind, chosen) =>
  chosen?.size >= LIMITS[kind] ? `A ${kind} must be smaller than ${LIMITS[kind] / 1024} KiB.` : "";

/**
 * Return {fields, chosen(), encoded()}. `chosen()`: the file or text, undefined without any. `encoded()`: a
 * promise of its base64.
 */
export function createContent(kind) {
  const file = element("input", { type: "file" });
  const text = element("textarea", {
    rows: 4,
    class: `content${kind === "secret" ? " hidden-text" : ""}`,
    spellcheck: "false",
    autocomplete: "off",
    autocapitalize: "off",
  });
  const shown = element("input", {
    type: "checkbox",
    onchange: () => text.classList.toggle("hidden-text", !shown.checked),
  });
  text.addEventListener("input", () => (file.value = "")); // what was entered last applies
  const chosen = () => file.files[0] ?? (text.value ? new Blob([text.value]) : undefined);
  return {
    fields: [
      element("label", {}, "Content", text),
      kind === "secret" && element("label", {}, shown, "Show content"),
      element("label", {}, "Or upload a file", file),
    ].filter(Boolean),
    chosen,
    encoded: () => base64(chosen()),
  };
}
