// Changes a node's spec, and removes a node that was lost for good.

import { path } from "../api.js";

/**
 * The longest time in milliseconds that the managers need to remove one of them, and the time between two
 * checks.
 */
const PATIENCE = 60_000;
const PAUSE = 500;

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
  const removals = Object.keys(node.Spec.Labels ?? {})
    .filter((key) => key.startsWith("io.shoal.") && !(key in (spec.Labels ?? {})))
    .map((key) => `&removeLabel=${encodeURIComponent(key)}`);
  await api.post(`${path`/nodes/${id}/update`}?version=${node.Version.Index}${removals.join("")}`, spec);
}
