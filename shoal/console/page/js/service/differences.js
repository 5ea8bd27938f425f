// Returns the differences between two specs of a service as text. Pure.
//
// Missing, empty and default values are equal, as clients omit what the daemon fills in.

import { bytes, count, lasting } from "../words.js";
import { looksSecret } from "./secrecy.js";

const MOST = 8;
export const RESTARTED = "manual restarts";

/** Return [{what, before, after}]. An empty text means that there was no value, or is none now. */
export function differences(before, after) {
  const [old, fresh] = [before, after].map((spec) => facts(spec ?? {}));
  return [...new Set([...old.keys(), ...fresh.keys()])]
    .filter((what) => (old.get(what) ?? "") !== (fresh.get(what) ?? ""))
    .map((what) => ({ what, before: shown(what, old.get(what)), after: shown(what, fresh.get(what)) }));
}

/** Hide passwords, as the page may be on a screen that others see. */
const shown = (what, text = "") =>
  text && looksSecret(/^(environment variable|(container )?label)\b/.test(what) ? what : "", text)
    ? "(hidden)"
    : text.replaceAll('{{"{{"}}', "{{");

/** Return a difference in one text: "image: nginx:1.26 → nginx:1.27" or "port 8080/tcp removed". */
export function sentence({ what, before, after }) {
  if (!before) return `${what}: ${after}`;
  if (after) return `${what}: ${before} → ${after}`;
  return LISTS.some(([, word]) => what.startsWith(`${word} `))
    ? `${what} removed`
    : `${what}: ${before} → not set`;
}

/** Return a text for each difference, but only the first ones of many. */
export function summary(found) {
  const shown = found.slice(0, MOST).map(sentence);
  return found.length > MOST ? [...shown, `${found.length - MOST} more`] : shown;
}

/** Return the difference between the commits of two built images, as a list that is empty without one. */
export const commitChange = (before, after) =>
  before && after && before !== after ? [{ what: "commit", before, after }] : [];

/** Return an image without its digest. If the rest is the same, the digests are shown. */
export const imageOf = (spec) => (spec?.TaskTemplate?.ContainerSpec?.Image ?? "").split("@")[0];

/** Return the image that automatic updates have replaced by a newer version; empty if there is none. Pure. */
export function replacedImage({ Spec: spec, ImageUpdates: { Asked: asked = "" } = {} }) {
  const former = asked.split("@")[0];
  return former && former === imageOf(spec) ? "an earlier image with the same tag" : former;
}

const duration = (nanoseconds) =>
  nanoseconds < 1e9 ? `${nanoseconds / 1e6} ms` : lasting(nanoseconds / 1e6);
/** Return a size as a user types it, usually with a power of two: 512 MiB. */
const memory = (number) => {
  const power = [3, 2, 1].find((one) => number && number % 1024 ** one === 0);
  return power ? `${number / 1024 ** power} ${["KiB", "MiB", "GiB"][power - 1]}` : bytes(number);
};
const cpus = (nano) => `${nano / 1e9} CPUs`;

/** Return a command line, with quotes around words that contain spaces. */
const words = (list) => list.map((one) => (/^$|\s/.test(one) ? `'${one}'` : one)).join(" ");

/** Members with their own name here: [path, name, format of the value]. */
const NAMED = [
  ["TaskTemplate.ContainerSpec.Command", "entrypoint", words],
  ["TaskTemplate.ContainerSpec.Args", "command", words],
  ["TaskTemplate.ContainerSpec.Dir", "working directory", String],
  ["TaskTemplate.ContainerSpec.User", "user", String],
  ["TaskTemplate.ContainerSpec.StopGracePeriod", "stop grace period", duration],
  [
    "TaskTemplate.ContainerSpec.Healthcheck.Test",
    "health check",
    ([kind, ...test]) => (kind === "NONE" ? "none" : test.join(" ")),
  ],
  ["TaskTemplate.Resources.Limits.NanoCPUs", "CPU limit", cpus],
  ["TaskTemplate.Resources.Limits.MemoryBytes", "memory limit", memory],
  ["TaskTemplate.Resources.Reservations.NanoCPUs", "CPU reservation", cpus],
  ["TaskTemplate.Resources.Reservations.MemoryBytes", "memory reservation", memory],
  ["TaskTemplate.Placement.Constraints", "placement constraints", (list) => [...list].sort().join(", ")],
  ["TaskTemplate.Placement.MaxReplicas", "max replicas per node", String],
  ["TaskTemplate.ForceUpdate", RESTARTED, (times) => count(times, "time")],
  ...[
    ["UpdateConfig", "update"],
    ["RollbackConfig", "rollback"],
  ].flatMap(([path, what]) => [
    [`${path}.Parallelism`, `${what} parallelism`, (tasks) => count(tasks, "task")],
    [`${path}.Delay`, `${what} delay`, duration],
    [`${path}.Order`, `${what} order`, String],
    [`${path}.FailureAction`, `${what} failure action`, String],
    [`${path}.Monitor`, `${what} monitoring period`, duration],
    [`${path}.MaxFailureRatio`, `${what} max failure ratio`, String],
  ]),
  ["TaskTemplate.RestartPolicy.Condition", "restart condition", String],
  ["TaskTemplate.RestartPolicy.Delay", "restart delay", duration],
  [
    "Shoal.DependsOn",
    "depends on",
    (list) => list.map((one) => [one.Service, one.Condition].filter(Boolean).join(":")).join(", "),
  ],
  ["Shoal.CompanionOf", "sidecar of", String],
  ["Shoal.Run.MemoryReservation", "soft memory limit", memory],
  ["Shoal.Devices", "devices", (list) => list.map((one) => one.PathOnHost ?? one.DeviceIDs).join(", ")],
  [
    "Shoal.DeviceRequests",
    "GPUs",
    ([{ Count: number, DeviceIDs: ids }]) => (ids ? ids.join(", ") : number < 0 ? "all" : String(number)),
  ],
];

