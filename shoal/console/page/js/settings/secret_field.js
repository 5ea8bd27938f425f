// A field that selects a secret by name, or collects the content of a new one. Stored content is never shown.

import { element } from "../dom.js";
import { createField, FieldError, secretArea, setOptions, textInput } from "../forms/fields.js";
import { NEW_SECRET, newPassword, secretNames, uniqueName } from "../forms/secrets.js";

/**
 * @param {import("./sections.js").Setting} setting
 * @param {import("./sections.js").SecretSpec} spec
 * @param {any} model
 */
export function createSecretField({ key, label, hint }, spec, model, isOptional = true) {
  /** @type {HTMLSelectElement} */
  const select = element("select", { oninput: () => refresh() });
  const field = createField(label, select, hint);
  const { placeholder, passwordVariable } = spec;
  const content = createField(spec.label, secretArea({ placeholder, rows: placeholder.split("\n").length }));
  const password = createField(
    "Encryption password",
    textInput(),
    "Store it outside the cluster: backups cannot be restored without it, and it is not shown again. For an " +
      "existing repository, enter its password.",
  );
  const details = element(
    "div",
    { class: "new-secret" },
    passwordVariable && password.element,
    content.element,
  );
  field.element.append(details);

  function refresh(selected = select.value) {
    const options = [[NEW_SECRET, "New secret…"], ...secretNames(model.now).map((name) => [name, name])];
    setOptions(select, isOptional ? [["", "None"], ...options] : options, selected);
    details.hidden = selected !== NEW_SECRET;
  }

  return {
    ...field,
    refresh,
    /**
     * Select a secret, and discard the content entered for a new one.
     * @param {string} name
     */
    reset(name) {
      content.control.value = "";
      password.control.value = passwordVariable ? newPassword() : "";
      refresh(name);
    },
    /**
     * Return the secret to create, if the user chose a new one. Throws a FieldError if it has no content.
     * @returns {import("./labels.js").NewSecret | undefined}
     */
    getNewSecret() {
      if (select.value !== NEW_SECRET) return undefined;
      const text = content.control.value.trim();
      const name = uniqueName(spec.getName?.(text) ?? spec.name, secretNames(model.now));
      if (passwordVariable) return { name, data: `${passwordVariable}=${password.control.value}\n${text}\n` };
      if (!text) throw new FieldError(key, "Enter the content of the new secret.");
      return { name, data: `${text}\n` };
    },
  };
}
