"""`/shoal/stacks/{name}/images`. A request names a stack, and can reach only that stack's uploads."""

import logging
from collections.abc import Sequence

from manager.access.teams.scope import Scope
from node_agent.docker_api.http.audit_context import AUDIT_ACTOR
from node_agent.docker_api.http.messages import ApiRequest, ApiResponse, json_response
from node_agent.docker_api.http.routing import Route
from node_agent.docker_api.resources.project_files import authorize_stack
from node_agent.docker_api.resources.shared_images import SharedImages
from node_agent.docker_api.uploads.store import UploadStore
from shoal_common.api.errors import Forbidden, NotFound
from shoal_common.api.images.images import has_build_tag
from shoal_common.api.images.uploads import UPLOAD_PREFIX, format_upload_repository

log = logging.getLogger("shoal.accounts")


class ImageUploadHandlers:
    def __init__(self, store: UploadStore, member: Scope | None = None) -> None:
        """`member` is None for administrators."""
        self._store, self._member = store, member

    def routes(self) -> Sequence[Route]:
        return (
            Route("POST", "/shoal/stacks/{name}/images", self.upload, role="deploy"),
            Route("POST", "/shoal/stacks/{name}/images/{tag}/reuse", self.reuse, role="deploy"),
        )

    async def upload(self, request: ApiRequest) -> ApiResponse:
        name = await self._store.add(authorize_stack(request, self._member), request.body.stream())
        log.info("%s uploaded image %s", AUDIT_ACTOR.get(), name)
        return json_response({"Image": name})

    async def reuse(self, request: ApiRequest) -> ApiResponse:
        stack, tag = authorize_stack(request, self._member), request.params["tag"]
        name = f"{format_upload_repository(stack)}:{tag}"
        if not await self._store.reuse(name):
            raise NotFound(f"image {name} not found", code="not_found", kind="image", name=name)
        return json_response({"Image": name})


class UploadPins:
    """Lets a member's plan pin an upload to its ID and platform, like any build. Other images stay hidden."""

    def __init__(self, images: SharedImages, member: Scope) -> None:
        self._images, self._member = images, member

    def routes(self) -> Sequence[Route]:
        return (Route("GET", "/shoal/images/{name:*}/pinned", self.inspect, role="deploy"),)

    async def inspect(self, request: ApiRequest) -> ApiResponse:
        name = request.params["name"]
        repository = name.rpartition(":")[0]
        # The repository of a stack with an unusual name doesn't spell it out.
        stacks = filter(
            self._member.can_modify, (repository.removeprefix(UPLOAD_PREFIX), *self._member.writable_patterns)
        )
        if not has_build_tag(name) or repository not in map(format_upload_repository, stacks):
            raise Forbidden(
                "permission denied: team members can look up only the uploads of their stacks",
                code="permission_denied",
                required_role="admin",
            )
        return await self._images.inspect_pinned(request)
