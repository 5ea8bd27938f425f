"""The cluster setting that decides how much data a drain moves with a task without being asked to."""

from shoal_common.api.specs import Labels
from shoal_common.text.units import parse_size

CARRY_LIMIT_LABEL = "io.shoal.carry-limit"
DEFAULT_CARRY_LIMIT = "5GB"


def parse_carry_limit(labels: Labels) -> int:
    """Return the limit in bytes for the volumes that move together. Raises ValueError."""
    try:
        return parse_size(labels.get(CARRY_LIMIT_LABEL) or DEFAULT_CARRY_LIMIT)
    except ValueError:
        raise ValueError(
            f"invalid value {labels[CARRY_LIMIT_LABEL][:80]!r} for label {CARRY_LIMIT_LABEL}: expected a "
            "size such as 500MB or 20GB, or 0 to carry nothing"
        ) from None
