// Arranges tiles in lanes: one for each node, or for each stack. Pure.
//
// A lane is {key, address, title, role, word, place, failed, alarm, loads, tiles}. `role`: "leader" or
// "manager". `word`: the problem of the node itself. `place`: from nodes/place.js, with the nodes that reach
// it through a third one. `loads`: {used, text}, with `used` from 0 to 1. The tiles are sorted.

import { placeOf, relayedFor } from "../nodes/place.js";
import { bytes, lasting, natural } from "../words.js";

const STACK = "com.docker.stack.namespace";

/** Return a lane for each node: managers first, then by name. Tasks that wait for a node are above them. */
export function byNode(model, tiles, hues, usage, relayed) {
  const names = shortHosts(model.nodes);
  const use = takenOf(model, tiles, usage);
  const lanes = new Map(
    [...model.nodes.values()].map((node) => [
      node.ID,
      laneOf(node, names.get(node.ID), use.get(node.ID), model.heard, relayed),
    ]),
  );
  const nowhere = {
    key: "nowhere",
    title: "Unscheduled",
    role: "",
    word: "",
    failed: 0,
    alarm: false,
    loads: [],
    tiles: [],
  };
  for (const tile of inBands(tiles, hues)) {
    if (!lanes.has(tile.node) && tile.node) {
      lanes.set(tile.node, { ...nowhere, key: tile.node, title: tile.node, word: "removed", tiles: [] });
    }
    (lanes.get(tile.node) ?? nowhere).tiles.push(tile);
  }
  const sorted = [...lanes.values()].sort(
    (one, other) => !one.role - !other.role || natural(one.title, other.title),
  );
  return finished(nowhere.tiles.length ? [nowhere, ...sorted] : sorted);
}

/** Return a lane for each stack, and for each service without one, the largest first. */
export function byStack(model, tiles, hues) {
  const lanes = new Map();
  for (const tile of inBands(tiles, hues)) {
    const stack = model.services.get(tile.service)?.Spec.Labels?.[STACK];
    const key = stack ? `stack ${stack}` : tile.service;
    if (!lanes.has(key)) {
      const address = stack
        ? `/stacks/${encodeURIComponent(stack)}`
        : `/services/${encodeURIComponent(tile.name)}`;
      lanes.set(key, {
        key,
        address,
        title: stack ?? tile.name,
        role: "",
        word: "",
        failed: 0,
        alarm: false,
        loads: [],
        tiles: [],
      });
    }
    lanes.get(key).tiles.push(tile);
  }
  const sorted = [...lanes.values()].sort(
    (one, other) => other.tiles.length - one.tiles.length || natural(one.title, other.title),
  );
  return finished(sorted);
}

/**
 * Sort tiles by hue and service, so that all nodes show similar bands. The tiles of a service are usually in
 * order already.
 */
function inBands(tiles, hues) {
  const hueOf = (id) => hues.get(id) ?? 0;
  const services = [...Map.groupBy(tiles, (tile) => tile.service)].sort(
    ([one, [first]], [other, [second]]) => hueOf(one) - hueOf(other) || natural(first.name, second.name),
  );
  return services.flatMap(([, own]) =>
    own.sort((one, other) => one.task.slot - other.task.slot || natural(one.end, other.end)),
  );
}

function finished(lanes) {
  for (const lane of lanes) {
    if (lane.word === "draining" && !lane.tiles.length) lane.word = "drained";
    lane.failed = lane.tiles.reduce((sum, tile) => sum + (tile.state === "failed"), 0);
    lane.alarm = lane.failed > 0 || lane.word !== "";
  }
  return lanes;
}

function laneOf(node, title, use, now, relayed) {
  const manager = node.ManagerStatus;
  const place = [placeOf(node), relayedFor(node.Description.Hostname, relayed)].filter(Boolean).join(", ");
  return {
    key: node.ID,
    address: `/nodes/${encodeURIComponent(node.Description.Hostname || node.ID)}`,
    title,
    role: manager?.Leader ? "leader" : manager ? "manager" : "",
    word: wordOf(node, now),
    place,
    failed: 0,
    alarm: false,
    loads: node.Status.State === "down" ? [] : loadsOf(node, use),
    tiles: [],
  };
}

function wordOf(node, now) {
  if (node.Status.State === "down") return `down ${lasting(now - Date.parse(node.UpdatedAt))}`;
  if (node.Status.State === "disconnected") return "disconnected";
  return { drain: "draining", pause: "paused" }[node.Spec.Availability] ?? "";
}

function loadsOf(node, use = { cpus: 0, memory: 0 }) {
  const { NanoCPUs: cpus = 0, MemoryBytes: memory = 0 } = node.Description.Resources ?? {};
  const free = (of) => (of ? " free" : ""); // if the reserved amount is unknown, only the total is shown
  return [
    cpus && { used: use.cpus / cpus, text: `${((cpus - use.cpus) / 1e9).toFixed(1)} CPUs${free(use.cpus)}` },
    memory && {
      used: use.memory / memory,
      text: `${bytes(Math.max(0, memory - use.memory))}${free(use.memory)}`,
    },
  ].filter(Boolean);
}

/**
 * Return the used share of each node's resources: reserved, or in use if that is more. `usage`: by node ID.
 */
export function takenOf(model, tiles, usage = new Map()) {
  const promised = new Map();
  const use = new Map();
  for (const service of model.services.values()) {
    promised.set(service.ID, service.Spec.TaskTemplate?.Resources?.Reservations ?? {});
  }
  for (const { node, service, state } of tiles) {
    if (!node || state === "unheard") continue;
    let sum = use.get(node);
    if (!sum) use.set(node, (sum = { cpus: 0, memory: 0 }));
    const { NanoCPUs = 0, MemoryBytes = 0 } = promised.get(service) ?? {};
    sum.cpus += NanoCPUs;
    sum.memory += MemoryBytes;
  }
  for (const [node, { NanoCPUs, MemoryBytes }] of usage) {
    const sum = use.get(node) ?? { cpus: 0, memory: 0 };
    use.set(node, { cpus: Math.max(sum.cpus, NanoCPUs), memory: Math.max(sum.memory, MemoryBytes) });
  }
  return use;
}

/** Shorten host names to their first part, or to as many parts as make them unique. */
export function shortHosts(nodes) {
  const wordsOf = (node) => (node.Description?.Hostname || node.ID).split(".");
  const times = new Map();
  const beginnings = (node) => wordsOf(node).map((_, at, words) => words.slice(0, at + 1).join("."));
  for (const node of nodes.values()) {
    for (const name of beginnings(node)) times.set(name, (times.get(name) ?? 0) + 1);
  }
  return new Map(
    [...nodes.values()].map((node) => [
      node.ID,
      beginnings(node).find((name) => name && times.get(name) === 1) ?? wordsOf(node).join("."),
    ]),
  );
}
