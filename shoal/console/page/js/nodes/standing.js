// Describes the state of a node in a word and in a sentence. Pure.

import { count, lasting, natural, sentence } from "../words.js";

/** The states, the worst first. */
export const STANDINGS = {
  down: "down",
  unknown: "unknown",
  restarts: "disconnected",
  ill: "degraded",
  drains: "draining",
  drained: "drained",
  paused: "paused",
  ready: "ready",
};

/** The color of each state's badge. */
export const TONES = {
  down: "danger",
  unknown: "warning",
  restarts: "info",
  ill: "warning",
  drains: "info",
  drained: "neutral",
  paused: "neutral",
  ready: "success",
};

/**
 * Return the tiles with a container on the node. Failed tasks, and successors that are only prepared, need
 * not be waited for.
 */
export const runningOf = (node, tiles) =>
  tiles.filter(({ task }) => task.node === node.ID && ["starting", "running"].includes(task.state));

/** Return {state, text}. `tiles`: the tiles on the node. `now`: in milliseconds. */
export function standingOf(node, tiles, now) {
  const runs = runningOf(node, tiles).length;
  const state = stateOf(node, runs);
  const said = node.Status.Message ? ` ${sentence(node.Status.Message)}` : "";
  const there = count(tiles.length, "task");
  const since = lasting(now - Date.parse(node.UpdatedAt));
  const texts = {
    down: () => `Down for ${since}.${said}`,
    unknown: () => `Joined, but has not reported its status yet.${said}`,
    restarts: () => said.trim() || "The daemon is restarting.",
    ill: () => said.trim(),
    drains: () => `Draining: ${count(runs, "task")} still running.${said}`,
    drained: () => `Drained. No tasks will be scheduled on this node.${said}`,
    paused: () =>
      tiles.length
        ? `Paused with ${there}. No new tasks will be scheduled on this node.${said}`
        : `Paused. No tasks will be scheduled on this node.${said}`,
    ready: () => (tiles.length ? `Ready, ${there}.` : "Ready, no tasks."),
  };
  return { state, text: texts[state]() };
}

function stateOf({ Status: { State: state, Message: message }, Spec: { Availability: availability } }, runs) {
  if (state === "down") return "down";
  if (state === "disconnected") return "restarts";
  if (state !== "ready") return "unknown";
  if (availability === "drain") return runs ? "drains" : "drained";
  if (availability === "pause") return "paused";
  return message ? "ill" : "ready";
}

/** Return "leader", "manager" or an empty text. */
export const roleOf = ({ ManagerStatus: manager, Spec: spec }) =>
  manager?.Leader ? "leader" : manager || spec?.Role === "manager" ? "manager" : "";
/** Return the host's name, or its ID as long as the name is unknown. */
export const nameOf = (node) => node.Description?.Hostname || node.ID;
/** Return the address of a node's page. */
export const addressOf = (node) => `/nodes/${encodeURIComponent(nameOf(node))}`;

/** Sort managers first, then by name, as on the map. */
export const inOrder = (nodes) =>
  [...nodes].sort(
    (one, other) => !one.ManagerStatus - !other.ManagerStatus || natural(nameOf(one), nameOf(other)),
  );
