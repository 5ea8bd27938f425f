// Finds the nodes that have a volume, also if no task uses it now.

import { path } from "../api.js";

/**
 * Return the IDs of the nodes whose engine has one of these volumes. Nodes that do not answer are left out.
 */
export async function nodesWith(api, nodes, names) {
  const there = [...nodes.values()].filter((node) => node.Status.State === "ready");
  const wanted = new Set(names);
  const has = ({ ID: id }) =>
    api.get(path`/shoal/nodes/${id}/volumes`).then(
      ({ Volumes: volumes }) => (volumes ?? []).some(({ Name: name }) => wanted.has(name)),
      () => false,
    );
  const found = await Promise.all(there.map(has));
  return there.filter((_, at) => found[at]).map((node) => node.ID);
}
