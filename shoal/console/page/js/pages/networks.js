// The networks of the swarm, with their services and the addresses in use.

import { path } from "../api.js";
import { offerBack } from "../back.js";
import { drawn, element } from "../dom.js";
import { createAsking } from "../nodes/asking.js";
import { USED_BY_COLUMN, showEntries, usersOf } from "../stacks/entries.js";
import { count, plain, series } from "../words.js";
import { badge } from "../ui/badge.js";
import { note } from "../ui/cells.js";

/** Milliseconds between two requests, as no event reports the addresses in use. */
const EVERY = 5000;

const COLUMNS = [
  {
    key: "subnet",
    title: "Subnet",
    class: "nowrap",
    sortBy: (row) => row.subnets[0],
    cell: (row) => [
      row.subnets.map((subnet) => element("div", {}, plain(subnet))),
      row.pending && badge("warning", "Pending"),
    ],
  },
  {
    key: "options",
    title: "Options",
    sortBy: (row) => row.options[0],
    cell: (row) => row.options.map((option) => element("span", { class: "tag" }, option)),
  },
  USED_BY_COLUMN,
  {
    key: "addresses",
    title: "Addresses",
    sortBy: (row) => row.use?.InUse,
    cell: (row) => [(row.use || row.joined.length > 0) && drawUse(row.use, row.joined), note(row.pending)],
  },
];

/** Return {subnets, options, pending}. `pending`: why the network has no subnet yet. Pure. */
export function factsOf({
  IPAM: { Config: pools } = {},
  Ingress: ingress,
  Internal: internal,
  Attachable: attachable,
  Options: options,
  Shoal: { PendingReason: pending = "" } = {},
}) {
  return {
    subnets: (pools ?? []).map((pool) => pool.Subnet).filter(Boolean),
    options: [
      ingress && "ingress",
      internal && "internal",
      attachable && "attachable",
      options && "encrypted" in options && "encrypted",
    ].filter(Boolean),
    pending,
  };
}

/** Return the names of the services on a network. Pure. */
export const onIt = (network, services) =>
  usersOf(services, (_, { Spec: spec, Endpoint: { Ports: ports = [] } = {}, Shoal: shoal }) =>
    network.Ingress
      ? ports.some((port) => port.PublishMode !== "host") || Object.keys(shoal?.HostNames ?? {}).length > 0
      : [...(spec.TaskTemplate?.Networks ?? []), ...(spec.Networks ?? [])].some(
          (one) => one.Target === network.Id || one.Target === network.Name,
        ),
  );

export function show(root, context) {
  const { api, model } = context;
  let read = new Map();
  const page = showEntries(root, context, {
    what: "network",
    description: "Overlay networks connect services across nodes.",
    columns: COLUMNS,
    nothing: "Services on the same network can reach each other by name.",
    make: { name: "Create network", ask: () => make(api) },
    rowsOf: (now) =>
      [...now.networks.values()]
        .filter((network) => network.Scope === "swarm")
        .map((known) => {
          const network = read.get(known.Id) ?? known;
          const facts = factsOf(network);
          const joined = network.Shoal?.Containers ?? [];
          // Published ports use no addresses there.
          const use = network.Ingress ? undefined : network.Shoal?.Addresses;
          return {
            id: known.Id,
            name: network.Name,
            labels: network.Labels,
            ...facts,
            keywords: Object.values(facts).flat().join(" "),
            users: onIt(network, now.services),
            settings: network.Ingress ? ["the routing mesh"] : [],
            isPermanent: network.Ingress,
            joined,
            use,
          };
        }),
    keeps: ({ joined }) =>
      joined.length
        ? `${series(joined)} ${joined.length === 1 ? "is" : "are"} still connected. Disconnect all containers first.`
        : "",
    comesBack: true,
    remove: async (row) => {
      const was = await api.get(path`/networks/${row.id}`);
      await api.remove(path`/networks/${row.id}`);
      await offerBack(api, {
        name: was.Name,
        address: `/networks?find=${encodeURIComponent(was.Name)}`,
        services: [],
        networks: [was],
      });
    },
  });
  const asking = createAsking(
    () => api.get("/networks"),
    EVERY,
    (networks) => {
      read = new Map((networks ?? []).map((one) => [one.Id, one]));
      page.draw(model.now);
    },
  );
  return () => {
    page.end();
    asking.end();
  };
}

function drawUse(use, joined) {
  const share = use && `${Math.min(100, (100 * use.InUse) / Math.max(1, use.Usable)).toFixed(1)}%`;
  return element(
    "div",
    { class: "load" },
    use && [
      drawn(
        "svg",
        { height: 3, "aria-hidden": "true" },
        drawn("rect", { width: "100%", height: 3, class: "room" }),
        drawn("rect", { width: share, height: 3, class: "used" }),
      ),
      element(
        "span",
        { class: "soft" },
        `${use.InUse} of ${count(use.Usable, "address", "addresses")} in use`,
      ),
    ],
    joined.length > 0 &&
      element(
        "span",
        { class: "soft" },
        `Standalone containers: ${plain(joined.slice(0, 4).join(", "))}${joined.length > 4 ? " and others" : ""}`,
      ),
  );
}

function make(api) {
  const name = element("input", { required: true, spellcheck: "false", autocomplete: "off" });
  const subnet = element("input", {
    placeholder: "Automatic",
    spellcheck: "false",
    autocomplete: "off",
  });
  const [attachable, internal, encrypted] = Array.from({ length: 3 }, () =>
    element("input", { type: "checkbox" }),
  );
  return {
    fields: [
      element("label", {}, "Name", name),
      element("label", {}, "Subnet", subnet),
      element("label", {}, attachable, "Attachable: allow standalone containers to connect"),
      element("label", {}, internal, "Internal: block access to external networks"),
      element("label", {}, encrypted, "Encrypted: encrypt traffic between nodes"),
    ],
    plan: () =>
      name.value.trim()
        ? {
            will: "The network is created on each node when a task there first uses it.",
            name: `Create ${name.value.trim()}`,
          }
        : { will: "Services on the same network can reach each other by name." },
    act: async () => {
      const pools = subnet.value.trim() ? [{ Subnet: subnet.value.trim() }] : [];
      await api.post("/networks/create", {
        Name: name.value.trim(),
        Driver: "overlay",
        Attachable: attachable.checked,
        Internal: internal.checked,
        Options: encrypted.checked ? { encrypted: "" } : {},
        IPAM: { Config: pools },
      });
    },
  };
}
