// Says where a node is, and through whom others reach it, in a swarm whose nodes speak by WireGuard. Pure.

import { few, plain } from "../words.js";

/**
 * Return the node's address outside of the tunnel, or that of its router; empty in a swarm without a tunnel.
 */
export function placeOf({ Shoal: { WireGuard: tunnel } = {} }) {
  if (!tunnel) return "";
  const [endpoint] = tunnel.Endpoints;
  if (endpoint) return `at ${endpoint.replace(/:\d+$/, "")}`;
  return `behind NAT${tunnel.Router ? ` at ${tunnel.Router}` : ""}`;
}

/** Return such as "relayed to k and v6 via a", by the pairs in `Relayed` of `GET /shoal/status`. */
export function relayedFor(name, pairs = []) {
  const own = pairs.filter(({ Nodes: nodes }) => nodes.includes(name));
  const byRelay = Map.groupBy(own, ({ Relay: relay }) => relay);
  const others = (some) => some.map(({ Nodes: [one, other] }) => (one === name ? other : one)).sort();
  return [...byRelay]
    .map(([relay, some]) => `relayed to ${plain(few(others(some)))} via ${plain(relay)}`)
    .join(", ");
}

/** Return such as "Traffic to k and v6 is relayed via a." for the answer of `GET /nodes/ID`. */
export const relaysOf = ({ Shoal: { WireGuard: { Relays: relays = [] } = {} } = {} }) =>
  relays
    .map(
      ({ Hostname: relay, For: names }) => `Traffic to ${plain(few(names))} is relayed via ${plain(relay)}.`,
    )
    .join(" ");
