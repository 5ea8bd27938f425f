"""Finds the images in a member's command that may be another team's private ones. Pure.

A node runs an image that it already has without asking the registry. If a member names the digest of an image
that another team pulls with a login, the registry must therefore confirm the member's own access first.
"""

import re
from collections.abc import Iterator

from manager.store.snapshot import Snapshot
from shoal_common.api.commands import Command, CreateService, DeployStack, UpdateService
from shoal_common.api.objects import Service
from shoal_common.api.registry_logins import get_registry, get_saved_login, get_saved_logins, parse_logins
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.specs import ServiceSpec

_DIGEST = re.compile(r"[0-9a-f]{64}\Z")
"""Also matches an image ID, and the tag of a copy from another node."""


def find_foreign_images(snapshot: Snapshot, visible: Snapshot, command: Command) -> set[tuple[str, str]]:
    """Return each such image, with the member's login for it. `visible` is their view of `snapshot`."""
    requested = set()
    for part in command.parts if isinstance(command, DeployStack) else (command,):
        if isinstance(part, CreateService | UpdateService):
            logins = parse_logins(part.registry_auth, part.spec.task_template.container.image)
            if part.id in visible.services:
                logins = get_saved_logins(visible.services[part.id]) | logins
            for digest, image in _iter_digests(part.spec, part.extensions or Extensions()):
                requested.add((digest, image, logins.get(get_registry(image), "")))
    own, private = set(), set()
    for service in snapshot.services.values() if requested else ():
        for digest, image in _iter_past_digests(service):
            if service.id in visible.services:
                own.add(digest)
            elif get_saved_login(service, image):
                private.add(digest)
    return {(image, login) for digest, image, login in requested if digest in private and digest not in own}


def _iter_past_digests(service: Service) -> Iterator[tuple[str, str]]:
    yield from _iter_digests(service.spec, service.extensions)
    for past in service.history:
        yield from _iter_digests(past.spec, past.extensions)


def _iter_digests(spec: ServiceSpec, extensions: Extensions) -> Iterator[tuple[str, str]]:
    for image in (spec.task_template.container.image, *(hook.image for hook in extensions.pre_start)):
        if digest := _DIGEST.search(image):
            yield digest[0], image
