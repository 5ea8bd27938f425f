"""`/shoal/stacks/NAME/repository/preview`: previews a deployment from a repository without enabling sync."""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any

from node_agent.docker_api.http.messages import ApiRequest, ApiResponse, json_response
from node_agent.docker_api.http.routing import Route
from node_agent.docker_api.resources.requests import decode_body
from shoal_common.api.stacks.gitops import Repository
from shoal_common.api.values import Value


class PreviewRequest(Value, frozen=True, kw_only=True):
    """Body of a preview request."""

    repository: Repository
    """As for `/repository`. For a Compose project, `path` may be omitted and is then auto-detected."""
    login: str = ""
    """Deploy key or token that is not yet stored in a secret."""


class GitOpsPreviewResource:
    """Preview handler. `fetch_preview` reads the repository and returns the response body."""

    def __init__(self, fetch_preview: Callable[[str, PreviewRequest], Awaitable[Mapping[str, Any]]]) -> None:
        self._fetch_preview = fetch_preview

    def routes(self) -> Sequence[Route]:
        return (Route("POST", "/shoal/stacks/{name}/repository/preview", self.preview),)

    async def preview(self, request: ApiRequest) -> ApiResponse:
        body = await decode_body(request, PreviewRequest)
        return json_response(await self._fetch_preview(request.params["name"], body))
