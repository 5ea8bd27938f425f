// The text at the top of the first page if there are no problems. Pure.

import { count, when } from "../words.js";
import { takenOf } from "./lanes.js";

/**
 * Return {title, lines, begin}. `begin`: {label, go}, the first step in an empty swarm. `known`: true if the
 * daemon has already reported the problems.
 */
export function summaryOf(model, tiles, steps, known, usage) {
  if (!model.heard || !known) return { title: "", lines: [] };
  if (!model.services.size) {
    const ready = [...model.nodes.values()].filter(
      (node) => node.Status.State === "ready" && node.Spec.Availability === "active",
    ).length;
    return {
      title: "No services yet",
      lines: [`${count(ready, "node is", "nodes are")} ready. Deploy a stack or service to get started.`],
      begin: { label: "Deploy an app", go: "/run" },
    };
  }
  const sizes =
    `${count(tiles.length, "task")} in ${count(model.services.size, "service")} on ` +
    `${count(model.nodes.size, "node")}.`;
  const last = steps.find((step) => step.change);
  return {
    title: headlineOf(model, tiles),
    lines: [
      [sizes, freeOf(model, tiles, usage)].join(" "),
      last && `Last change: ${last.text}, ${when(last.at, model.heard)}.`,
    ].filter(Boolean),
  };
}

/** The daemon reports a problem only after a grace period, during which a service can already be down. */
function headlineOf(model, tiles) {
  const failed = tiles.filter((tile) => tile.state === "failed").length;
  if (failed) return `Retrying ${count(failed, "failed task")}`;
  const down = new Set(tiles.filter((tile) => tile.state !== "stops").map((tile) => tile.service));
  for (const tile of tiles) if (tile.state === "serves") down.delete(tile.service);
  const { length } = [...down].filter((id) => model.services.has(id) && !model.services.get(id).JobStatus);
  return length ? `${count(length, "service has", "services have")} no ready tasks` : "Cluster is healthy";
}

function freeOf(model, tiles, usage) {
  const total = { cpus: 0, memory: 0 };
  const taken = { cpus: 0, memory: 0 };
  for (const {
    Description: { Resources: has = {} },
  } of model.nodes.values()) {
    total.cpus += has.NanoCPUs ?? 0;
    total.memory += has.MemoryBytes ?? 0;
  }
  for (const node of takenOf(model, tiles, usage).values()) for (const of in taken) taken[of] += node[of];
  const share = (of) => `${Math.max(0, Math.round(100 * (1 - taken[of] / total[of])))}%`;
  return taken.cpus && taken.memory && total.cpus && total.memory
    ? `Available: ${share("cpus")} CPU, ${share("memory")} memory.`
    : "";
}
