"""`/shoal/stacks/NAME/file`: a stack's stored file, and its drift since the last deploy.

The Docker CLI sends objects but no file. For stacks deployed by it or by a build before 1.0, the file is
generated from the running services.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence

import msgspec
from msgspec.structs import replace

from manager.queries.stacks.stack_compression import decompress_services
from node_agent.docker_api.http.audit_context import TEAM_USER
from node_agent.docker_api.http.messages import ApiRequest, ApiResponse, Json, json_response, no_content
from node_agent.docker_api.http.routing import Route
from node_agent.docker_api.resources.interfaces import Swarm
from node_agent.docker_api.resources.requests import describe_requester
from shoal_common.aio.lazy_import import load_modules
from shoal_common.api.commands import DeployStack, RemoveStack
from shoal_common.api.objects import DeployedService, Stack
from shoal_common.api.specs import StackSpec
from shoal_common.api.stacks.deployments import MAX_DEPLOY_BYTES
from shoal_common.api.stacks.gitops import GitOpsState
from shoal_common.api.values import Value
lazy from node_agent.docker_api.resources.stacks.service_file import ServiceFileWriter
lazy from node_agent.docker_api.resources.stacks.stack_drift import stack_file_to_json


class StackFileBody(Value, frozen=True, kw_only=True):
    """Request body that stores a deployed stack's file, or restores a previously fetched one."""

    text: str = ""
    variables: Mapping[str, str | None] = {}
    author: str = ""
    is_project: bool = False
    directory: str = ""
    env_files: tuple[str, ...] | None = None
    services: Mapping[str, DeployedService] | None = None
    following: GitOpsState | None = None
    withheld_variables: tuple[str, ...] = ()
    """Variables of the repository whose values `following` lacks."""


class StackFileHandlers:
    """Handlers for the stack file endpoints."""

    def __init__(self, swarm: Swarm, authorize: Callable[[str], Awaitable[None]] | None = None) -> None:
        """For a team member, `authorize` raises Forbidden unless they may deploy a stack."""
        self._swarm, self._authorize = swarm, authorize

    def routes(self) -> Sequence[Route]:
        path = "/shoal/stacks/{name}/file"
        return (
            Route("GET", path, self.inspect, role="view"),
            Route("POST", path, self.store, role="deploy"),
            Route("DELETE", path, self.remove, role="deploy"),
            Route("POST", "/shoal/services/{id}/file", self.write_service_change, role="deploy"),
        )

    async def inspect(self, request: ApiRequest) -> ApiResponse:
        """Return the stack file.

        `services=true` adds the services as deployed from the file, which `store` can restore.
        """
        await load_modules("node_agent.docker_api.resources.stacks.stack_drift")
        snapshot, name = await self._swarm.read(), request.params["name"]
        response = await asyncio.to_thread(stack_file_to_json, snapshot, name)  # slow for large stacks
        if request.query.get_bool("services") and name in snapshot.stacks:
            response["Services"] = msgspec.to_builtins(decompress_services(snapshot.stacks[name]))
            response |= sync_state_to_json(snapshot.stacks[name])
        return json_response(response)

    async def store(self, request: ApiRequest) -> ApiResponse:
        """Store a stack's file.

        For a GitOps stack, the response warns that the next commit will overwrite this deploy.
        """
        body, snapshot = (
            await request.json(StackFileBody, max_bytes=MAX_DEPLOY_BYTES),
            await self._swarm.read(),
        )
        name, author = (
            request.params["name"],
            body.author or describe_requester(request, snapshot, self._swarm.node_id),
        )
        stack = snapshot.stacks.get(name)
        following, stored = complete_sync_state(body, stack), None if stack is None else stack.gitops
        if following is not None:
            # The body must not decide whose rights the sync has.
            is_same = stored is not None and stored.repository == following.repository
            user = stored.administrator if stored is not None and is_same else TEAM_USER.get()
            following = replace(following, administrator=user)
        command = DeployStack(
            request_id=self._swarm.generate_id(),
            spec=StackSpec(
                name=name,
                text=body.text,
                variables=body.variables,
                author=author,
                is_project=body.is_project,
                directory=body.directory,
                env_files=body.env_files,
            ),
            services=body.services,
            following=following,
        )
        await self._swarm.execute(command)
        if following is None and body.following is not None:
            warning = (
                f"stack {name} was not reconnected to {body.following.repository.url}, because the values "
                f"of these variables were withheld: {', '.join(body.withheld_variables)}. Deploy it from "
                "the repository again, and set them"
            )
            return json_response({"Warnings": [warning]})
        if stack is None or stack.gitops is None or body.following is not None:
            return no_content()
        url = stack.gitops.repository.url
        warning = f"stack {name} is synced from {url}: the next commit will overwrite this deployment"
        return json_response({"Warnings": [warning]})

    async def write_service_change(self, request: ApiRequest) -> ApiResponse:
        await load_modules("node_agent.docker_api.resources.stacks.service_file")
        return await ServiceFileWriter(self._swarm, self._authorize).write(request)

    async def remove(self, request: ApiRequest) -> ApiResponse:
        """Delete the stored file, leaving the stack's services in place."""
        await self._swarm.execute(
            RemoveStack(request_id=self._swarm.generate_id(), name=request.params["name"])
        )
        return no_content()


def sync_state_to_json(stack: Stack) -> Json:
    """Encode a stack's sync state without the variables that may be secret. Pure.

    Any variable can be the source of a secret, so only the values that the stored file shows are included.
    """
    if stack.gitops is None:
        return {"Following": None}
    repository = stack.gitops.repository
    shown = {
        name: value for name, value in repository.variables.items() if stack.spec.variables.get(name) == value
    }
    redacted = replace(stack.gitops, repository=replace(repository, variables=shown))
    return {
        "Following": msgspec.to_builtins(redacted),
        "WithheldVariables": sorted(repository.variables.keys() - shown.keys()),
    }


def complete_sync_state(body: StackFileBody, stack: Stack | None) -> GitOpsState | None:
    """Return the body's sync state with the withheld values, or None if they are no longer stored. Pure.

    Syncing without them would deploy the next commit with empty values.
    """
    if body.following is None or not body.withheld_variables:
        return body.following
    repository = body.following.repository
    stored = None if stack is None or stack.gitops is None else stack.gitops.repository
    if (
        stored is None
        or stored.url != repository.url
        or set(body.withheld_variables) - stored.variables.keys()
    ):
        return None
    variables = {**repository.variables, **{name: stored.variables[name] for name in body.withheld_variables}}
    return replace(body.following, repository=replace(repository, variables=variables))