/** Lists whose entries have a name: [path, name of the list, name of an entry, its value]. */
const LISTS = [
  [
    "TaskTemplate.ContainerSpec.Env",
    "environment variable",
    (one) => one.split("=")[0],
    (one) => one.slice(one.indexOf("=") + 1) || "(empty)",
  ],
  [
    "TaskTemplate.ContainerSpec.Mounts",
    "mount",
    (one) => one.Target,
    (one) => `${one.Source || one.Type}${one.ReadOnly ? ", read-only" : ""}`,
  ],
  [
    "TaskTemplate.ContainerSpec.Secrets",
    "secret",
    (one) => one.File?.Name ?? one.SecretName,
    (one) => one.SecretName,
  ],
  [
    "TaskTemplate.ContainerSpec.Configs",
    "config",
    (one) => one.File?.Name ?? one.ConfigName,
    (one) => one.ConfigName,
  ],
  [
    "EndpointSpec.Ports",
    "port",
    (one) => `${one.PublishedPort || "any"}/${one.Protocol ?? "tcp"}`,
    (one) => `container port ${one.TargetPort}${one.PublishMode === "host" ? ", host mode" : ""}`,
  ],
  [
    "Shoal.Web.Routes",
    "domain",
    (one) => `${one.Host}${one.Path === "/" ? "" : (one.Path ?? "")}`,
    (one) => `container port ${one.Port}`,
  ],
  [
    "TaskTemplate.Networks",
    "network",
    (one) => one.Target,
    (one) => (one.Aliases ?? []).join(", ") || "attached",
  ],
];
/** Begins the names of labels that a deploy sets, and not the user. */
const OF_STACK = "com.docker.stack.";
/** Members whose own members have names from users. */
const LABELS = { Labels: "label", "TaskTemplate.ContainerSpec.Labels": "container label" };
const KNOWN = [
  ...NAMED.map(([path]) => path),
  ...LISTS.map(([path]) => path),
  ...Object.keys(LABELS),
  "Mode.Replicated.Replicas",
  "TaskTemplate.ContainerSpec.Image",
];

/** Members that are left out: the daemon or a registry sets them, or they are usual defaults. */
const DEFAULTS = {
  Parallelism: 1,
  Monitor: 5e9,
  Isolation: "default",
  Runtime: "container",
  FailureAction: "pause",
  Order: "stop-first",
  Scope: "swarm",
  Mode: "vip",
  Condition: "any",
  UID: "0",
  GID: "0",
  Protocol: "tcp",
  PublishMode: "ingress",
};
const SKIPPED = new Set(["Platforms", "SecretID", "ConfigID"]);

/** Return a Map from the name of each setting in a spec to its value as text. */
export function facts(spec) {
  const found = new Map();
  const at = (path) => path.split(".").reduce((value, name) => value?.[name], spec);
  const say = (what, text) => text && found.set(what, text);
  const image = at("TaskTemplate.ContainerSpec.Image") ?? "";
  say("image", image.split("@")[0]);
  say("image digest", image.split("@")[1]?.slice(0, 19));
  // A missing number means one task.
  if (spec.Mode?.Replicated) say("replicas", String(spec.Mode.Replicated.Replicas ?? 1));
  for (const [path, what, read] of NAMED) {
    if (!isNothing(at(path)) && DEFAULTS[path.split(".").at(-1)] !== at(path)) say(what, read(at(path)));
  }
  for (const [path, what, name, rest] of LISTS) {
    for (const one of at(path) ?? []) say(`${what} ${name(one)}`, rest(one));
  }
  for (const [path, what] of Object.entries(LABELS)) {
    for (const [name, value] of Object.entries(at(path) ?? {})) {
      if (!name.startsWith(OF_STACK)) say(`${what} ${name}`, value || "(empty)");
    }
  }
  for (const [path, value] of leaves(spec, "")) say(path, value);
  return found;
}

