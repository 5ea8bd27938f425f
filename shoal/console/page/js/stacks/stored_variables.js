// The variables and files that the cluster stores for a Compose project. The page never receives their values.

import { deeds } from "../deeds.js";
import { element } from "../dom.js";
import { renew } from "../service/rows.js";
import { badge } from "../ui/badge.js";
import { createTable } from "../ui/table.js";
import { few, plain, sentence } from "../words.js";

/**
 * The daemon's listing.
 * @typedef {object} Stored
 * @property {string[]} Keys
 * @property {string[]} Waiting
 * @property {string[]} [Unused]
 * @property {Record<string, string[]>} [Users]
 */

/** @typedef {{key: string, state: keyof typeof TONES, users: string[]}} Row */
/** @typedef {(change: {values?: Record<string, string | null>, envFile?: string}) => Promise<string>} Save */

const TEXT_FIELD = { spellcheck: "false", autocomplete: "off", autocapitalize: "off" };
const EFFECT = "The running services do not change until you apply or deploy.";
const TONES = /** @type {const} */ ({ deployed: "success", waiting: "warning", unused: "neutral" });

/** @type {import("../ui/table.js").Column<Row>[]} */
const COLUMNS = [
  { key: "name", title: "Name", cell: (row) => element("code", {}, element("bdi", {}, plain(row.key))) },
  { key: "status", title: "Status", class: "status", cell: (row) => badge(TONES[row.state], row.state) },
  { key: "users", title: "Used by", cell: (row) => plain(few(row.users)) },
];

/** @param {{api: import("./revisions.js").Api, onChange: () => void}} context */
export function createStoredVariables({ api, onChange }) {
  let current = "";
  /** @type {Save} */
  const save = async (change) => {
    const { refusal, warnings, replaced } = await api.post("/stacks/variables", {
      stack: current,
      ...change,
    });
    if (refusal) throw new Error(refusal.text);
    onChange();
    const notes = replaced.length ? [`This replaced the earlier value of ${few(replaced)}`] : [];
    return [...notes, ...warnings].map(sentence).join(" ");
  };
  const table = createTable({
    label: "Stored variables",
    columns: COLUMNS,
    keyOf: (row) => row.key,
    actions: ({ key }) => [
      { name: "Change", of: key, ask: () => askForValue(key, save) },
      { name: "Unset", of: key, danger: true, ask: () => askToUnset(key, save) },
    ],
  });
  const empty = element("p", { class: "soft" }, "None. Stored variables replace .env in every deployment.");
  const actions = element("div");
  /** @type {HTMLElement} */
  const section = element(
    "section",
    { class: "stored-variables", "aria-label": "Stored variables", hidden: true },
    element("h2", {}, "Stored variables"),
    table.element,
    empty,
    actions,
  );

  /**
   * @param {string} stack
   * @param {Stored} [stored] Absent for a stack file, or if the user has no access.
   */
  function draw(stack, stored) {
    section.hidden = !stack || !stored;
    if (!stored) return;
    current = stack;
    table.update(
      stored.Keys.map((key) => ({
        key,
        state: stored.Waiting.includes(key)
          ? "waiting"
          : stored.Unused?.includes(key)
            ? "unused"
            : "deployed",
        users: (stored.Users?.[key] ?? []).map((name) => name.replace(`${stack}_`, "")),
      })),
    );
    empty.hidden = stored.Keys.length > 0;
    renew(actions, stack, () =>
      deeds([
        { name: "Add variable", ask: () => askForValue("", save) },
        { name: "Paste .env", ask: () => askForFile(save) },
      ]),
    );
  }

  return { element: section, draw };
}

/**
 * @param {string} key
 * @param {Save} save
 */
const askToUnset = (key, save) => ({
  plan: () => ({
    will: "This deletes the stored value. The running services keep it until the next deployment.",
    name: `Unset ${key}`,
    danger: true,
  }),
  act: () => save({ values: { [key]: null } }),
});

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
    fields: [element("label", {}, "Variables, one NAME=value on each line", text)],
    plan: () => ({
      will: `This replaces stored variables with the same names. ${EFFECT}`,
      name: text.value.trim() && "Store variables",
    }),
    act: () => save({ envFile: text.value }),
  };
}
