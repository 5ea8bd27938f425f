// The variables and files that the cluster stores for a Compose project. The page never receives their values.

import { deeds } from "../deeds.js";
import { element } from "../dom.js";
import { renew } from "../service/rows.js";
import { plain } from "../words.js";

/** @typedef {{keys: string[], waiting: string[]}} Stored */
/** @typedef {(change: {values?: Record<string, string | null>, envFile?: string}) => Promise<string>} Save */

const TEXT_FIELD = { spellcheck: "false", autocomplete: "off", autocapitalize: "off" };
const EFFECT = "Services get the change with the next deployment.";

/** @param {{api: import("./revisions.js").Api, onChange: () => void}} context */
export function createStoredVariables({ api, onChange }) {
  const [list, actions] = [element("div"), element("div")];
  /** @type {HTMLElement} */
  const section = element(
    "section",
    { class: "stored-variables", "aria-label": "Stored variables", hidden: true },
    element("h2", {}, "Stored variables"),
    list,
    actions,
  );

  /**
   * @param {string} stack
   * @param {Stored} [stored] Absent for a stack file, or if the user has no access.
   */
  function draw(stack, stored) {
    section.hidden = !stack || !stored;
    if (!stored) return;
    /** @type {Save} */
    const save = async (change) => {
      const { refusal, warnings } = await api.post("/stacks/variables", { stack, ...change });
      if (refusal) throw new Error(refusal.text);
      onChange();
      return warnings.join(" ");
    };
    renew(list, [stack, stored], () =>
      stored.keys.length
        ? stored.keys.map((key) => renderRow(key, stored.waiting.includes(key), save))
        : element("p", { class: "soft" }, "None. Stored variables replace .env in every deployment."),
    );
    renew(actions, stack, () =>
      deeds([
        { name: "Add variable", ask: () => askForValue("", save) },
        { name: "Import .env", ask: () => askForFile(save) },
      ]),
    );
  }

  return { element: section, draw };
}

/**
 * @param {string} key
 * @param {boolean} isWaiting
 * @param {Save} save
 */
function renderRow(key, isWaiting, save) {
  const unset = {
    plan: () => ({ will: `This deletes the stored value. ${EFFECT}`, name: `Unset ${key}`, danger: true }),
    act: () => save({ values: { [key]: null } }),
  };
  return element(
    "div",
    { class: "stored-variable" },
    element(
      "p",
      {},
      element("code", {}, plain(key)),
      isWaiting && element("span", { class: "soft" }, " not deployed yet"),
    ),
    deeds([
      { name: "Change", of: key, ask: () => askForValue(key, save) },
      { name: "Unset", of: key, danger: true, ask: () => unset },
    ]),
  );
}

/**
 * @param {string} key Empty for a new variable.
 * @param {Save} save
 */
function askForValue(key, save) {
  /** @type {HTMLInputElement} */
  const name = element("input", { ...TEXT_FIELD, value: key });
  /** @type {HTMLTextAreaElement} */
  const value = element("textarea", { ...TEXT_FIELD, class: "content hidden-text", rows: 2 });
  return {
    fields: [...(key ? [] : [element("label", {}, "Name", name)]), element("label", {}, "Value", value)],
    plan: () => ({
      will: value.value ? EFFECT : `The value is empty. ${EFFECT}`,
      name: name.value.trim() && `Store ${name.value.trim()}`,
    }),
    act: () => save({ values: { [name.value.trim()]: value.value } }),
  };
}

/** @param {Save} save */
function askForFile(save) {
  /** @type {HTMLTextAreaElement} */
  const text = element("textarea", { ...TEXT_FIELD, class: "content", rows: 6, placeholder: "NAME=value" });
  return {
    fields: [element("label", {}, "Contents of the env file", text)],
    plan: () => ({
      will: `This replaces stored variables with the same names. ${EFFECT}`,
      name: text.value.trim() && "Store variables",
    }),
    act: () => save({ envFile: text.value }),
  };
}
