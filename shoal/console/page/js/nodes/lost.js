// Removes a node that was lost for good, and shows the cost before.

import { path } from "../api.js";
import { leftBehind } from "../service/data.js";
import { few, plain } from "../words.js";
import { numberOf, spare } from "./managers.js";
import { nameOf } from "./standing.js";

/**
 * The longest time in milliseconds that the managers need to remove one of them, and the time between two
 * checks.
 */
const PATIENCE = 60_000;
const PAUSE = 500;

/** True if a constraint names this node, or one of its labels. */
function isAskedFor({ ID: id, Spec: { Labels: labels }, Description: { Hostname: host } = {} }, constraint) {
  const [, of, label, wanted] =
    constraint.match(/^\s*node\.(id|hostname|labels\.(\S+?))\s*==\s*(.*?)\s*$/i) ?? [];
  const has = label ? labels?.[label] : { id, hostname: host }[of?.toLowerCase()];
  return has !== undefined && has.toLowerCase() === wanted.toLowerCase();
}

/** Return the cost of removing a node that does not answer, in sentences. Pure. */
export function lossOf({ services, tasks, nodes }, id) {
  const node = nodes.get(id);
  const name = plain(nameOf(node));
  const others = [...nodes.values()].filter((one) => one !== node);
  const managers = numberOf({ nodes }) - 1;
  const ran = [...tasks.values()].filter((task) => task.node === id && task.state !== "rejected");
  const there = new Set(ran.map((task) => task.service));
  const left = leftBehind(
    [...there].flatMap((one) => services.get(one) ?? []),
    "there",
  );
  const bound = [...services.values()].filter(({ Spec: { TaskTemplate: template } }) =>
    (template?.Placement?.Constraints ?? []).some(
      (one) => isAskedFor(node, one) && !others.some((other) => isAskedFor(other, one)),
    ),
  );
  return [
    `${name} will be permanently removed from the cluster and must rejoin to be used again. ` +
      "If the node is only powered off, start it instead.",
    left,
    bound.length &&
      `${plain(few(bound.map(({ Spec: { Name: service } }) => service)))} cannot run on any other ` +
        "node and will stay pending until a matching node is available.",
    node.Spec.Role === "manager" && `The cluster will have ${spare(managers)}.`,
  ]
    .filter(Boolean)
    .join(" ");
}

/** Remove a node that does not answer. A manager becomes a worker first, which takes the others a moment. */
export async function takeOut(api, id) {
  const address = path`/nodes/${id}`;
  const begun = Date.now();
  if ((await api.get(address)).Spec.Role === "manager") {
    await changeSpec(api, id, (spec) => {
      spec.Role = "worker";
    });
  }
  while ((await api.get(address)).ManagerStatus && Date.now() - begun < PATIENCE) {
    await new Promise((done) => setTimeout(done, PAUSE));
  }
  if ((await api.get(address)).Status.State !== "down")
    throw new Error("The node is back online and was not removed.");
  await api.remove(`${address}?force=true`); // the user has seen the cost
}

/**
 * Labels of a node that only control its present drain: its order, whether its volumes move with their tasks,
 * and whether it ignores disruption budgets.
 */
export const OF_DRAIN = ["io.shoal.drain-order", "io.shoal.drain-volumes", "io.shoal.drain-force"];

/**
 * Change the availability of the node as it is now. `order`, `volumes` and `force`: for this drain only.
 */
export const setAvailability = (api, id, availability, { order, volumes, force } = {}) =>
  changeSpec(api, id, (spec) => {
    spec.Availability = availability;
    spec.Labels = availabilityLabels(spec.Labels, order, volumes, force);
  });

/** Return a node's labels with those of a drain, or without any. Pure. */
export function availabilityLabels(labels, order, volumes, force) {
  const others = Object.entries(labels ?? {}).filter(([key]) => !OF_DRAIN.includes(key));
  const given = [order, volumes, force];
  return Object.fromEntries([
    ...others,
    ...OF_DRAIN.map((key, at) => [key, given[at]]).filter(([, value]) => value),
  ]);
}

/** Change the spec of the node as it is now. */
export async function changeSpec(api, id, edit) {
  const node = await api.get(path`/nodes/${id}`);
  const spec = structuredClone(node.Spec);
  edit(spec);
  await api.post(`${path`/nodes/${id}/update`}?version=${node.Version.Index}`, spec);
}