/**
 * Return the name that this page uses for a member of a spec; undefined without one. `place`: such as
 * "TaskTemplate.ContainerSpec.Env".
 */
export const wordOf = (place) =>
  ({ "Mode.Replicated.Replicas": "replicas", "TaskTemplate.ContainerSpec.Image": "image" })[place] ??
  [...NAMED, ...LISTS].find(([path]) => path === place)?.[1];

const MEASURES = new Set([duration, cpus, memory]);

/**
 * Return [what, before, after] for a change as the daemon reports it: a path such as
 * "TaskTemplate.ContainerSpec.Env.LOG", and two texts.
 */
export function readingOf(path, ...texts) {
  const isAbove = ([place]) => path === place || (path.startsWith(place) && /[.[]/.test(path[place.length]));
  const [place, word, read] = [
    ...NAMED,
    ...LISTS,
    ["Mode.Replicated.Replicas", "replicas"],
    ["TaskTemplate.ContainerSpec.Image", "image"],
  ].find(isAbove) ?? ["", ""];
  const rest = path
    .slice(place.length)
    .replace(/^[.[]|TaskTemplate\.(ContainerSpec\.)?/g, "")
    .replace(/\]\.?/g, " ")
    .trim();
  return [
    [word, rest].filter(Boolean).join(" "),
    ...texts.map((text) =>
      text && MEASURES.has(read) ? read(Number(text)) : text.replace(/@sha256:\w+$/, ""),
    ),
  ];
}

/** Members of `Shoal` that are state, not options. */
const OBSERVED = new Set(["Canaries", "HostNames", "PendingReason", "Rebalancing", "Runs", "SpecVersions"]);
/** Return the options in a service's `Shoal`. */
export const optionsOf = (shoal = {}) =>
  Object.fromEntries(Object.entries(shoal).filter(([name]) => !OBSERVED.has(name)));

/**
 * Return a service's spec and options in the form that `differences` compares: networks by name, and devices
 * separate from GPUs. `networks`: a Map by ID.
 */
export function whole({ Spec: spec, Shoal: shoal }, networks) {
  const named = (one) => ({ ...one, Target: networks.get(one.Target)?.Name ?? one.Target });
  const template = spec.TaskTemplate ?? {};
  const options = optionsOf(shoal);
  const requests = options.DeviceRequests ?? [];
  const isDevice = ({ Driver: driver }) => driver === "cdi";
  const parted = {
    Devices: [...(options.Devices ?? []), ...requests.filter(isDevice)],
    DeviceRequests: requests.filter((one) => !isDevice(one)),
  };
  return {
    ...spec,
    TaskTemplate: { ...template, Networks: (template.Networks ?? []).map(named) },
    Shoal: { ...options, ...parted },
  };
}

const isNothing = (value) =>
  value === undefined ||
  value === null ||
  value === "" ||
  value === 0 ||
  value === false ||
  (Array.isArray(value) && !value.length);

/** Return an option of Shoal in words: "backup schedule" for "Shoal.BackupSchedule". */
const optionWords = (path) =>
  path
    .replace(/^Shoal\.(Run\.)?/, "")
    .replaceAll(".", " ")
    .replace(/(?<=[a-z])(?=[A-Z])/g, " ")
    .toLowerCase();

/** Add the members without a name of their own, by their path without redundant parts. */
function* leaves(value, path) {
  if (KNOWN.includes(path) || isNothing(value)) return;
  if (typeof value !== "object" || Array.isArray(value)) {
    return yield [
      path.startsWith("Shoal.") ? optionWords(path) : path.replace(/^TaskTemplate\.(ContainerSpec\.)?/, ""),
      Array.isArray(value)
        ? value.map((one) => (typeof one === "object" ? JSON.stringify(one) : one)).join(", ")
        : String(value),
    ];
  }
  for (const [name, member] of Object.entries(value)) {
    if (!SKIPPED.has(name) && DEFAULTS[name] !== member) {
      yield* leaves(member, path ? `${path}.${name}` : name);
    }
  }
}
