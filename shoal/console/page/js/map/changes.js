// Lists current changes: updates with their batches, drained nodes, starting services, and tasks that are
// tried again. Pure.
//
// The entries are like those in troubles.js, with `steps`.

import { path } from "../api.js";
import { runningOf } from "../nodes/standing.js";
import { updateOf } from "../service/update.js";
import { bytes, count, isBuild, lasting, plain, sentence, series, serving, shortened } from "../words.js";
import { isOffered } from "./troubles.js";

/** With more tasks than this, the progress is shown in batches. */
const EACH = 30;
/**
 * Milliseconds. Shorter changes are only visible on the map, as texts that appear and disappear would move
 * it.
 */
const PATIENCE = 3000;

/**
 * `told`: the IDs of objects that are already listed as problems. `jobs`: moves and restores of volumes, from
 * the status, as is `progress`.
 */
export function changesOf(model, tiles, told = new Set(), jobs = [], progress = {}) {
  const of = new Map();
  for (const tile of tiles) {
    if (of.has(tile.service)) {
      of.get(tile.service).push(tile);
    } else {
      of.set(tile.service, [tile]);
    }
  }
  const services = [...model.services.values()];
  const updated = services.filter(({ UpdateStatus: status }) =>
    /^(updating|rollback_started)$/.test(status?.State),
  );
  const drained = [...model.nodes.values()].filter(
    (node) =>
      node.Spec.Availability === "drain" &&
      node.Status.State !== "down" &&
      model.heard - Date.parse(node.UpdatedAt) > PATIENCE,
  );
  const held = new Set(jobs.flatMap((job) => job.Waiting));
  const others = services.filter(
    (service) =>
      !updated.includes(service) && of.has(service.ID) && !told.has(service.ID) && !held.has(service.ID),
  );
  const found = [
    ...jobs.map((job) => volumeJob(job, model)),
    ...updated
      .filter(({ ID: id }) => progress[id])
      .map((service) => update(service, progress[service.ID], model)),
    ...drained.flatMap((node) =>
      drain(
        node,
        tiles.filter((tile) => tile.node === node.ID),
      ),
    ),
    ...others.flatMap((service) => start(service, of.get(service.ID), model.heard)),
  ];
  return found.map((entry) => ({
    ...entry,
    actions: entry.actions.filter((action) => isOffered(action, model)),
  }));
}

/** Return the entry for a volume that is moved or restored. */
function volumeJob(
  { Volume: name, Kind: kind, Node: node, Done: done, Size: size, WaitsFor: waits, Waiting: waiting },
  { services },
) {
  const away = waiting.flatMap((id) => services.get(id)?.Spec.Name ?? []);
  const far = size ? `${Math.min(100, Math.floor((100 * done) / size))}% of ${bytes(size)}.` : "";
  return {
    key: `${kind} ${name}`,
    mark: "starts",
    title: kind === "restore" ? `Restoring ${name} on ${node}` : `Moving ${name} to ${node}`,
    why: [
      far,
      away.length &&
        `${plain(series(away))} ${away.length === 1 ? "is" : "are"} stopped until this completes.`,
      waits && sentence(waits),
    ].filter(Boolean),
    actions: [],
  };
}

/** Return "nginx:1.27" for "registry.example/library/nginx:1.27@sha256:...". */
export const imageOf = (spec) =>
  plain(spec.TaskTemplate?.ContainerSpec?.Image ?? "")
    .split("@")[0]
    .split("/")
    .at(-1);

function update(service, progress, model) {
  const { Spec: spec, UpdateStatus: status, PreviousSpec: previous } = service;
  const goesBack = status.State === "rollback_started";
  const { done, now, total, size, left } = updateOf(service, progress, model.heard);
  const name = spec.Name;
  const image = imageOf(spec);
  const before = previous && imageOf(previous);
  const target = isBuild(before ?? "") ? "the previous build" : shortened(before ?? "", 28);
  const back = {
    label: before === image ? `Roll back ${shortened(name, 28)}` : `Roll back to ${target}`,
    fix: "rollBack",
    id: service.ID,
  };
  return {
    key: `update ${service.ID}`,
    mark: "starts",
    title: goesBack
      ? `Rolling back ${name} to ${image}`
      : image === before
        ? `Updating ${name}`
        : `Updating ${name} to ${image}`,
    why: [
      `${done} of ${count(total, "task")} up to date${left > 1000 ? `, about ${lasting(left)} remaining` : ""}.`,
    ],
    steps: stepsOf({ done, now, total }, size),
    service: service.ID,
    actions: goesBack
      ? []
      : [
          {
            label: "Pause",
            fix: "request",
            request: { method: "POST", path: path`/shoal/services/${service.ID}/pause` },
          },
          ...(previous ? [back] : []),
        ],
  };
}

/** Return "done", "now" or "next" for each task, or above 30 tasks for each batch. */
export function stepsOf({ done, now, total }, atOnce) {
  const size = total > EACH ? Math.max(atOnce, Math.ceil(total / EACH)) : 1;
  const steps = [];
  for (let first = 0; first < total; first += size) {
    steps.push(Math.min(first + size, total) <= done ? "done" : first < done + now ? "now" : "next");
  }
  return steps;
}

function drain(node, there) {
  const left = runningOf(
    node,
    there.filter((tile) => tile.state !== "unheard"),
  );
  if (!left.length) return [];
  const name = node.Description.Hostname || node.ID;
  return [
    {
      key: `drain ${node.ID}`,
      mark: "stops",
      title: `Draining ${name}`,
      why: [`${count(left.length, "task")} still running.`],
      actions: [{ label: "Cancel drain", fix: "activate", id: node.ID }],
    },
  ];
}

function start(service, tiles, now) {
  const present = tiles.filter((tile) => tile.state !== "stops");
  const serve = present.filter((tile) => tile.state === "serves").length;
  const failed = tiles.find((tile) => tile.state === "failed");
  const name = service.Spec.Name;
  if (failed) {
    return [
      {
        key: `start ${service.ID}`,
        mark: "failed",
        title: `Restarting ${name}`,
        why: [`${failed.name}${failed.end}: `, { telling: failed.reason || failed.says }],
        actions: [],
      },
    ];
  }
  const waits = present.some(
    (tile) => tile.state !== "serves" && tile.state !== "unheard" && now - tile.task.since > PATIENCE,
  );
  return waits
    ? [
        {
          key: `start ${service.ID}`,
          mark: "starts",
          title: `Starting ${name}`,
          why: [present.length === 1 ? "The task is not ready yet." : `${serving(serve, present.length)}.`],
          actions: [],
        },
      ]
    : [];
}
