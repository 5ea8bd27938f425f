// The entries that the palette finds: everything that has a page, and the actions on these pages. Pure.
//
// An entry is {kind, name, more, address, press}. `press`: the names of a button on that page. It is only
// pressed if it asks before it acts.

import { stateNameOf, tilesOf } from "../map/tiles.js";
import { waysOf } from "../map/told.js";
import { nodeName } from "../model.js";
import { addressOf as nodeAddress, nameOf, roleOf } from "../nodes/standing.js";
import { isAdmin, mayChange, mayDeploy, mayDeployStack, seesAll } from "../rights.js";
import { imageOf } from "../service/differences.js";
import { LABEL } from "../stacks/stacks.js";
import { count, series } from "../words.js";

/** The order of matches with the same rank, by their kind. */
const KINDS = [
  "page",
  "service",
  "node",
  "stack",
  "task",
  "domain",
  "volume",
  "port",
  "image",
  "secret",
  "config",
  "network",
  "action",
];
/**
 * [verbs, kind of the object, text, {query, press, way, only}]. `way`: a key in told.js. `only`: the services
 * or nodes that have the action.
 */
const ACTIONS = [
  [["log", "logs"], "service", (name) => `View logs for ${name}`, { query: "?show=log" }],
  [["why", "diagnose"], "service", (name) => `Diagnose ${name}`, { query: "?show=why" }],
  [
    ["scale"],
    "service",
    (name) => `Scale ${name}`,
    { press: ["Scale"], only: ({ Spec: spec }) => spec.Mode?.Replicated },
  ],
  [["image", "update"], "service", (name) => `Update image for ${name}`, { press: ["Update image"] }],
  [["restart", "run"], "service", (name) => `Restart ${name}`, { press: ["Restart", "Run again"] }],
  [["rollback", "revert"], "service", (name) => `Roll back ${name}`, { query: "?tab=history" }],
  [["rollback", "revert"], "stack", (name) => `Roll back ${name}`, { query: "?tab=revisions" }],
  [
    ["drain"],
    "node",
    (name) => `Drain ${name}`,
    { press: ["Drain"], only: ({ Spec: spec }) => spec.Availability !== "drain" },
  ],
  [
    ["pause"],
    "node",
    (name) => `Pause ${name}`,
    { press: ["Pause"], only: ({ Spec: spec }) => spec.Availability === "active" },
  ],
  [
    ["activate", "use"],
    "node",
    (name) => `Activate ${name}`,
    { press: ["Activate", "Cancel drain"], only: ({ Spec: spec }) => spec.Availability !== "active" },
  ],
  [["clean", "prune"], "node", (name) => `Prune images on ${name}`, { press: ["Prune images"] }],
  [
    ["promote"],
    "node",
    (name) => `Promote ${name} to manager`,
    { press: ["Promote"], only: ({ Spec: spec }) => spec.Role !== "manager" },
  ],
  [
    ["demote"],
    "node",
    (name) => `Demote ${name} to worker`,
    { press: ["Demote"], only: ({ Spec: spec }) => spec.Role === "manager" },
  ],
  [["terminal", "shell", "exec"], "task", (name) => `Open terminal in ${name}`, { way: "t" }],
  [["remove", "delete", "rm"], "service", (name) => `Remove ${name}`, { press: ["Remove"] }],
  [["remove", "delete", "rm"], "stack", (name) => `Remove ${name}`, { press: ["Remove"] }],
  [["remove", "delete", "rm"], "node", (name) => `Remove ${name}`, { press: ["Remove"] }],
];
/** The tabs of the settings page: [name, tab, other words that find it]. */
const SETTINGS = [
  ["Certificate", "certificates", "acme tls https"],
  ["Backup", "backups", "backups repository snapshots"],
  ["Notification", "notifications", "notifications alerts receivers"],
  ["SSO", "sso", "oidc single sign-on"],
];
const LOOKS = new Set(["log", "why"]);

