// Arranges the managers' counts for an update in batches. Pure.

const FAILURES = new Set([
  "task_failed",
  "crash_loop",
  "task_unhealthy",
  "pre_start_failed",
  "error_rate_exceeded",
]);

/** True if a failed task, a pre-start hook or HTTP errors stopped the update. */
export const isFailure = (code) => FAILURES.has(code);

/** With more tasks than this, the progress is shown in batches. */
const EACH = 30;

/** Return the slot of a tile's task, or its node for a global service. */
export const slotOf = ({ id, task }) => task.slot || task.node || id;

/**
 * Return undefined for a service without an update to show, else {state, back, held, failed, message, total,
 * done, batches, batch, of, left}.
 * `state`: "runs", "paused" or "over". `back`: true for a rollback.
 * `batches`: lists of "done", "failed", "now" and "next", for each task or, above 30 tasks, for each batch.
 * `left`: the remaining milliseconds, if they can be estimated.
 * `progress`: the service's row of `GET /shoal/progress`. `failures`: the number of its failed tiles.
 */
export function updateOf(service, progress, now, failures = 0) {
  const status = service.UpdateStatus;
  if (!status) return undefined;
  const back = status.State.startsWith("rollback");
  const state = /paused$/.test(status.State) ? "paused" : /completed$/.test(status.State) ? "over" : "runs";
  if (state === "over" && !back) return undefined;
  if (state !== "over" && !progress) return undefined;
  const { Desired: total = 0, Updated: updated = 0, Healthy: done = 0, OldServing: old = 0 } = progress ?? {};
  const starting = Math.max(0, updated - done);
  const failed = Math.min(failures, starting);
  const config = (back ? service.Spec.RollbackConfig : service.Spec.UpdateConfig) ?? {};
  const atOnce = config.Parallelism ?? 1;
  const size = Math.min(atOnce || total, total) || 1;
  const since = now - Date.parse(status.StartedAt);
  const held = Boolean(status.Details?.Held);
  return {
    state,
    back,
    held,
    failed: held || (state === "paused" && isFailure(status.Code)),
    message: status.Message ?? "",
    total,
    done,
    now: starting,
    old,
    hasReserve: Boolean(progress?.HasReserve),
    size,
    batches: batchesOf(
      [
        ...Array(done).fill("done"),
        ...Array(failed).fill("failed"),
        ...Array(starting - failed).fill("now"),
        ...Array(Math.max(0, total - done - starting)).fill("next"),
      ],
      size,
    ),
    batch: Math.min(Math.floor(done / size) + 1, Math.ceil(total / size)),
    of: Math.ceil(total / size),
    left: state === "runs" ? leftOf({ done, total, size, since, delay: config.Delay }) : 0,
  };
}

/**
 * Return the remaining milliseconds, estimated from the completed tasks; 0 without any. `delay`: nanoseconds
 * between batches of `size` tasks.
 */
export function leftOf({ done, total, size, since, delay = 0 }) {
  const batches = Math.ceil(total / size) - Math.floor(done / size);
  return done && done < total ? Math.max((since / done) * (total - done), (batches * delay) / 1e6) : 0;
}

function batchesOf(all, size) {
  const batches = [];
  for (let first = 0; first < all.length; first += size) batches.push(all.slice(first, first + size));
  if (all.length <= EACH) return batches;
  return [
    batches.map((batch) =>
      batch.includes("failed") ? "failed" : batch.every((one) => one === batch[0]) ? batch[0] : "now",
    ),
  ];
}
