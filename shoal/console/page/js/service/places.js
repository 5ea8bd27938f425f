// The slots of a service, each with its successive tasks. Pure.

import { nodeName, taskName } from "../model.js";

export const ENDED = {
  complete: "completed",
  shutdown: "stopped",
  failed: "failed",
  rejected: "failed to start",
  orphaned: "orphaned",
  remove: "removed",
};
const STARTED = new Set(["running", "complete", "failed", "shutdown"]);

const isAt = ({ slot, node }, task) => (slot ? task.slot === slot : task.node === node);

/** Return the tasks of a slot that have run, the oldest first. `place`: {slot, node}, as a task has them. */
export const ranAt = (place, tasks) =>
  tasks
    .filter((task) => isAt(place, task) && STARTED.has(task.state) && !task.idle)
    .sort((one, other) => one.since - other.since);

/** Return the present task of each slot as [id, name], and the task `chosen` if that is an earlier one. */
export function placesOf(now, tiles, tasks, chosen) {
  const placeOf = ({ task }) => task.slot || task.node;
  const taken = new Set(tiles.filter((tile) => tile.state !== "stops").map(placeOf));
  const present = tiles.filter((tile) => tile.state !== "stops" || !taken.has(placeOf(tile)));
  const earlier = tasks.find((task) => task.id === chosen && !present.some((tile) => tile.id === chosen));
  return [
    ...present.map(({ task }) => [task.id, taskName(now, task)]),
    ...(earlier ? [[earlier.id, `${taskName(now, earlier)}, ${ENDED[earlier.state] ?? "stopping"}`]] : []),
  ];
}

/** True for a successor that was not needed: it wrote nothing, and nothing of it ended. */
const wasNotNeeded = ({ idle, state }) => idle && !["failed", "rejected"].includes(state);

/** Return the cause that the node reported after the exit code, such as "out of memory", or else the code. */
function causeOf({ exit, reason }) {
  if (!exit) return "";
  return `, ${reason?.split(`(${exit}): `)[1] ?? `exit ${exit}`}`;
}

/** Return {id, at, text} for ended tasks, such as "web.2 failed, exit 3". */
export const endsOf = (now, tasks) =>
  tasks
    .filter((task) => task.state in ENDED && task.since && !wasNotNeeded(task))
    .map((task) => ({
      id: task.id,
      at: new Date(task.since).toISOString(),
      text: `${task.name}.${task.slot || nodeName(now, task.node)} ` + `${ENDED[task.state]}${causeOf(task)}`,
    }));