/** Return the named volumes of a service. Each task may have an own one, such as data-{{.Task.Slot}}. */
const volumesOf = (spec) =>
  (spec.TaskTemplate?.ContainerSpec?.Mounts ?? [])
    .filter(({ Type: type, Source: source }) => type === "volume" && source)
    .map((mount) => mount.Source);

/** Return the entries for everything that has a page. `pages`: [[name, address]]. */
export function entriesOf(now, pages) {
  const services = [...now.services.values()];
  const entry = (kind, name, more, address, words = "") => ({
    kind,
    name,
    more,
    address,
    text: `${name} ${more} ${words}`.toLowerCase(),
  });
  const published = ({ Endpoint: { Ports: ports = [] } = {} }) => [
    ...new Set(ports.map((port) => port.PublishedPort).filter(Boolean)),
  ];
  const of = (service) => `/services/${encodeURIComponent(service.Spec.Name)}`;
  const users = (list) =>
    list.length > 3 ? count(list.length, "service") : series(list.map((one) => one.Spec.Name));
  const files = (kind) =>
    [...now[`${kind}s`].values()].map((one) =>
      entry(kind, one.Spec.Name, "", `/${kind}s?find=${encodeURIComponent(one.Spec.Name)}`),
    );
  return [
    ...pages.map(([name, address]) => entry("page", name, "", address)),
    ...(mayChange ? [entry("action", "Deploy stack", "", "/stacks?deploy=", "new service create file")] : []),
    ...(mayChange ? [entry("action", "Deploy an app", "", "/run", "new application database template")] : []),
    ...(mayChange ? ["secret", "config"] : []).map((kind) => ({
      ...entry("action", `Create ${kind}`, "", `/${kind}s`, "new add"),
      press: [`Create ${kind}`],
    })),
    ...(seesAll ? SETTINGS : []).map(([name, tab, words]) =>
      entry("page", `${name} settings`, "", `/settings?tab=${tab}`, words),
    ),
    ...(isAdmin
      ? [{ ...entry("action", "Add worker", "", "/nodes", "node join"), press: ["Add worker"] }]
      : []),
    ...services.map((service) => ({
      service,
      ...entry(
        "service",
        service.Spec.Name,
        imageOf(service.Spec),
        of(service),
        Object.values(service.Spec.Labels ?? {}).join(" "),
      ),
    })),
    ...[...now.nodes.values()].map((node) => ({
      node,
      ...entry(
        "node",
        nameOf(node),
        [roleOf(node), node.Status.Addr].filter(Boolean).join(", "),
        nodeAddress(node),
        Object.entries(node.Spec.Labels ?? {})
          .flat()
          .join(" "),
      ),
    })),
    ...[
      ...Map.groupBy(
        services.filter((service) => service.Spec.Labels?.[LABEL]),
        (service) => service.Spec.Labels[LABEL],
      ),
    ].map(([name, own]) =>
      entry("stack", name, count(own.length, "service"), `/stacks/${encodeURIComponent(name)}`),
    ),
    ...tilesOf(now).map((tile) => taskEntry(now, tile)),
    ...[
      ...Map.groupBy(
        services.flatMap((service) => published(service).map((port) => [port, service])),
        ([port]) => port,
      ),
    ].map(([port, own]) =>
      entry("port", String(port), users(own.map(([, one]) => one)), of(own[0][1]), "port"),
    ),
    ...[...Map.groupBy(services, (service) => imageOf(service.Spec))].map(([image, own]) =>
      entry(
        "image",
        image,
        users(own),
        own.length === 1 ? of(own[0]) : `/services?find=${encodeURIComponent(image)}`,
      ),
    ),
    ...services.flatMap((service) =>
      Object.keys(service.Shoal?.HostNames ?? {}).map((host) =>
        entry("domain", host, service.Spec.Name, of(service)),
      ),
    ),
    ...(seesAll
      ? [
          ...Map.groupBy(
            services.flatMap((service) => volumesOf(service.Spec).map((volume) => [volume, service])),
            ([volume]) => volume,
          ),
        ].map(([volume, own]) =>
          entry(
            "volume",
            volume,
            users(own.map(([, one]) => one)),
            `/volumes?find=${encodeURIComponent(volume.split("{{")[0])}`,
          ),
        )
      : []),
    ...files("secret"),
    ...files("config"),
    ...[...now.networks.values()].map((one) =>
      entry("network", one.Name, "", `/networks?find=${encodeURIComponent(one.Name)}`),
    ),
  ];
}

