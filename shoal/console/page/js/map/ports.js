// Lists the published ports of the swarm with their services. Pure, except for the elements.

import { element } from "../dom.js";
import { shortened } from "../words.js";

const MOST = 7;

/** Return [{name, ports}], sorted by the lowest port. */
export function openPorts(services) {
  return [...services.values()]
    .map((service) => ({
      name: service.Spec.Name,
      ports: [
        ...new Set((service.Endpoint?.Ports ?? []).map((port) => port.PublishedPort).filter(Boolean)),
      ].sort((one, other) => one - other),
    }))
    .filter(({ ports }) => ports.length)
    .sort((one, other) => one.ports[0] - other.ports[0]);
}

export function portsOf({ services }) {
  const open = openPorts(services);
  const more = open.length - MOST;
  if (!open.length) return [];
  const shown = open
    .slice(0, MOST)
    .map(({ name, ports }) =>
      element(
        "a",
        { href: `/services/${encodeURIComponent(name)}` },
        element("b", {}, ports.join(", ")),
        " ",
        element("bdi", {}, shortened(name, 32)),
      ),
    );
  return [
    element("span", {}, "Published ports"),
    ...shown,
    ...(more > 0 ? [element("a", { href: "/services" }, `${more} more`)] : []),
  ];
}
