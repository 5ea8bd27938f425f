// The editor's choice between the rules of `shoal up` and those of `shoal stack deploy`.
//
// Only Compose rules keep every service on the node that has its data, so they are the default. A deployed
// stack keeps its format, because switching could move a database away from its volume.

import { path } from "../api.js";
import { element } from "../dom.js";
import { LABEL } from "./stacks.js";

const HINTS = {
  project: "Deploys like shoal up: services stay on the node that has their volumes.",
  stack: "Deploys like shoal stack deploy: replicas on different nodes have separate volumes.",
  fixed: "The format of a deployed stack cannot be changed.",
};

/**
 * @param {any} now The model.
 * @param {string} stack
 */
export const isDeployed = (now, stack) =>
  [...now.services.values()].some((service) => service.Spec.Labels?.[LABEL] === stack);

/**
 * @typedef {object} Draft
 * @property {string} stack
 * @property {boolean} [isProject] The user's choice.
 * @property {{Name?: string, IsProject?: boolean}} [file] The stored file that the editor has opened.
 */

/**
 * @param {{api: import("./revisions.js").Api, model: any, draft: Draft, onChange: () => void}} context
 */
export function createFormatChoice({ api, model, draft, onChange }) {
  /** @type {HTMLSelectElement} */
  const select = element(
    "select",
    {
      "aria-label": "Format",
      "aria-describedby": "format-hint",
      onchange: () => {
        draft.isProject = select.value === "project";
        render();
        onChange();
      },
    },
    element("option", { value: "project" }, "Compose project"),
    element("option", { value: "stack" }, "Stack file"),
  );
  const hint = element("p", { class: "soft format-hint", id: "format-hint" });
  /** @type {{Name?: string, IsProject?: boolean} | undefined} The stored file of the stack with the typed name. */
  let deployed;

  const getDeployed = () => (deployed?.Name === draft.stack ? deployed : undefined);

  function isProject() {
    const stored = getDeployed();
    if (stored) return Boolean(stored.IsProject);
    return draft.isProject ?? (draft.file ? Boolean(draft.file.IsProject) : true);
  }

  function render() {
    const format = isProject() ? "project" : "stack";
    select.value = format;
    select.disabled = Boolean(getDeployed());
    hint.textContent = select.disabled ? HINTS.fixed : HINTS[format];
  }

  render();
  return {
    field: element("label", {}, "Format", select),
    hint,
    isProject,
    /** Look up whether the typed name is that of a deployed stack. Call it before `isProject`. */
    async resolve() {
      const { stack, file } = draft;
      if (!isDeployed(model.now, stack)) deployed = undefined;
      else if (file?.Name === stack) deployed = file;
      else if (!getDeployed()) deployed = await api.get(path`/shoal/stacks/${stack}/file`);
      render();
    },
  };
}