function taskEntry(now, tile) {
  const name = `${tile.name}${tile.end}`;
  const ways = waysOf({ tile });
  const more = `${stateNameOf(tile)}${tile.node ? ` on ${nodeName(now, tile.node)}` : ""}`;
  return {
    kind: "task",
    name,
    more,
    service: now.services.get(tile.service),
    address: ways[0][3],
    ways,
    text: `${name} ${more} ${tile.says} ${tile.reason} ${tile.id}`.toLowerCase(),
  };
}

/** True if this person may change what an entry is about. */
const isOpen = ({ kind, name, service }) =>
  kind === "node" ? isAdmin : kind === "stack" ? mayDeployStack(name) : mayDeploy(service?.Spec);

/**
 * Return the best matches first: entries with all words, and actions on entries with all but one of them,
 * such as "drain w1" or "web log".
 */
export function matching(entries, typed) {
  const words = typed
    .toLowerCase()
    .replace(/\broll back\b/, "rollback")
    .split(/\s+/)
    .filter(Boolean);
  const has = (entry, wanted) => wanted.every((word) => entry.text.includes(word));
  if (!words.length) return entries.filter(({ kind }) => kind === "page" || kind === "action");
  const found = entries.filter((entry) => has(entry, words)).map((entry) => [rankOf(entry, words), entry]);
  for (const [verbs, kind, says, { query = "", press, way, only }] of ACTIONS) {
    const at = words.findIndex((word) => word.length > 1 && verbs.some((verb) => verb.startsWith(word)));
    const rest = words.toSpliced(at, 1);
    if (at < 0) continue;
    for (const target of entries) {
      if (
        target.kind !== kind ||
        !(LOOKS.has(verbs[0]) || isOpen(target)) ||
        !has(target, rest) ||
        (only && !only(target.service ?? target.node))
      ) {
        continue;
      }
      const address = way ? target.ways.find(([key]) => key === way)?.[3] : target.address + query;
      if (address) {
        found.push([
          rankOf(target, rest) + (verbs.includes(words[at]) ? 0 : 2),
          { kind: "action", name: says(target.name), more: kind, address, press },
        ]);
      }
    }
  }
  // The name may be that of a removed service, whose log the nodes retain.
  const [name] = typed.split(/\s+/).filter((word) => word && !/^logs?$/i.test(word));
  if (!found.length && words.length === 2 && name && words.some((word) => /^logs?$/.test(word))) {
    const address = `/services/${encodeURIComponent(name)}?show=retained`;
    return [{ kind: "action", name: `View retained logs for ${name}`, more: "removed service", address }];
  }
  const order = ([rank, { kind }]) => rank * KINDS.length + KINDS.indexOf(kind);
  return found
    .sort(
      (one, other) =>
        order(one) - order(other) ||
        one[1].name.length - other[1].name.length ||
        (one[1].name < other[1].name ? -1 : 1),
    )
    .map(([, entry]) => entry);
}

/**
 * Return the rank: 0 for the name itself, then names that begin with the words, names that contain them, and
 * other matches.
 */
function rankOf({ name }, words) {
  const text = name.toLowerCase();
  const typed = words.join(" ");
  return text === typed ? 0 : text.startsWith(typed) ? 1 : words.every((word) => text.includes(word)) ? 2 : 3;
}
