"""Decides which images a team may newly use. Pure.

A node runs an image that it already has without asking a registry. Unless the team has run it, an image that
was built, loaded or pulled with a login is therefore available only if a registry offers it to the member
too. An upload is confined to its stack.

Nodes tell where their images came from. The services tell too, which covers a node that doesn't answer.
`node_agent.docker_api.teams.image_access` asks the nodes and the registries.
"""

import enum
import re
from collections.abc import Collection, Iterator, Sequence
from typing import NamedTuple

from manager.access.teams.scope import Scope, get_object_stack, get_teams, resolve_stack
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


class ClaimKind(enum.Enum):
    BUILD = enum.auto()
    """Built for another project."""
    LOCAL = enum.auto()
    """Built or loaded by an administrator, as far as the nodes know."""
    PRIVATE = enum.auto()


class Claim(NamedTuple):
    """A reason to believe that an image is someone else's. A registry that admits the user overrides it."""

    sources: frozenset[str]
    """The references that a registry may confirm."""
    kind: ClaimKind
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


def list_team_images(snapshot: Snapshot, scope: Scope) -> set[str]:
    """Return the images that the user's teams run or have run. `snapshot` must be unfiltered."""
    kept = get_teams(snapshot.cluster).images
    images = {image for team in scope.deploy_teams for image in kept.get(team.name, ())}
    for service in snapshot.services.values():
        if scope.can_modify(get_object_stack(snapshot.cluster, service)):
            images.update(image for image, _ in _iter_past_images(service))
    return images


def iter_local_images(service: Service) -> Iterator[str]:
    """Yield the service's images that may be in no registry and are not builds, newest first."""
    for image, is_from_nodes in _iter_past_images(service):
        if (is_from_nodes or not image_digest(image)) and not has_build_tag(strip_digest(image)):
            yield image


def is_among(image: str, references: Collection[str]) -> bool:
    """Return True if one of the references has the image's ID, or else its name and no pin.

    A pin says nothing about what its tag refers to now.
    """
    if digits := _parse_id(image):
        return any(_parse_id(other).startswith(digits) for other in references)
    name = normalize_image_name(image)
    return any(normalize_image_name(other) == name and not _parse_id(other) for other in references)


def find_claims(
    snapshot: Snapshot, scope: Scope, use: ImageUse, copies: Sequence[ImageOffer], own: Collection[str]
) -> set[Claim]:
    """Return what a registry must override. Raises Forbidden for another stack's upload.

    `copies` are what the reference resolves to on the nodes, and `own` are the team's images. `snapshot`
    must be unfiltered.
    """
    for copy in copies:
        if copy.upload_name and not is_upload_of(use.stack, copy.upload_name):
            raise Forbidden(
                f"image {use.image} was uploaded for another stack. Build it in stack {use.stack} with "
                "`shoal up`",
                code="permission_denied",
                image=use.image,
            )
    owned = {_identify(copy) for copy in copies if is_among(copy.id, own)}
    others = [copy for copy in copies if _identify(copy) not in owned]
    # An incomplete copy has no labels, so a complete one with the same ID speaks for it.
    described = {copy.id for copy in copies if copy.layers}
    others = [copy for copy in others if copy.layers or copy.id not in described]
    if is_among(use.image, own) or (copies and not others):
        return set()
    pulled = {_identify(copy) for copy in copies if copy.origin.is_pulled}
    claims = {*_iter_service_claims(snapshot, scope, use.image, is_on_a_node=bool(copies))}
    for copy in (copy for copy in others if not copy.upload_name):
        claims.update(
            _iter_node_claims(snapshot, scope, use.image, copy, is_pulled=_identify(copy) in pulled)
        )
    return claims


def _identify(copy: ImageOffer) -> object:
    """Different types of image store give the same image different IDs."""
    return (copy.layers, copy.created) if copy.layers else copy.id


def _iter_service_claims(
    snapshot: Snapshot, scope: Scope, wanted: str, *, is_on_a_node: bool
) -> Iterator[Claim]:
    digits, name, repository = _parse_id(wanted), normalize_image_name(wanted), get_full_repository(wanted)
    for service in snapshot.services.values():
        if scope.can_modify(get_object_stack(snapshot.cluster, service)):
            continue
        for image, is_from_nodes in _iter_past_images(service):
            is_same = _parse_id(image).startswith(digits) if digits else normalize_image_name(image) == name
            # Any tag counts, or else a service could wait for the next version to be built.
            is_related = is_same or (not digits and get_full_repository(image) == repository)
            if is_same and is_from_nodes and has_build_tag(strip_digest(image)):
                yield Claim(frozenset(), ClaimKind.BUILD)
            elif is_same and not is_from_nodes and _can_be_private(image) and get_saved_login(service, image):
                yield Claim(frozenset(filter(_has_name, (image, wanted))), ClaimKind.PRIVATE)
            elif is_from_nodes and not is_on_a_node and is_related:
                yield Claim(frozenset(filter(_has_name, [image if digits else wanted])), ClaimKind.LOCAL)


def _iter_node_claims(
    snapshot: Snapshot, scope: Scope, image: str, copy: ImageOffer, *, is_pulled: bool
) -> Iterator[Claim]:
    origin, digits = copy.origin, _parse_id(image)
    sources = frozenset(origin.repo_digests)
    project = origin.project or (
        origin.compose_project if list_owners(snapshot, origin.compose_project) else ""
    )
    if project and not scope.can_modify(project):
        yield Claim(sources, ClaimKind.BUILD)
        return
    if not project and not is_pulled:
        # A registry that has the name may have another image. Its word on the ID is that of whoever runs it.
        is_registry_pin = digits and _has_name(image) and digits not in copy.id
        kind = ClaimKind.PRIVATE if origin.has_login else ClaimKind.LOCAL
        yield Claim(sources | ({image} if is_registry_pin else set()), kind)
        return
    if origin.has_login:
        # The team's build may be named after a private repository. Without a build tag, it was pulled.
        is_built = bool(project) and has_build_tag(strip_digest(image))
        may_be_private = not is_built and any(map(_can_be_private, (image, *sources)))
    else:
        may_be_private = not project and bool(sources) and all(map(_can_be_private, sources))
    if may_be_private:
        # No registry knows an image by its ID, unless that is also its digest.
        is_in_registry = not digits or not sources or digits in "".join(sources)
        names = {image} if is_in_registry and _has_name(image) else set()
        yield Claim(sources | names, ClaimKind.PRIVATE, is_certain=origin.has_login)


def explain_denial(use: ImageUse, claim: Claim, *, is_refused: bool) -> Forbidden:
    """`is_refused` is False if no registry gave an answer."""
    # The manager may have added the pin. With it, a member's own registry could claim to have the image.
    image = strip_digest(use.image) or use.image
    if claim.kind is ClaimKind.BUILD:
        problem = "was built for a stack that is not yours. Build it in your stack, or use a registry"
    elif claim.kind is ClaimKind.LOCAL:
        problem = (
            "is not one of your team's images, and no registry confirmed that you can pull it. Ask an "
            "administrator to deploy it once in one of your stacks, or use a registry"
        )
    elif is_refused:
        problem = "is private, and its registry denied you access. Log in to it, and deploy with that login"
    else:
        problem = (
            "was pulled with a login, and its registry did not confirm your access. Try again when the "
            "registry is available"
        )
    return Forbidden(f"image {image} {problem}", code="permission_denied", image=image)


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
