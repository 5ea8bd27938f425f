// Links to the host names and ports of a service, which open the application itself.

import { element } from "../dom.js";
import { isOfSwarm } from "../rights.js";
import { plain } from "../words.js";

/** Ports at which no browser finds anything: those of databases, queues, mail and names. */
const NOT_FOR_BROWSERS = new Set([
  22, 25, 53, 110, 143, 465, 587, 993, 995, 1433, 1883, 3306, 5432, 5672, 6379, 9092, 11211, 27017,
]);

/**
 * Return {name: address} for the host names that a browser can open. Without a certificate, the nodes answer
 * by HTTP. Pure.
 */
export function sitesOf({
  Shoal: { HostNames: names = {} } = {},
  Endpoint: { Certificates: certificates = {} } = {},
} = {}) {
  const scheme = (name) => (name.split("/")[0] in certificates ? "https" : "http");
  return Object.fromEntries(
    Object.keys(names)
      .filter((name) => !name.includes("*"))
      .map((name) => [name, `${scheme(name)}://${name}`]),
  );
}

/** Return {name: address} for the published ports that may have a page. `nodes`: a Map. Pure. */
export function portsOf({ Endpoint: { Ports: ports = [] } = {} } = {}, nodes) {
  // Each node answers at the port, also the one that this page comes from.
  const host = isOfSwarm
    ? location.hostname
    : [...nodes.values()]
        .filter((one) => one.Status.State === "ready")
        .map((one) => one.Shoal?.WireGuard?.ExternalAddr ?? one.Status.Addr)
        .find(Boolean);
  const open = ports.filter(
    ({ PublishedPort: published, TargetPort: target, Protocol: protocol = "tcp" }) =>
      host && published && protocol === "tcp" && !NOT_FOR_BROWSERS.has(target),
  );
  return Object.fromEntries(
    open.map(({ PublishedPort: port }) => [
      `Port ${port}`,
      `http://${host.includes(":") ? `[${host.replace(/^\[|\]$/g, "")}]` : host}:${port}`,
    ]),
  );
}

export const siteLink = (name, address) =>
  element("a", { href: address, target: "_blank", rel: "noreferrer" }, element("bdi", {}, plain(name)));

/** Return the first of the host names from `hostsOf`, one in each line. */
export const hostLinks = (sites, most = 2) => [
  Object.entries(sites)
    .slice(0, most)
    .map(([name, address]) =>
      element("div", { class: "host" }, address ? siteLink(name, address) : plain(name)),
    ),
  Object.keys(sites).length > most &&
    element("div", { class: "soft" }, `and ${Object.keys(sites).length - most} more`),
];

/** Like `sitesOf`, but for several services, and with wildcards, whose address is empty. Pure. */
export const hostsOf = (services) =>
  Object.fromEntries(
    services.flatMap((service) =>
      Object.keys(service?.Shoal?.HostNames ?? {}).map((name) => [name, sitesOf(service)[name] ?? ""]),
    ),
  );
