// Finds data that a service has only on its node, and would miss on another one. Pure.

import { nameOf } from "../nodes/standing.js";
import { plain, series } from "../words.js";

const REMOTE = new Set(["nfs", "nfs4", "cifs"]);
const STICKY = "io.shoal.sticky";
/** The states of tasks that have written data. One that was rejected never ran. */
const RAN = new Set(["starting", "running", "complete", "failed", "shutdown"]);

const isLocalVolume = ({ Type: type, Source: source, VolumeOptions: volume }) => {
  const { Name: driver = "", Options: options } = volume?.DriverConfig ?? {};
  return type === "volume" && Boolean(source) && ["", "local"].includes(driver) && !REMOTE.has(options?.type);
};
const mountsOf = (spec) => spec?.TaskTemplate?.ContainerSpec?.Mounts ?? [];

/** True if its tasks write to a volume or folder that only their node has. */
export const keepsData = (spec) =>
  mountsOf(spec).some((mount) =>
    mount.Type === "bind" ? !mount.ReadOnly && !mount.Source?.endsWith(".sock") : isLocalVolume(mount),
  );

/** Return the named volumes of a service. Each task may have an own one, such as data-{{.Task.Slot}}. */
export const volumesOf = (spec) =>
  mountsOf(spec)
    .filter(({ Type: type, Source: source }) => type === "volume" && source)
    .map((mount) => mount.Source);

/** Return the volumes that a drain can move to another node, together with the tasks. */
export const movable = (spec) => volumesBy(spec, (sticky) => sticky !== "false");

/** Return those of them that no label keeps on their node. They may have a home all the same. */
export const unlabelled = (spec) => volumesBy(spec, (sticky) => !["true", "false"].includes(sticky));

function volumesBy(spec, isWanted) {
  const mounts = spec?.Mode?.Replicated ? mountsOf(spec).filter(isLocalVolume) : [];
  return mounts
    .filter(({ VolumeOptions: volume }) => isWanted(volume?.Labels?.[STICKY]))
    .map(({ Source: source }) => source);
}

/** True if a drain that moves volumes takes all data of the service along. */
export const comesAlong = (spec) =>
  mountsOf(spec).every(
    (mount) =>
      !keepsData({ TaskTemplate: { ContainerSpec: { Mounts: [mount] } } }) ||
      movable({ ...spec, TaskTemplate: { ContainerSpec: { Mounts: [mount] } } }).length > 0,
  );

/**
 * Return the IDs of the nodes with data of a service: for each slot the node of its present task, or of the
 * last one that ran. Empty if the service keeps none, or if no such task is known any more.
 */
export function homesOf({ services, tasks }, id) {
  if (!keepsData(services.get(id)?.Spec)) return new Set();
  const slots = new Map();
  for (const task of tasks.values()) {
    if (task.service !== id || !task.node || !RAN.has(task.state)) continue;
    const place = task.slot || task.node;
    const known = slots.get(place);
    const runs = task.state === "running";
    if (
      !known ||
      (runs && known.state !== "running") ||
      (runs === (known.state === "running") && task.since > known.since)
    ) {
      slots.set(place, task);
    }
  }
  return new Set([...slots.values()].map((task) => task.node));
}

const called = (ids, nodes) =>
  plain(series([...ids].map((id) => (nodes.has(id) ? nameOf(nodes.get(id)) : "a removed node"))));

/** Return where the data of a service is, in a sentence. Pure. */
export const whereIs = ({ Spec: spec }, homes, nodes) =>
  homes.size
    ? `${plain(spec.Name)} has data on ${called(homes, nodes)}.`
    : `No data found for ${plain(spec.Name)}. If the service has run before, select the node it ran on.`;

/**
 * Return {says, isSafe}: whether services that start on a node find their data there. `homes`: a Map of
 * service IDs to the IDs of the nodes with their data; without those that keep none. Pure.
 */
export function startsThere(node, services, homes, nodes) {
  const names = (list) => plain(series(list.map(({ Spec: spec }) => spec.Name)));
  const isHome = ({ ID: id }) => homes.get(id)?.has(node.ID) && homes.get(id).size === 1;
  const free = services.filter(({ ID: id }) => !homes.has(id));
  const found = services.filter(isHome);
  const others = services.filter((service) => !free.includes(service) && !found.includes(service));
  const says = [
    free.length && `${names(free)} can run on this node.`,
    found.length &&
      `${names(found)} will start on this node with ${found.length === 1 ? "its" : "their"} existing data.`,
    ...others.map((service) => {
      const there = homes.get(service.ID);
      const name = names([service]);
      if (!there.size) return `${name} will start with empty volumes: no existing data was found.`;
      return there.has(node.ID)
        ? `${name} has data on ${called(there, nodes)}. Add the label to each of these nodes.`
        : `${name} will start with empty volumes: its data is on ${called(there, nodes)}.`;
    }),
  ];
  return { says: says.filter(Boolean).join(" "), isSafe: !others.length };
}

/** True if tasks could start without their data after this change: on another node, or with another mount. */
export function leavesData(before, after) {
  const placesOf = ({ TaskTemplate: template }) => {
    const { Platforms: _, ...placement } = template?.Placement ?? {}; // an image brings its platforms
    return JSON.stringify([
      Object.entries(placement)
        .filter(([, value]) => value && value.length !== 0)
        .sort(),
      template?.ContainerSpec?.Mounts ?? [],
    ]);
  };
  return keepsData(before) && placesOf(before) !== placesOf(after);
}

/** The sentence for such a change. */
export const LEAVES_DATA =
  "Existing data is not moved. Tasks that start on another node or with a different mount cannot access it.";

/** Return the warning before these services leave a node; empty if none has data there. */
export function leftBehind(services, where = "here") {
  const names = services
    .filter(({ Spec: spec }) => keepsData(spec))
    .map(({ Spec: spec }) => plain(spec.Name));
  if (!names.length) return "";
  return (
    `${series(names.length > 5 ? [...names.slice(0, 4), `${names.length - 4} more`] : names)} ` +
    `${names.length === 1 ? "stores" : "store"} data ${where}. Pinned tasks will wait for it, and others start without it.`
  );
}
