// Shows the steps of a deploy, or the reason why it would be refused.

import { element } from "../dom.js";
import { picture } from "../map/panel.js";
import { differences, sentence } from "../service/differences.js";
import { count, plain, series } from "../words.js";

const SIGNS = { create: "+", update: "~", remove: "−", refused: "!", keep: "=" };
const DOES = {
  create: "will be created",
  update: "will be updated",
  remove: "will be removed",
  refused: "will be rejected",
};

/** Return a summary: "3 to make, 1 to change, 2 stay as they are". Pure. */
export function summaryOf(steps) {
  const of = (action) => steps.filter((step) => step.action === action).length;
  const parts = [
    ["create", "to create"],
    ["update", "to update"],
    ["remove", "to remove"],
    ["refused", "rejected"],
  ]
    .map(([action, words]) => of(action) && `${of(action)} ${words}`)
    .filter(Boolean);
  return parts.length ? series(parts) : "No changes: the stack is up to date";
}

/** Return the text behind the name of a step. Pure. */
export function effectOf({ kind, action, tasks, stops, note, specs }) {
  if (action === "keep") {
    return note ? `unchanged: ${note}` : "unchanged";
  }
  const before = specs?.[0].Mode?.Replicated?.Replicas;
  const after = specs?.[1].Mode?.Replicated?.Replicas;
  const more = before === undefined ? 0 : after - before;
  const effects = [
    tasks > 0 && `restarts ${count(tasks, "task")}`,
    stops > 0 &&
      (before > stops ? `stops ${stops} of ${count(before, "task")}` : `stops ${count(stops, "task")}`),
    more > 0 && `starts ${count(more, "more task")}`,
  ].filter(Boolean);
  const does = effects.length
    ? series(effects)
    : action === "update" && kind === "service"
      ? "no restart"
      : "";
  return `${DOES[action]}${does && ` (${does})`}${note ? `: ${note}` : ""}`;
}

/** Return the services that would lose tasks, as they have more than the file says. Pure. */
export const scaledSince = (steps) =>
  steps.filter(
    (step) => step.action === "update" && step.stops > 0 && step.specs[1].Mode.Replicated?.Replicas > 0,
  );

/** Return the differences below a step. Pure. */
export function changesOf({ specs, options, changes }) {
  const whole = specs?.map((spec, at) => ({ ...spec, Shoal: options?.[at] ?? {} }));
  return [...(whole ? differences(...whole).map(sentence) : []), ...changes];
}

/** A step's `effect`, if any, replaces the text after its name. */
export function drawSteps(steps) {
  const changing = steps.filter((step) => step.action !== "keep" || step.note);
  const same = steps.length - changing.length;
  return [
    element(
      "ul",
      { class: "entries steps-of" },
      changing.map((step) =>
        element(
          "li",
          {},
          element(
            "span",
            {},
            element("span", { class: `sign ${step.action}`, "data-sign": SIGNS[step.action] }),
            step.kind === "service" ? "" : `${step.kind} `,
            element("b", {}, element("bdi", {}, plain(step.name))),
            " ",
            element(
              "span",
              { class: step.action === "refused" ? "failed" : "soft" },
              plain(step.effect ?? effectOf(step)),
            ),
          ),
          element(
            "div",
            { class: "soft changes-of" },
            changesOf(step).map((change) => element("div", {}, plain(change))),
          ),
        ),
      ),
    ),
    same > 0 && element("p", { class: "soft" }, `${count(same, "resource")} unchanged.`),
  ];
}

/** `go()`: shows the line. */
export function drawRefusal({ line, text }, go) {
  return element(
    "p",
    { class: "refusal", role: "alert" },
    picture("failed"),
    line && [element("button", { class: "plain", type: "button", onclick: go }, `Line ${line}`), ": "],
    plain(text),
  );
}
