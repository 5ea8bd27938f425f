"""Decides which images a team may newly use. Pure.

A node runs an image that it already has without asking a registry. Another team's build, or an image that was
pulled with a login, is therefore available only if its registry admits the member too. An upload is confined
to its stack.

Nodes tell where their images came from. The services tell too, which covers a node that doesn't answer.
`node_agent.docker_api.teams.image_access` asks the nodes and the registries.
"""

import re
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from manager.access.teams.scope import Scope, get_object_stack, resolve_stack
from manager.access.teams.variables import list_owners
from manager.store.snapshot import Snapshot
from shoal_common.api.commands import Command, CreateService, DeployStack, UpdateService
from shoal_common.api.errors import Forbidden
from shoal_common.api.images.image_gc import normalize_image_name
from shoal_common.api.images.images import FROM_NODES, FROM_NODES_AUTO, ImageOffer, has_build_tag
from shoal_common.api.images.uploads import is_upload_of
from shoal_common.api.objects import Service
from shoal_common.api.registry_logins import get_saved_login, get_saved_logins, parse_logins
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.specs import ServiceSpec
from shoal_common.text.images import get_full_repository, image_digest, strip_digest
from shoal_common.text.registries import HUB

_DIGEST = re.compile(r"[0-9a-f]{64}\Z")
"""Also matches an image ID, and the tag of a copy from another node."""
_HEXADECIMAL = re.compile(r"[0-9a-f]+\Z")
"""An engine that has no image with such a name takes it for the start of an ID."""
_STABLE_ID = re.compile(r"[0-9a-f]{12,64}\Z")


class ImageUse(NamedTuple):
    """An image that a stack would run, or build from."""

    image: str
    stack: str
    logins: tuple[tuple[str, str], ...] = ()
    """Pairs of a registry and the user's login for it."""


class Claim(NamedTuple):
    """A reason to believe that an image is someone else's. A registry that admits the user overrides it."""

    sources: frozenset[str]
    """The references that a registry may confirm."""
    is_build: bool = False
    is_certain: bool = True
    """If False, nobody knows whether the pull had a login, and only a registry's refusal counts."""


def list_new_images(snapshot: Snapshot, command: Command) -> set[ImageUse]:
    """Return the images in a command, except those that their service has already had."""
    uses = set()
    for part in command.parts if isinstance(command, DeployStack) else (command,):
        if not isinstance(part, CreateService | UpdateService):
            continue
        stack = resolve_stack(snapshot.cluster, part.spec.name, part.spec.labels)
        logins, known = parse_logins(part.registry_auth, part.spec.task_template.container.image), set()
        if (service := snapshot.services.get(part.id)) and get_object_stack(
            snapshot.cluster, service
        ) == stack:
            logins = get_saved_logins(service) | logins
            known = {image for image, _ in _iter_past_images(service)}
        uses |= {
            ImageUse(image, stack, tuple(sorted(logins.items())))
            for image in _iter_images(part.spec, part.extensions or Extensions())
            if image not in known
        }
    return uses


def check_reference(use: ImageUse) -> None:
    """Raise Forbidden for an ID so short that it could come to match another image after it was checked."""
    if (digits := _parse_id(use.image)) and not _STABLE_ID.match(digits):
        raise Forbidden(
            f"image {use.image} could be the start of an image ID. Add a tag, such as {digits}:latest, or "
            "use the whole ID",
            code="permission_denied",
            image=use.image,
        )


