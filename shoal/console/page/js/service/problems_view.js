// A service's entries in `shoal status`, as a card and as a badge for the page header.

import { element } from "../dom.js";
import { createFixes } from "../map/fixes.js";
import { createActions } from "../map/panel.js";
import { createStatus } from "../map/status.js";
import { troublesOf } from "../map/troubles.js";
import { badge } from "../ui/badge.js";
import { card } from "../ui/layout.js";
import { count, plain } from "../words.js";
import { renew } from "./rows.js";

/**
 * @typedef {object} Problem
 * @property {string[]} IDs
 * @property {string} Code
 * @property {{Cause?: string}} [Details]
 */

/** The update card already shows these, with their actions. */
const SHOWN_ELSEWHERE = ["update_paused", "update_awaiting_promotion"];

/**
 * @typedef {{fix?: string, go?: string}} Action
 * @typedef {{key: string, title: string, why: any[], actions: Action[]}} Entry
 */

/** @param {ReturnType<typeof createFixes>} fixOf */
function createProblem(fixOf) {
  const text = element("div");
  const buttons = createActions(fixOf);
  return {
    element: element("div", { class: "problem" }, text, buttons.element),
    /** @param {Entry} entry */
    draw({ title, why, actions }) {
      renew(text, [title, why], () => [
        element("b", {}, plain(title)),
        why.map((line) => element("div", { class: !line.telling && "soft" }, plain(line.telling ?? line))),
      ]);
      buttons.draw(actions);
    },
  };
}

/**
 * @param {{api: any, model: any, id: string}} options
 * @param {() => void} onChange
 */
export function createProblemsView({ api, model, id }, onChange) {
  const list = element("div");
  const label = element("span");
  const root = card("Problems", list);
  root.hidden = true;
  let hasErrors = false;
  const fixOf = createFixes({ api, model }, () => status.ask());
  /** @type {Map<string, ReturnType<typeof createProblem>>} */
  const shown = new Map();

  /** @param {Action} action */
  function isNew({ fix, go }) {
    const { Spec: spec, UpdateStatus: update } = model.now.services.get(id) ?? {};
    const hasUpdateCard = ["updating", "paused"].includes(update?.State);
    if (hasUpdateCard && (fix === "rollBack" || fix === "endHold")) return false;
    return go !== `/services/${encodeURIComponent(spec?.Name)}`;
  }

  /** @param {Entry[]} entries An entry keeps its element, which may have an open form. */
  function render(entries) {
    for (const [key, problem] of shown) {
      if (entries.some((entry) => entry.key === key)) continue;
      problem.element.remove();
      shown.delete(key);
    }
    for (const entry of entries) {
      const problem = shown.get(entry.key) ?? createProblem(fixOf);
      if (!shown.has(entry.key)) list.append(problem.element);
      shown.set(entry.key, problem);
      problem.draw({ ...entry, actions: entry.actions.filter(isNew) });
    }
  }

  const status = createStatus({ api, model }, () => {
    /** @type {Problem[]} */
    const all = status.now.Troubles;
    const own = all.filter(({ IDs, Code }) => IDs.includes(id) && !SHOWN_ELSEWHERE.includes(Code));
    root.hidden = !own.length;
    // A paused update stands for the failing requests that caused it.
    hasErrors = all.some(({ IDs, Details }) => IDs.includes(id) && Details?.Cause === "error_rate_exceeded");
    render(troublesOf({ Troubles: own }, model.now, []));
    renew(label, own.length, () => own.length > 0 && badge("danger", count(own.length, "problem")));
    onChange();
  });
  return { element: root, badge: label, status, exist: () => !root.hidden || hasErrors, leave: status.end };
}
