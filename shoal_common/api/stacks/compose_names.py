"""Service and network names that Compose allows, but that aren't DNS labels as Swarm requires.

A project's service is always named PROJECT_KEY, so distinct keys give distinct names. Containers find the
service by its key, which is a network alias, so the full name doesn't have to resolve.
"""

import re

from shoal_common.api.network.hostnames import MAX_DNS_LABEL_LENGTH
from shoal_common.api.services.hooks import get_hook_owner_name

MAX_NAME_LENGTH = 180
"""Names become part of file names, which are limited to 255 bytes."""
DNS_LABEL = re.compile(r"[a-zA-Z0-9](?:[a-zA-Z0-9_-]*[a-zA-Z0-9])?")
_COMPOSE_NAME = re.compile(r"[a-zA-Z0-9][a-zA-Z0-9_.-]*")


def is_extended_name(name: str) -> bool:
    """Return True if a name is valid only under Compose's rules."""
    if len(name) <= MAX_DNS_LABEL_LENGTH and DNS_LABEL.fullmatch(name):
        return False
    return len(name) <= MAX_NAME_LENGTH and bool(_COMPOSE_NAME.fullmatch(name))


def is_extended_service_name(name: str, stack: str) -> bool:
    """Like `is_extended_name`, but the name must be in its stack's namespace and not that of a hook.

    The prefix prevents a service from answering for a public domain on a shared network.
    """
    has_prefix = name.startswith(f"{stack}_") and "." not in stack
    return has_prefix and get_hook_owner_name(name) == name and is_extended_name(name)