def find_claims(snapshot: Snapshot, scope: Scope, use: ImageUse, copies: Sequence[ImageOffer]) -> set[Claim]:
    """Return what a registry must override. Raises Forbidden for another stack's upload.

    `copies` are what the reference resolves to on the nodes. `snapshot` must be unfiltered.
    """
    claims: set[Claim] = set()
    for copy in copies:
        if copy.upload_name and not is_upload_of(use.stack, copy.upload_name):
            raise Forbidden(
                f"image {use.image} was uploaded for another stack. Build it in stack {use.stack} with "
                "`shoal up`",
                code="permission_denied",
                image=use.image,
            )
        if not copy.upload_name:
            claims.update(_iter_node_claims(snapshot, scope, use.image, copy))
    digits, name = _parse_id(use.image), normalize_image_name(use.image)
    for service in snapshot.services.values():
        for image, is_from_nodes in _iter_past_images(service):
            is_same = _parse_id(image).startswith(digits) if digits else normalize_image_name(image) == name
            if not is_same and image != use.image:
                continue
            if scope.can_modify(get_object_stack(snapshot.cluster, service)):
                # The team already runs it. Its pin says nothing about what the tag refers to now.
                if digits or image == use.image:
                    return set()
            elif is_from_nodes and has_build_tag(strip_digest(image)):
                claims.add(Claim(frozenset(), is_build=True))
            elif not is_from_nodes and _can_be_private(image) and get_saved_login(service, image):
                claims.add(Claim(frozenset(filter(_has_name, (image, use.image)))))
    return claims


def _iter_node_claims(snapshot: Snapshot, scope: Scope, image: str, copy: ImageOffer) -> Iterator[Claim]:
    origin = copy.origin
    sources = frozenset(origin.repo_digests)
    project = origin.project or (
        origin.compose_project if list_owners(snapshot, origin.compose_project) else ""
    )
    if project and not scope.can_modify(project):
        yield Claim(sources, is_build=True)
        return
    if origin.has_login:
        # The team's build may be named after a private repository. Without a build tag, it was pulled.
        is_built = bool(project) and has_build_tag(strip_digest(image))
        may_be_private = not is_built and any(map(_can_be_private, (image, *sources)))
    else:
        may_be_private = not project and bool(sources) and all(map(_can_be_private, sources))
    if may_be_private:
        # No registry knows an image by its ID, unless that is also its digest.
        is_in_registry = not (digits := _parse_id(image)) or not sources or digits in "".join(sources)
        names = {image} if is_in_registry and _has_name(image) else set()
        yield Claim(sources | names, is_certain=origin.has_login)


def explain_denial(use: ImageUse, claim: Claim, *, is_refused: bool) -> Forbidden:
    """`is_refused` is False if no registry gave an answer."""
    if claim.is_build:
        problem = "was built for a stack that is not yours. Build it in your stack, or use a registry"
    elif is_refused:
        problem = "is private, and its registry denied you access. Log in to it, and deploy with that login"
    else:
        problem = (
            "was pulled with a login, and its registry did not confirm your access. Try again when the "
            "registry is available"
        )
    return Forbidden(f"image {use.image} {problem}", code="permission_denied", image=use.image)


def _can_be_private(image: str) -> bool:
    """Return False for the name of an official image, which anyone can pull."""
    return not get_full_repository(image).startswith(f"{HUB}/library/")


def _has_name(image: str) -> bool:
    return bool(strip_digest(image)) and not _HEXADECIMAL.match(image)


def _parse_id(image: str) -> str:
    """Return the digits by which a node may resolve the reference, whatever name it includes."""
    target = image_digest(image) or image
    if target.startswith("sha256:") or _HEXADECIMAL.match(target):
        return target.removeprefix("sha256:")
    return digest[0] if (digest := _DIGEST.search(target)) else ""


def _iter_past_images(service: Service) -> Iterator[tuple[str, bool]]:
    """Yield each image, and whether it is copied from nodes."""
    versions = (
        (service.spec, service.extensions),
        *((past.spec, past.extensions) for past in service.history),
    )
    for spec, extensions in versions:
        for image in _iter_images(spec, extensions):
            yield image, extensions.image_from in (FROM_NODES, FROM_NODES_AUTO)


def _iter_images(spec: ServiceSpec, extensions: Extensions) -> Iterator[str]:
    return filter(None, (spec.task_template.container.image, *(hook.image for hook in extensions.pre_start)))
