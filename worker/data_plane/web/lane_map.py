"""The HAProxy map that holds each port's lanes and their generation. See `plan.lanes`. No I/O.

An entry does not grow with its service, so a change of tasks is one short command.
"""

from collections.abc import Mapping

from worker.data_plane.plan.lanes import GENERATIONS, LANE_LIMIT, get_lane_address
from worker.data_plane.plan.published_ports import PublishedPort
from worker.data_plane.plan.service_state import NO_SERVICES, ServiceState
from worker.data_plane.plan.shards import diff_maps

LANES_MAP = "lanes"


def encode_lanes(first_address: int, count: int) -> int:
    """Pack both into one number, which saves the proxy a lookup for each request."""
    return first_address * LANE_LIMIT + count


def parse_lane_map(listing: str) -> dict[int, int]:
    """Return each port's generation from the response to `show map`."""
    rows = (line.split() for line in listing.splitlines() if line.startswith("0x"))
    first = get_lane_address(0, 0)
    return {int(port): (int(value) // LANE_LIMIT - first) // LANE_LIMIT for _, port, value in rows}


class LaneMap:
    """What one HAProxy process has been told. The first update advances the generation of every port.

    A released port keeps its entry, so that its next service inherits no connections.
    """

    def __init__(self, generations: Mapping[int, int]) -> None:
        self._generations = dict(generations)
        self._services = NO_SERVICES

    def update(self, services: ServiceState) -> list[str]:
        """Return the commands that make the proxy follow `services`."""
        before, self._services = self._services, services
        commands = []
        for number in diff_maps(before.ports, services.ports)[0]:
            for port in services.list_ports(number):
                if port.web and _get_routing(port) not in map(_get_routing, before.list_ports(number)):
                    commands.append(self._advance(port))
        return commands

    def _advance(self, port: PublishedPort) -> str:
        verb = "set" if port.port in self._generations else "add"
        generation = self._generations[port.port] = (self._generations.get(port.port, -1) + 1) % GENERATIONS
        count = port.lane_count
        value = encode_lanes(get_lane_address(generation, 1 if count else 0), count or 1)
        return f"{verb} map {LANES_MAP} {port.port} {value}\n"


def _get_routing(port: PublishedPort) -> tuple[object, ...]:
    """Return everything that decides where a new connection leads."""
    return port.web, port.tasks, port.sticky_slots, port.lane_count, port.target, port.old_targets
