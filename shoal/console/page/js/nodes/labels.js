// Shows and changes a node's labels, which constraints of services refer to.

import { deeds } from "../deeds.js";
import { element } from "../dom.js";
import { isAdmin } from "../rights.js";
import { few, plain, series } from "../words.js";
import { OF_DRAIN, changeSpec } from "./lost.js";
import { createNodePlan } from "./preview.js";
import { card } from "../ui/layout.js";
import { createTable } from "../ui/table.js";

/** Return the labels as text, such as "disk=ssd" or "edge", without those that only control a drain. Pure. */
export const labelTexts = (labels = {}) =>
  Object.entries(labels ?? {})
    .filter(([key]) => !OF_DRAIN.includes(key))
    .sort()
    .map(([key, value]) => (value ? `${key}=${value}` : key));

/** Return the names of the services whose constraints the node meets by this label. Pure. */
export function askedFor(services, key, value) {
  const asks = ({ Spec: { TaskTemplate: template } }) =>
    (template?.Placement?.Constraints ?? []).some((one) => {
      const [, label, operator, wanted] = one.match(/^\s*node\.labels\.(\S+?)\s*(==|!=)\s*(.*?)\s*$/) ?? [];
      return label === key && (operator === "==") === (wanted.toLowerCase() === value.toLowerCase());
    });
  return [...services.values()]
    .filter(asks)
    .map((service) => service.Spec.Name)
    .sort();
}

const COLUMNS = [
  { key: "key", title: "Key", sortBy: (row) => row.key, cell: (row) => element("bdi", {}, plain(row.key)) },
  {
    key: "value",
    title: "Value",
    sortBy: (row) => row.value,
    cell: (row) => element("bdi", {}, plain(row.value)),
  },
  {
    key: "users",
    title: "Required by",
    sortBy: (row) => row.users[0],
    cell: (row) => plain(few(row.users, 4)),
  },
];

export function createLabelsView({ api, id, model }) {
  const table = createTable({
    label: "Labels",
    columns: COLUMNS,
    keyOf: (row) => `${row.key}=${row.value}`,
    sort: "key",
    actions: isAdmin ? (_, current) => [removal(api, id, model, current)] : undefined,
  });
  const none = element(
    "p",
    { class: "soft" },
    "No labels. Use labels in placement constraints to select nodes.",
  );
  const whole = card(
    "Labels",
    table.element,
    none,
    deeds([{ name: "Add label", ask: (renew) => add(api, id, model, renew) }], isAdmin),
  );
  whole.classList.add("labels");
  return {
    element: whole,
    draw(node, now) {
      const labels = Object.entries(node.Spec.Labels ?? {})
        .filter(([key]) => !OF_DRAIN.includes(key))
        .map(([key, value]) => ({ key, value, users: askedFor(now.services, key, value) }));
      none.hidden = labels.length > 0;
      table.update(labels);
    },
  };
}

function removal(api, id, model, current) {
  const { key, value } = current();
  function ask(renew) {
    const planChange = createNodePlan({ api, now: () => model.now }, renew);
    return {
      plan: () =>
        planChange(id, [["unlabel", key]], {
          name: `Remove ${key}`,
          before: requiredBy(current().users),
          danger: true,
        }),
      act: () =>
        changeSpec(api, id, (spec) => {
          delete spec.Labels[key];
        }),
    };
  }
  return { name: "Remove", of: value ? `${key}=${value}` : key, danger: true, ask };
}

const requiredBy = (users) =>
  users.length ? `Required by ${series(users)}.` : "No service requires this label.";

/** Set labels on a node as it is now. `labels`: [[key, value]]. */
export const setLabels = (api, id, labels) =>
  changeSpec(api, id, (spec) => {
    spec.Labels = { ...spec.Labels, ...Object.fromEntries(labels) };
  });

function add(api, id, model, renew) {
  const key = element("input", { required: true, spellcheck: "false", autocomplete: "off" });
  const value = element("input", { spellcheck: "false", autocomplete: "off" });
  const planChange = createNodePlan({ api, now: () => model.now }, renew);
  return {
    fields: [element("label", {}, "Key", key), element("label", {}, "Value", value)],
    plan() {
      const name = key.value.trim();
      const before = model.now.nodes.get(id)?.Spec.Labels?.[name];
      if (!name)
        return { will: "Example: key disk with value ssd matches the constraint node.labels.disk==ssd." };
      if (name.includes("="))
        return { will: "A key cannot contain “=”. Enter what follows it as the value." };
      const is = before === undefined ? "" : `Current value: ${before || "(empty)"}. `;
      return planChange(id, [["label", `${name}=${value.value.trim()}`]], {
        name: `Set ${value.value.trim() ? `${name}=${value.value.trim()}` : name}`,
        before: is + requiredBy(askedFor(model.now.services, name, value.value.trim())),
      });
    },
    act: () => setLabels(api, id, [[key.value.trim(), value.value.trim()]]),
  };
}
