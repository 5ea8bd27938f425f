// The consequences of a deployment that the managers want the user to accept.

import { element } from "../dom.js";
import { plain, sentence } from "../words.js";

/**
 * Return a notice for each confirmation. Deploying accepts them, but a required one needs a checkbox too.
 * @param {{code: string, text: string, isRequired: boolean}[] | undefined} confirmations From the plan.
 * @param {{PausedBy: string}} [repository] No commit overwrites the deployment while its sync is paused.
 */
export function createConfirmations(confirmations, repository) {
  const entries = (confirmations ?? [])
    .filter(({ code }) => code !== "override_git" || !repository?.PausedBy)
    .map(({ code, text, isRequired }) => ({
      code,
      text: plain(sentence(text)),
      /** @type {HTMLInputElement | undefined} */
      checkbox: isRequired ? element("input", { type: "checkbox" }) : undefined,
    }));
  return {
    elements: entries.map(({ text, checkbox }) =>
      element(
        "div",
        { class: "callout" },
        text,
        checkbox && element("label", {}, checkbox, " Deploy anyway"),
      ),
    ),
    /** Throw an error unless every required confirmation is accepted. */
    check() {
      const missing = entries.find(({ checkbox }) => checkbox && !checkbox.checked);
      missing?.checkbox?.focus();
      if (missing) throw new Error("Select “Deploy anyway” to accept the warning above.");
    },
    getAccepted: () => entries.filter(({ checkbox }) => checkbox?.checked).map(({ code }) => code),
  };
}
