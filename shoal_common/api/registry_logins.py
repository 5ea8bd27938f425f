"""Registry logins: which registry each one belongs to, and how several share one X-Registry-Auth value. Pure.

A login belongs to the registry in its `serveraddress`, or else to that of the image that it came with. A
value without a password or token, which Docker's clients send if the user isn't logged in, is no login.

A service can need several logins: for its image, for its hooks, and for the images of earlier versions. The
value then has an additional key with all of them, by registry. Docker ignores that key, and still finds the
login for the service's image in the usual fields.
"""

import base64
import json
import re
from collections.abc import Iterable, Mapping
from typing import Any

from shoal_common.text.registries import normalize_registry, split_domain
lazy from shoal_common.api.objects import Service

_ALL_LOGINS = "shoal-logins"
_SECRET_FIELDS = ("password", "auth", "identitytoken", "registrytoken")


def get_registry(image: str) -> str:
    """Return the canonical name of an image's registry."""
    return normalize_registry(split_domain(image)[0])


def parse_logins(auth: str, image: str) -> dict[str, str]:
    """Split the value that came with `image` into single logins, by registry."""
    if not auth:
        return {}
    fields = _decode(auth)
    if fields is not None and isinstance(logins := fields.get(_ALL_LOGINS), dict):
        return {registry: login for registry, login in logins.items() if _is_login(login)}
    return {_get_server(auth) or get_registry(image): auth} if _is_login(auth) else {}


def format_logins(logins: Mapping[str, str], image: str, *, is_only_registry: bool = True) -> str:
    """Return the value that `parse_logins` splits into these logins.

    Unless `is_only_registry`, that also holds after a rollback has replaced `image`.
    """
    logins = {registry: login for registry, login in logins.items() if _is_login(login)}
    own = logins.get(get_registry(image), "")
    if not logins or (parse_logins(own, image) == logins and (is_only_registry or _get_server(own))):
        return own
    fields = {**(_decode(own) or {}), _ALL_LOGINS: logins}
    return base64.urlsafe_b64encode(json.dumps(fields, sort_keys=True).encode()).decode()


def select_login(auth: str, image: str) -> str:
    """Return the login for `image` from the value that came with it, or an empty string."""
    return parse_logins(auth, image).get(get_registry(image), "")


def get_saved_logins(service: Service) -> dict[str, str]:
    return parse_logins(service.registry_auth, service.spec.task_template.container.image)


def get_saved_login(service: Service, image: str) -> str:
    """Return the only login of the service that may be sent to the image's registry, or an empty string."""
    return get_saved_logins(service).get(get_registry(image), "") if service.registry_auth else ""


def _list_registries(service: Service) -> set[str]:
    """Return the registries of the service's image and of its hooks."""
    hooks = (hook.image for hook in service.extensions.pre_start if hook.image)
    return set(map(get_registry, (service.spec.task_template.container.image, *hooks)))


def merge_saved_logins(services: Iterable[Service]) -> dict[str, str]:
    """Return the logins that the services use, by registry. The service that changed last prevails."""
    return {
        registry: login
        for service in sorted(services, key=lambda service: (service.version, service.id))
        for registry, login in get_saved_logins(service).items()
        if service.hook_run is None and registry in _list_registries(service)
    }


def is_well_formed(auth: str) -> bool:
    return re.fullmatch(r"[\w+/=-]*", auth, re.ASCII) is not None and _decode(auth) is not None


def _is_login(auth: object) -> bool:
    # The value becomes an HTTP header.
    if not auth or not isinstance(auth, str) or not (auth.isascii() and auth.isprintable()):
        return False
    fields = _decode(auth)
    return fields is None or any(map(fields.get, _SECRET_FIELDS))  # the engine reports a malformed one


def _get_server(auth: str) -> str:
    return normalize_registry(str((_decode(auth) or {}).get("serveraddress") or ""))


def _decode(auth: str) -> dict[str, Any] | None:
    """Return None if the value is malformed. As in Docker, the padding and the case of keys don't matter."""
    try:
        fields = json.loads(base64.urlsafe_b64decode(auth + "=" * (-len(auth) % 4)))
    except ValueError, RecursionError:
        return None
    return {key.lower(): value for key, value in fields.items()} if isinstance(fields, dict) else {}
