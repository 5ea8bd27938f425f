"""The HAProxy map that holds each port's lanes and their generation. See `plan.lanes`. No I/O.

An entry does not grow with its service, so a change of tasks is one short command.
"""

from collections.abc import Mapping
from itertools import chain

from worker.data_plane.plan.lanes import GENERATIONS, LANE_LIMIT, get_lane_address
from worker.data_plane.plan.published_ports import PublishedPort
from worker.data_plane.plan.service_state import NO_SERVICES, ServiceState
from worker.data_plane.plan.shards import diff_maps

LANES_MAP = "lanes"
RESERVE_FLAG = LANE_LIMIT << 32
"""Added to a port's entry while the port leads to its service's reserve."""


def encode_lanes(first_address: int, count: int) -> int:
    """Pack both into one number, which saves the proxy a lookup for each request."""
    return first_address * LANE_LIMIT + count


def parse_lane_map(listing: str) -> dict[int, int]:
    """Return each port's generation from the response to `show map`."""
    rows = (line.split() for line in listing.splitlines() if line.startswith("0x"))
    first = get_lane_address(0, 0)
    return {
        int(port): (int(value) % RESERVE_FLAG // LANE_LIMIT - first) // LANE_LIMIT for _, port, value in rows
    }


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
        if before.ports is services.ports:
            return []
        commands = []
        for number, owners in diff_maps(before.ports, services.ports)[0].items():
            for port in chain.from_iterable(owners.values()):
                if port.web and not any(_is_same_routing(old, port) for old in before.list_ports(number)):
                    commands.append(self._advance(port))
        return commands

    def _advance(self, port: PublishedPort) -> str:
        verb = "set" if port.port in self._generations else "add"
        generation = self._generations[port.port] = (self._generations.get(port.port, -1) + 1) % GENERATIONS
        count = port.lane_count
        value = encode_lanes(get_lane_address(generation, 1 if count else 0), count or 1)
        return f"{verb} map {LANES_MAP} {port.port} {value + RESERVE_FLAG * port.is_on_reserve}"


def _is_same_routing(old: PublishedPort, new: PublishedPort) -> bool:
    """Compare everything that decides where a new request leads."""
    return (
        old.tasks == new.tasks
        and (old.web, old.lane_count, old.sticky_slots) == (new.web, new.lane_count, new.sticky_slots)
        and (old.target, old.old_targets) == (new.target, new.old_targets)
        and old.is_on_reserve == new.is_on_reserve
    )
