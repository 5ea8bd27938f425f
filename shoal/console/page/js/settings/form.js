// The form for one section of the cluster settings. The managers validate the values, and their errors are
// shown beside the field that they refer to.

import { deeds } from "../deeds.js";
import { element } from "../dom.js";
import { createField, FieldError, textArea, textInput } from "../forms/fields.js";
import { NEW_SECRET } from "../forms/secrets.js";
import { isAdmin } from "../rights.js";
import { sentence } from "../words.js";
import { updateLabels } from "./labels.js";
import { createSecretField } from "./secret_field.js";
import { locateError, readSection, validateSection, writeSection } from "./sections.js";

/** @typedef {import("./labels.js").Labels} Labels */

/**
 * @param {object} options
 * @param {any} options.api
 * @param {any} options.model
 * @param {import("./sections.js").Section} options.section
 * @param {(labels: Labels) => void} options.onSaved
 */
export function createSettingsForm({ api, model, section, onSaved }) {
  const rows = section.settings.map((setting) => {
    const { label, placeholder, hint, isMultiline } = setting;
    const secret = setting.secret && createSecretField(setting, setting.secret, model);
    const field = secret ?? createField(label, (isMultiline ? textArea : textInput)({ placeholder }), hint);
    return { setting, field, secret };
  });
  /** @type {Record<string, string>} */
  let saved = {};
  const actions = deeds([{ name: "Save", main: true, act: submit }], isAdmin);
  /** @type {HTMLElement} */
  const root = element(
    "div",
    { role: "form", "aria-label": section.title, oninput: onInput, onkeydown: onKeyDown },
    element(
      "fieldset",
      { class: "fields", disabled: !isAdmin },
      rows.map(({ field }) => field.element),
    ),
    actions,
  );

  const readValues = () =>
    Object.fromEntries(rows.map(({ setting, field }) => [setting.key, field.control.value.trim()]));

  /** @param {Event} event */
  function onInput({ target }) {
    const status = actions.querySelector("[role=status]");
    status.hidden = true;
    // A feature that is being enabled cannot work without its password, so offer to generate one.
    const [first] = rows;
    if (target === first.field.control && first.field.control.value) {
      for (const { setting, secret } of rows) {
        if (setting.secret?.passwordVariable && !secret?.control.value) secret?.refresh(NEW_SECRET);
      }
    }
    updateVisibility();
  }

  /** @param {KeyboardEvent} event */
  function onKeyDown({ key, target }) {
    if (key === "Enter" && target instanceof HTMLInputElement) actions.querySelector("button")?.click();
  }

  function updateVisibility() {
    const values = readValues();
    for (const { setting, field } of rows) {
      field.element.hidden = setting.appliesTo?.(values) === false && !saved[setting.key];
    }
  }

  /** @param {Labels} labels */
  function load(labels) {
    saved = readSection(section, labels);
    for (const { setting, field, secret } of rows) {
      if (secret) secret.reset(saved[setting.key]);
      else field.control.value = saved[setting.key];
    }
    updateVisibility();
  }

  async function save() {
    validateSection(section, readValues());
    /** @type {Record<string, string>} */
    const changes = {};
    const secrets = [];
    for (const { setting, field, secret } of rows.filter((row) => !row.field.element.hidden)) {
      const created = secret?.getNewSecret();
      const value = created?.name ?? field.control.value.trim();
      if (created) secrets.push(created);
      if (value !== saved[setting.key]) changes[setting.key] = value;
    }
    if (!Object.keys(changes).length) return "No changes to save.";
    const { labels, warnings } = await updateLabels(
      api,
      (current) => writeSection(section, changes, current),
      secrets,
    );
    load(labels);
    onSaved(labels);
    return ["Saved.", ...warnings.map(sentence)].join(" ");
  }

  async function submit() {
    for (const { field } of rows) field.setError("");
    try {
      return await save();
    } catch (error) {
      const { key, message } =
        error instanceof FieldError
          ? { key: error.field, message: error.message }
          : locateError(/** @type {Error} */ (error).message, section.settings);
      const row = rows.find(({ setting }) => setting.key === key);
      if (!row) throw new Error(message, { cause: error });
      row.field.setError(message);
      return undefined;
    }
  }

  /** @type {() => void} */
  const end = model.listen(() => rows.forEach(({ secret }) => secret?.refresh()));
  return { element: root, load, end };
}
