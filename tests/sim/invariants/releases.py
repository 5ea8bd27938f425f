"""Automatic actions on a release are bounded. They are counted from the log, so elections reset nothing."""

from collections import Counter

from shoal_common.api.states import Kind, UpdateState
from tests.sim.invariants.violation import Violation

LIMITS = {"service rollbacks": 1, "stack rollbacks": 1}


class ReleaseChecker:
    def __init__(self, world):
        self._counts = world.counts
        self._actions = {}
        """By service ID or stack name, the actions since its last release."""

    def check_entry(self, entry):
        revisions = [new for old, new in entry.get_changed(Kind.REVISION) if old is None and new is not None]
        for revision in revisions:
            if revision.options.rollback_to and not entry.commands:
                self._count(revision.stack, "stack rollbacks")
            else:
                self._actions.pop(revision.stack, None)
        for old, new in entry.get_changed(Kind.SERVICE):
            if old is not None and new is not None:
                self._check_service(old, new, is_requested=bool(entry.commands or revisions))

    def _check_service(self, old, new, *, is_requested):
        if old.state_version == new.state_version:
            return
        is_rollback = (
            new.update_status is not None and new.update_status.state is UpdateState.ROLLBACK_STARTED
        )
        if is_rollback and not is_requested and new.update_status != old.update_status:
            self._count(new.id, "service rollbacks")
        else:  # a user, a rotated secret or a dependency's update has started another release
            self._actions.pop(new.id, None)

    def _count(self, key, action):
        actions = self._actions.setdefault(key, Counter())
        actions[action] += 1
        self._counts[action] += 1
        if actions[action] > LIMITS[action]:
            raise Violation("bounded-actions", f"one release of {key} has had {actions[action]} {action}")
