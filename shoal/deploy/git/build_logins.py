"""Registry logins for the base images of a sync's builds, which no service would save.

A login is stored and used only if the registry accepts it, so an expired token never breaks a working build.
"""

import base64
import json
from collections.abc import Iterable, Mapping

from shoal.client.context import ClientContext
from shoal.client.errors import ApiError
from shoal.client.images.digests import build_distribution_request, with_default_tag
from shoal.client.images.registry_auth import (
    AUTH_CONFIG_ENV,
    get_auth_server,
    load_auth_header,
    read_env_auth_config,
)
from shoal_common.api.registry_logins import get_registry, select_login


def collect_build_logins(context: ClientContext, images: Iterable[str]) -> dict[str, str]:
    """On the client, return the user's working logins for the images, by registry."""
    return {
        get_registry(image): login
        for image in images
        if (login := select_login(load_auth_header(context, image), image))
        if _is_accepted(context, image, login)
    }


def fetch_build_environment(
    context: ClientContext, images: Iterable[str], stored: Mapping[str, str]
) -> dict[str, str]:
    """On the leader, return the variable that gives the builder the logins that root lacks."""
    own, auths = context.fork(), {}  # a fork has only root's logins, and opens no connection for them
    for image in images:
        sources = (stored, context.offered_logins, context.saved_logins)
        logins = [login for source in sources if (login := source.get(get_registry(image)))]
        if not logins or _is_accepted(context, image, load_auth_header(own, image)):
            continue
        if login := next((login for login in logins if _is_accepted(context, image, login)), ""):
            fields = json.loads(base64.urlsafe_b64decode(f"{login}=="))
            auths[get_auth_server(image)] = {name.lower(): value for name, value in fields.items()}
    if not auths:
        return {}
    return {AUTH_CONFIG_ENV: json.dumps({"auths": read_env_auth_config(context).get("auths", {}) | auths})}


def _is_accepted(context: ClientContext, image: str, login: str) -> bool:
    path, headers = build_distribution_request(with_default_tag(image), login)
    try:
        context.client.get(path, headers=headers)
    except ApiError:
        return False
    return True
