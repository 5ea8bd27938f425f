// A dialog with the differences between two revisions of a stack.

import { path } from "../api.js";
import { element } from "../dom.js";
import { plain, sentence } from "../words.js";
import { drawSteps } from "./plan_view.js";
import { toPlanSteps } from "./revisions.js";

/**
 * Open the dialog. It is removed when it closes, or together with `parent`.
 * @param {HTMLElement} parent
 * @param {{api: import("./revisions.js").Api, stack: string}} context
 * @param {number} number
 * @param {number[]} retained The numbers of all revisions in the history.
 */
export function showDiff(parent, { api, stack }, number, retained) {
  const title = `Changes in revision ${number}`;
  const others = retained.filter((other) => other !== number && other !== number - 1);
  /** @type {HTMLSelectElement} */
  const base = element(
    "select",
    { onchange: load },
    element("option", { value: "" }, number > 1 ? `Revision ${number - 1} (previous)` : "Empty stack"),
    others.map((other) => element("option", { value: other }, `Revision ${other}`)),
  );
  const body = element("div", { "aria-live": "polite" });
  /** @type {HTMLDialogElement} */
  const dialog = element(
    "dialog",
    { class: "revision-diff", "aria-label": title, onclose: () => dialog.remove() },
    element("h2", {}, title),
    others.length > 0 && element("div", { class: "finder" }, element("label", {}, "Compare with", base)),
    body,
    element("div", { class: "buttons" }, element("button", { onclick: () => dialog.close() }, "Close")),
  );

  async function load() {
    const from = base.value;
    body.replaceChildren(element("p", { class: "soft" }, "Loading…"));
    const content = await api
      .get(path`/shoal/stacks/${stack}/deployments/${number}/diff` + (from && `?from=${from}`))
      .then(renderDiff, ({ message }) => [element("p", { class: "failed" }, plain(sentence(message)))]);
    if (from === base.value) body.replaceChildren(...content.filter(Boolean));
  }

  parent.append(dialog);
  dialog.showModal();
  load();
}

/** @param {{Revision: number, From: number, Steps: import("./revisions.js").Step[]}} diff */
const renderDiff = ({ Revision: number, From: from, Steps: steps }) => [
  ...drawSteps(toPlanSteps(steps, { isPreview: false })),
  !steps.length && element("p", { class: "soft" }, "No differences."),
  !from &&
    number > 1 &&
    element("p", { class: "soft" }, `Revision ${number - 1} is no longer retained, so only names are shown.`),
];
