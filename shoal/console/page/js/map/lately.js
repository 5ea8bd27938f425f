// Lists the latest events, from the time of each object's last change. Pure.

import { imageOf } from "./changes.js";
import { nodeName, taskName } from "../model.js";

/** Milliseconds within which changes of one service become one line. */
const TOGETHER = 10_000;
const TASKS = {
  running: "started",
  failed: "failed",
  rejected: "was rejected",
  starting: "is starting",
  preparing: "is starting",
  complete: "completed",
};
const MANY = {
  started: "started",
  failed: "failed",
  "was rejected": "were rejected",
  "is starting": "are starting",
  completed: "completed",
};

/** Return the last events as {at, text}, the newest first. */
export function latelyOf(model, most) {
  const steps = [...ofTasks(model, most * 50), ...ofServices(model), ...ofNodes(model)].sort(
    (one, other) => other.at - one.at,
  );
  return together(steps, most);
}

/** Combine changes, as a deploy makes hundreds at once. */
function ofTasks(model, most) {
  const steps = [...model.tasks.values()]
    .filter((task) => TASKS[task.state] && task.since)
    .sort((one, other) => other.since - one.since)
    .slice(0, most);
  return steps.map((task) => {
    const does = TASKS[task.state];
    const where = task.node ? ` on ${nodeName(model, task.node)}` : "";
    const why = task.exit ? `: exit ${task.exit}` : "";
    return {
      at: task.since,
      text: `${taskName(model, task)} ${does}${where}${does === "failed" ? why : ""}`,
      service: task.service,
      name: task.name,
      does,
    };
  });
}

function ofServices(model) {
  return [...model.services.values()].flatMap((service) => {
    const text = service.PreviousSpec && changed(service.Spec, service.PreviousSpec);
    return text
      ? [{ at: Date.parse(service.UpdatedAt), text: `${service.Spec.Name} ${text}`, change: true }]
      : [];
  });
}

function changed(now, before) {
  const [many, few] = [now, before].map((spec) => spec.Mode?.Replicated?.Replicas);
  if (imageOf(now) !== imageOf(before)) return `updated to ${imageOf(now)}`;
  return many !== few && many !== undefined && few !== undefined ? `scaled from ${few} to ${many}` : "";
}

function ofNodes(model) {
  return [...model.nodes.values()].flatMap((node) => {
    const text =
      node.Status.State === "down" ? "went down" : node.Spec.Availability === "drain" ? "set to drain" : "";
    return text ? [{ at: Date.parse(node.UpdatedAt), text: `${nodeName(model, node.ID)} ${text}` }] : [];
  });
}

function together(steps, most) {
  const lines = [];
  for (const step of steps) {
    if (lines.length > most && lines[most].first - step.at > TOGETHER) break;
    const last = lines.find(
      (line) =>
        step.service &&
        line.service === step.service &&
        line.does === step.does &&
        line.first - step.at < TOGETHER,
    );
    if (!last) {
      lines.push({ ...step, first: step.at, times: 1 });
    } else {
      last.first = step.at;
      last.times += 1;
      last.text = `${last.times} ${step.name} tasks ${MANY[step.does]}`;
    }
  }
  return lines.slice(0, most);
}
