// Turns the actions of troubles.js and changes.js into buttons. They open the same forms as the object's page.

import { path } from "../api.js";
import { element } from "../dom.js";
import { removal } from "../nodes/acts.js";
import { setLabels } from "../nodes/labels.js";
import { setAvailability } from "../nodes/lost.js";
import { createNodePlan } from "../nodes/preview.js";
import { inOrder, nameOf } from "../nodes/standing.js";
import { backTo, endHold } from "../service/acts.js";
import { createInFile } from "../service/in_file.js";
import { plain } from "../words.js";

/**
 * @typedef {object} Action
 * @property {string} label
 * @property {"request" | "update" | "rollBack" | "endHold" | "activate" | "label" | "remove"} fix
 * @property {string} [id] The service, or the node.
 * @property {string[]} [nodes] The nodes to choose from.
 * @property {string[]} [labels] KEY=VALUE
 * @property {string} [will] If set, the user confirms this sentence first.
 * @property {{path: string, body: any}} [request]
 *
 * @typedef {() => void} Renew
 */

/**
 * Return a function that converts an action for `deeds`. It takes a getter, because requests get outdated.
 * @param {{api: any, model: any}} context
 * @param {() => void} onDone
 */
export function createFixes({ api, model }, onDone) {
  const context = { api, now: () => model.now };
  const send = (/** @type {Action} */ { request }) => api.post(request?.path, request?.body);

  /** @param {() => Action} action */
  function confirmRequest(action) {
    const { fix, id } = action();
    const inFile = fix === "update" ? createInFile({ api, id }) : undefined;
    return {
      fields: inFile ? [inFile.field] : [],
      plan() {
        inFile?.propose({ Spec: action().request?.body });
        return { will: action().will, name: action().label, danger: true };
      },
      async act() {
        const before = inFile && (await api.get(path`/services/${id ?? ""}`));
        const answer = await send(action());
        return [...(answer?.Warnings ?? []), await inFile?.write(before)].filter(Boolean).join(" ");
      },
    };
  }

  /**
   * @param {string} id
   * @param {Renew} renew
   */
  function rollBack(id, renew) {
    const tasks = () =>
      [...model.now.tasks.values()].filter((task) => task.service === id && task.desired === "running")
        .length;
    const spec = model.now.services.get(id)?.PreviousSpec;
    return backTo(/** @type {any} */ ({ api, id, model, spec, tasks }))?.ask(renew);
  }

  /**
   * @param {Action} action
   * @param {Renew} renew
   */
  function label({ id, nodes = [], labels = [] }, renew) {
    const { field, select } = createNodeSelect(model.now, nodes, id);
    const planChange = createNodePlan(context, renew);
    const query = labels.map((text) => ["label", text]);
    return {
      fields: [field],
      plan: () =>
        select.value
          ? planChange(select.value, query, { name: `Add label to ${select.selectedOptions[0].text}` })
          : { will: "" },
      act: () =>
        setLabels(
          api,
          select.value,
          labels.map((text) => text.split(/=(.*)/s, 2)),
        ),
    };
  }

  /**
   * @param {Action} action
   * @param {Renew} renew
   */
  function remove({ nodes = [] }, renew) {
    const { field, select } = createNodeSelect(model.now, nodes, nodes.length === 1 ? nodes[0] : "");
    return { fields: nodes.length > 1 ? [field] : [], ...removal(context, () => select.value, renew) };
  }

  /** @param {() => Promise<unknown>} act */
  const reporting = (act) => () =>
    act().then((outcome) => {
      onDone();
      return typeof outcome === "string" ? outcome : undefined;
    });
  /** @param {(renew: Renew) => any} open */
  const asking = (open) => ({
    ask(/** @type {Renew} */ renew) {
      const form = open(renew);
      return { ...form, act: reporting(form.act) };
    },
  });

  return (/** @type {() => Action} */ action) => {
    const { fix, id = "", will } = action();
    if (fix === "rollBack") return asking((renew) => rollBack(id, renew));
    if (fix === "endHold") return asking(endHold(api, id).ask);
    if (fix === "label") return asking((renew) => label(action(), renew));
    if (fix === "remove") return { danger: true, ...asking((renew) => remove(action(), renew)) };
    if (fix === "activate") return { act: reporting(() => setAvailability(api, id, "active")) };
    return will ? asking(() => confirmRequest(action)) : { act: reporting(() => send(action())) };
  };
}

/**
 * @param {any} now
 * @param {string[]} ids
 * @param {string} [selected]
 */
function createNodeSelect(now, ids, selected) {
  /** @type {HTMLSelectElement} */
  const select = element(
    "select",
    { "aria-label": "Node" },
    !ids.includes(selected ?? "") && element("option", { value: "" }, "Select a node"),
    inOrder(ids.flatMap((id) => now.nodes.get(id) ?? [])).map((node) =>
      element("option", { value: node.ID, selected: node.ID === selected }, plain(nameOf(node))),
    ),
  );
  return { select, field: element("label", {}, "Node", select) };
}
