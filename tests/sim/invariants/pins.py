"""The invariant of default pins for a database's further replicas, which have their own copy of one name.

The ledger follows each volume's primary copy, which the first replica uses. The other copies can't be moved,
so a replica that starts on another host has left its data behind.
"""

from tests.sim.invariants.violation import Violation
from tests.sim.services import DATABASE_DIRECTORY, has_own_copy


class PinChecker:
    def __init__(self, world):
        self._world = world
        self._hosts = {}
        """The host on which each replica has run, by service name and slot."""

    def check_start(self, container):
        mounts = (mount for mount in container.plan.spec.mounts if mount.target == DATABASE_DIRECTORY)
        if not any(has_own_copy(container, mount) for mount in mounts):
            return
        replica = (container.service_name, container.slot)
        host = self._hosts.setdefault(replica, container.host)
        if host is not container.host:
            raise Violation("current-volume", f"{container} started, but its data is on {host.name}")
        for other in self._world.running:
            if (other.service_name, other.slot) == replica:
                raise Violation("single-writer", f"{container} started while {other} writes to its data")
        self._world.counts["starts on a replica's own copy"] += 1
