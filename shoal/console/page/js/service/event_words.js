// Describes the swarm's events in sentences. Pure.

import { count, lasting, plain } from "../words.js";
import { isFailure } from "./update.js";

const LABEL = "com.docker.swarm.";
const TASKS = {
  new: "was created",
  pending: "is pending",
  assigned: "was assigned to NODE",
  accepted: "was accepted",
  preparing: "is preparing",
  ready: "is waiting to start",
  starting: "is starting",
  running: "is running",
  complete: "completed",
  shutdown: "stopped",
  failed: "failed",
  rejected: "failed to start",
  remove: "is being removed",
  orphaned: "was orphaned",
};
const STEPS = new Set(["new", "assigned", "accepted", "preparing", "ready", "starting"]);
const FAILED = new Set(["failed", "rejected", "orphaned"]);
const UPDATES = {
  updating: "is updating",
  paused: "update paused",
  completed: "update completed",
  rollback_started: "is rolling back",
  rollback_paused: "rollback paused",
  rollback_completed: "was rolled back",
};
const AVAILABILITY = { drain: "was set to drain", pause: "was paused", active: "was activated" };
const ADDRESSES = {
  service: (name) => `/services/${encodeURIComponent(name)}`,
  node: (name) => `/nodes/${encodeURIComponent(name)}`,
  network: () => "/networks",
  secret: () => "/secrets",
  config: () => "/configs",
};

/**
 * Return {at, kind, name, does, reason, failed, step, address}, or undefined for a sign of life. `step`: true
 * for an intermediate step, which few users want to see.
 */
export function told(event) {
  const { Type: kind, Action: action, Actor: { Attributes: facts = {} } = {} } = event;
  const at = event.timeNano / 1e6;
  if (kind === "task") return ofTask(action, facts, at);
  if (kind === "problem") return describeProblem(action, facts, at);
  if (!ADDRESSES[kind]) return undefined;
  const does =
    action === "create"
      ? kind === "node"
        ? "joined"
        : "was created"
      : action === "remove"
        ? "was removed"
        : changed(kind, facts);
  const failed =
    facts["state.new"] === "down" ||
    (/paused$|rollback_started/.test(facts["updatestate.new"]) && isFailure(facts["updatestate.code"]));
  const name = facts.name || event.Actor?.ID || ""; // a joining node has no name yet
  return {
    at,
    kind,
    name: facts.name || `${kind} ${name.slice(0, 12)}`,
    does,
    reason: facts.reason ?? "",
    failed,
    step: false,
    address: ADDRESSES[kind](name),
  };
}

function describeProblem(action, { kind, name, title, reason, duration }, at) {
  const isStart = action === "start";
  return {
    at,
    kind: "problem",
    name,
    does: isStart ? title : `Resolved after ${lasting(1000 * parseInt(duration))}: ${title}`,
    reason: (isStart && reason) || "",
    failed: isStart,
    step: false,
    address: ADDRESSES[kind]?.(name) ?? { stack: "/stacks", volume: "/volumes" }[kind] ?? "/",
  };
}

function ofTask(action, facts, at) {
  const service = facts[`${LABEL}service.name`] ?? "";
  const [place = ""] = (facts.name ?? "").slice(service.length + 1).split(".");
  const state = facts["state.new"];
  const name = `${service}.${/^\d+$/.test(place) ? place : (facts.node ?? place)}`;
  const where = facts.node && !String(TASKS[state]).includes("NODE") ? ` on ${facts.node}` : "";
  const exit = Number(facts.exitCode) ? `exit ${facts.exitCode}` : "";
  const reason = facts.reason ?? "";
  const row = {
    at,
    kind: "task",
    name,
    service,
    reason: reason || (FAILED.has(state) ? exit : ""),
    failed: FAILED.has(state),
    step: false,
    address: ADDRESSES.service(service),
  };
  if (action === "remove") return { ...row, does: "was deleted", step: true };
  if (facts["ready.new"]) {
    return {
      ...row,
      does:
        facts["ready.new"] === "true"
          ? `is ready${where}`
          : state
            ? TASKS[state] + where
            : `is not ready${where}`,
    };
  }
  if (state) {
    return {
      ...row,
      does: TASKS[state]?.replace("NODE", facts.node ?? "a node") + where,
      step: STEPS.has(state) || (state === "pending" && !reason),
    };
  }
  if (facts["reserve.new"] === "true") return { ...row, does: `is in reserve${where}`, step: true };
  const desired = facts["desiredstate.new"] ?? (facts["reserve.new"] && "shutdown");
  if (desired === "shutdown" || desired === "remove") {
    return { ...row, does: `is stopping${where}`, step: true };
  }
  return {
    ...row,
    does: facts["desiredstate.new"] ? `has desired state ${facts["desiredstate.new"]}${where}` : "is pending",
    step: !row.reason,
  };
}

function changed(kind, facts) {
  const does = [];
  if (facts["replicas.new"]) {
    does.push(
      facts["replicas.old"]
        ? `was scaled from ${facts["replicas.old"]} to ${count(Number(facts["replicas.new"]), "replica")}`
        : `was scaled to ${count(Number(facts["replicas.new"]), "replica")}`,
    );
  }
  if (facts["image.new"]) does.push(`changed image to ${facts["image.new"].split("@")[0].split("/").at(-1)}`);
  if (facts["updatestate.new"]) does.push(UPDATES[facts["updatestate.new"]]);
  if (kind === "node" && facts["state.new"]) {
    does.push(
      facts["state.new"] === "ready"
        ? "is ready"
        : facts["state.new"] === "down"
          ? "is down"
          : `is ${facts["state.new"]}`,
    );
  }
  if (facts["availability.new"]) does.push(AVAILABILITY[facts["availability.new"]]);
  if (facts["role.new"]) {
    does.push(facts["role.new"] === "manager" ? "was promoted to manager" : "was demoted to worker");
  }
  return does.join(", ") || "was updated";
}

const MANY = { "is ready": "are ready", stopped: "stopped", completed: "completed" };
/** Milliseconds within which the same event of several tasks of a service becomes one line. */
const TOGETHER = 30_000;

/** Milliseconds within which a task's repeated event with the same reason becomes one line. */
const AGAIN = 600_000;

/** Combine events, so that a deploy or a task that fails repeatedly is only a few lines. Pure. */
export function together(rows) {
  const lines = [];
  const last = new Map();
  for (const row of rows) {
    const verb =
      row.kind === "task" &&
      !row.reason &&
      !row.failed &&
      Object.keys(MANY).find((words) => row.does.startsWith(words));
    const key = `${row.address} ${verb}`;
    const line = verb && last.get(key);
    const same = `${row.name} ${row.does} ${row.reason}`;
    const before = row.kind === "task" && row.reason && last.get(same);
    if (before && before.last - row.at < AGAIN) {
      Object.assign(before, {
        last: row.at,
        times: before.times + 1,
        does: `${row.does} (${before.times + 1} times)`,
      });
      continue;
    }
    if (line && line.at - row.at < TOGETHER) {
      line.names.add(row.name); // a slot may have had several tasks
      if (line.names.size > 1) {
        Object.assign(line, { name: `${line.names.size} ${row.service} tasks`, does: MANY[verb] });
      }
    } else {
      const next = verb ? { ...row, names: new Set([row.name]) } : { ...row, times: 1, last: row.at };
      last.set(verb ? key : same, next);
      lines.push(next);
    }
  }
  return lines;
}

/** Return the text in which a search looks. */
export const textOf = (row) =>
  plain(`${row.kind} ${row.name} ${row.does} ${row.reason}${row.failed ? " failed" : ""}`).toLowerCase();
