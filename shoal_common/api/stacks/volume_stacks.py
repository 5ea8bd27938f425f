"""Which stack a volume was created for, when its name does not tell. No I/O.

`shop_db` can only be the volume `db` of the stack `shop`, but `shop_eu_db` may belong to `shop` or to
`shop_eu`. For such volumes, nodes report the label, and volume records and backups keep it after the stack is
removed.
"""

from collections.abc import Mapping

from shoal_common.api.services.replicas import COMPOSE_PROJECT_LABEL
from shoal_common.api.specs import STACK_LABEL

_MAX_STACK_LENGTH = 255
"""Labels have no size limit, and this one is copied into the store and into backups."""


def get_implied_stack(name: str) -> str:
    """Return the only stack that could have prefixed the name, or "" if there are none or several."""
    return name.partition("_")[0] if name.count("_") == 1 else ""


def get_labeled_stack(name: str, labels: Mapping[str, str]) -> str:
    """Return the stack or Compose project in a volume's labels, or "" if the name already implies it."""
    stack = labels.get(STACK_LABEL) or labels.get(COMPOSE_PROJECT_LABEL, "")
    return "" if stack == get_implied_stack(name) else stack[:_MAX_STACK_LENGTH]
