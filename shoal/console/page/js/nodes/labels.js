// Shows and changes a node's labels, which constraints of services refer to.

import { deeds } from "../deeds.js";
import { element } from "../dom.js";
import { isAdmin } from "../rights.js";
import { homesOf, keepsData, leftBehind, movable, startsThere } from "../service/data.js";
import { few, plain, series } from "../words.js";
import { OF_DRAIN, changeSpec } from "./lost.js";
import { nodesWith } from "./volumes.js";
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
  const text = value ? `${key}=${value}` : key;
  function plan() {
    const { users } = current();
    const left = leftBehind(
      [...model.now.services.values()].filter(({ Spec: { Name: name } }) => users.includes(name)),
    );
    return {
      will: plain(
        users.length
          ? `Required by ${few(users, 4)}. Affected tasks will be rescheduled on other nodes.${left && ` ${left}`}`
          : `No service requires ${text}. Running tasks are not affected.`,
      ),
      name: `Remove ${key}`,
      danger: true,
    };
  }
  const act = () =>
    changeSpec(api, id, (spec) => {
      delete spec.Labels[key];
    });
  return { name: "Remove", of: text, danger: true, ask: () => ({ plan, act }) };
}

function add(api, id, model, renew) {
  const key = element("input", { required: true, spellcheck: "false", autocomplete: "off" });
  const value = element("input", { spellcheck: "false", autocomplete: "off" });
  const known = new Map(); // the nodes with each service's volumes, once they were looked for

  /**
   * Return the services that start here because of the label, as they run nowhere now, and where their data
   * is.
   */
  function waitingFor(users) {
    const now = model.now;
    const runs = new Set(
      [...now.tasks.values()]
        .filter((task) => task.state === "running" && task.desired === "running")
        .map((task) => task.service),
    );
    const services = [...now.services.values()].filter(
      (service) => users.includes(service.Spec.Name) && keepsData(service.Spec) && !runs.has(service.ID),
    );
    return [
      services,
      new Map(
        services.map((service) => [
          service.ID,
          homesOf(now, service.ID).size ? homesOf(now, service.ID) : lookFor(service),
        ]),
      ),
    ];
  }

  function lookFor({ ID: service, Spec: spec }) {
    if (!known.has(service)) {
      known.set(service, new Set());
      nodesWith(api, model.now.nodes, movable(spec)).then((found) => {
        known.set(service, new Set(found));
        renew();
      });
    }
    return known.get(service);
  }

  return {
    fields: [element("label", {}, "Key", key), element("label", {}, "Value", value)],
    plan() {
      const name = key.value.trim();
      const users = askedFor(model.now.services, name, value.value);
      const before = model.now.nodes.get(id)?.Spec.Labels?.[name];
      if (!name)
        return { will: "Example: key disk with value ssd matches the constraint node.labels.disk==ssd." };
      const is = before === undefined ? "" : `Current value: ${before || "(empty)"}. `;
      const { says, isSafe } = startsThere(model.now.nodes.get(id), ...waitingFor(users), model.now.nodes);
      const asking = users.length
        ? `Required by ${plain(series(users))}. ${says}`
        : "No service requires this label yet.";
      return {
        will: `${plain(is)}${asking}`,
        name: `Set ${value.value ? `${name}=${value.value}` : name}`,
        danger: !isSafe,
      };
    },
    act: () =>
      changeSpec(api, id, (spec) => {
        spec.Labels = { ...spec.Labels, [key.value.trim()]: value.value };
      }),
  };
}
