"""Asks the nodes and registries what `manager.access.teams.images` needs, for a member or a team's sync."""

import asyncio
from collections.abc import Iterable

from manager.access.teams.images import (
    Claim,
    ImageUse,
    check_reference,
    explain_denial,
    find_claims,
    is_among,
    list_team_images,
)
from manager.access.teams.scope import Scope
from manager.store.snapshot import Snapshot
from node_agent.docker_api.resources.images.shared_images import SharedImages
from shoal_common.aio.supervise import wait_all
from shoal_common.api.images.images import ImageOffer
from shoal_common.api.registry_logins import get_registry
from shoal_common.text.images import strip_digest

MAX_CONCURRENT_CHECKS = 8


async def check_image_access(
    images: SharedImages,
    snapshot: Snapshot,
    scope: Scope,
    uses: Iterable[ImageUse],
    *,
    everywhere: bool = True,
) -> None:
    """Raise Forbidden unless the user may use all of the images. A build sees only this node's images."""
    slots = asyncio.Semaphore(MAX_CONCURRENT_CHECKS)
    own = list_team_images(snapshot, scope)

    async def locate(image: str) -> list[ImageOffer]:
        return [location.image for location in await images.locate(image, everywhere=everywhere)]

    async def check(use: ImageUse) -> None:
        check_reference(use)
        async with slots:
            # The team may run by name what is now pinned. Only the nodes can tell that it is the same image.
            name = strip_digest(use.image)
            named = await locate(name) if name not in ("", use.image) and is_among(name, own) else []
            known = own | {copy.id for copy in named}
            claims = find_claims(snapshot, scope, use, await locate(use.image), known)
            await wait_all(_check_claim(images, use, claim) for claim in claims)

    await wait_all(map(check, sorted(uses)))


async def _check_claim(images: SharedImages, use: ImageUse, claim: Claim) -> None:
    logins = dict(use.logins)
    # An expired login is rejected even for a public image.
    attempts = {
        (source, login) for source in claim.sources for login in ("", logins.get(get_registry(source), ""))
    }
    answers = await asyncio.gather(*(images.fetch_access(*attempt) for attempt in attempts))
    is_refused = False in answers
    if not any(answers) and (claim.is_certain or is_refused):
        raise explain_denial(use, claim, is_refused=is_refused)
