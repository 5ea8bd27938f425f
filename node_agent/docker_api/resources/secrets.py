"""`/secrets` and `/configs`, which share the same endpoints.

Secret data is never returned, so clients post back specs without data. Such a spec leaves the data unchanged.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from manager.queries.services.secret_versions import find_held_back_services
from manager.secrets.secret_consumers import iter_secret_consumers
from manager.store.snapshot import Snapshot
from manager.web.routes import get_traefik_config_names
from node_agent.docker_api.http.filters import Filters
from node_agent.docker_api.http.messages import (
    MAX_SECRET_BODY_BYTES,
    ApiRequest,
    ApiResponse,
    json_response,
    no_content,
)
from node_agent.docker_api.http.routing import Route
from node_agent.docker_api.resources.interfaces import Swarm
from node_agent.docker_api.resources.lists import encode_list_response
from node_agent.docker_api.resources.removal import remove_object
from node_agent.docker_api.resources.requests import (
    decode_body,
    objects_by_id,
    parse_version_param,
    reject_future_version,
    resolve_object,
    sort_by_creation,
)
from node_agent.docker_api.resources.secret_versions import parse_renewal, versions_to_json
from node_agent.docker_api.resources.views import views
from shoal_common.api.commands import (
    Command,
    CreateConfig,
    CreateSecret,
    UpdateConfigObject,
    UpdateSecret,
)
from shoal_common.api.errors import TooLarge
from shoal_common.api.objects import Config, Secret
from shoal_common.api.specs import ConfigSpec, SecretSpec
from shoal_common.api.states import Kind

_MAX_DATA_BYTES = {Kind.SECRET: 512_000, Kind.CONFIG: 1_024_000}
"""Size limits that the managers enforce."""
_VIEWS: dict[Kind, Callable[[Any], dict[str, Any]]] = {
    Kind.SECRET: views.secret_to_json,
    Kind.CONFIG: views.config_to_json,
}


class SecretConfigHandlers:
    """Handlers for either `/secrets` or `/configs`, depending on `kind`."""

    def __init__(self, swarm: Swarm, kind: Kind) -> None:
        self._swarm = swarm
        self._kind = kind
        self._view = _VIEWS[kind]

    def routes(self) -> Sequence[Route]:
        base_path = f"/{self._kind}s"
        return (
            Route("GET", base_path, self.list, role="view"),
            Route("POST", f"{base_path}/create", self.create, role="deploy"),
            Route("GET", f"{base_path}/{{id}}", self.inspect, role="view"),
            Route("POST", f"{base_path}/{{id}}/update", self.update, role="deploy"),
            Route("DELETE", f"{base_path}/{{id}}", self.remove, role="deploy"),
            Route("GET", f"/shoal{base_path}/{{id}}/versions", self.versions, role="view"),
        )

    async def list(self, request: ApiRequest) -> ApiResponse:
        """List the secrets or configs that match Docker's filters, in creation order."""
        filters = request.query.get_filters("id", "name", "names", "label")
        snapshot = await self._swarm.read()
        consumers = _find_consumers(snapshot, self._kind)
        items = sort_by_creation(objects_by_id(snapshot, self._kind).values())
        item_views = (
            _add_consumers(self._describe(snapshot, item), consumers)
            for item in items
            if _matches(item, filters)
        )
        return await encode_list_response(item_views, snapshot)

    async def inspect(self, request: ApiRequest) -> ApiResponse:
        """Inspect a secret or config. Secret data is omitted."""
        snapshot = await self._swarm.read()
        item = resolve_object(snapshot, self._kind, request.params["id"])
        consumers = _find_consumers(snapshot, self._kind)
        return json_response(_add_consumers(self._describe(snapshot, item), consumers))

    def _describe(self, snapshot: Snapshot, item: Secret | Config) -> dict[str, Any]:
        view = self._view(item)
        if item.versions.number > 1 and (held := [*find_held_back_services(snapshot, self._kind, item.id)]):
            view["Shoal"]["OldVersions"] = {service.spec.name: version for service, version in held}
        return view

    async def versions(self, request: ApiRequest) -> ApiResponse:
        """List the stored versions, newest first."""
        snapshot = await self._swarm.read()
        item = resolve_object(snapshot, self._kind, request.params["id"])
        return json_response(versions_to_json(snapshot, self._kind, item))

    async def create(self, request: ApiRequest) -> ApiResponse:
        # Generate the ID here so that the leader can deduplicate retries.
        object_id = self._swarm.generate_id()
        command: Command
        if self._kind is Kind.SECRET:
            command = CreateSecret(id=object_id, spec=await self._read_spec(request, SecretSpec))
        else:
            command = CreateConfig(id=object_id, spec=await self._read_spec(request, ConfigSpec))
        outcome = await self._swarm.execute(command)
        return json_response({"ID": outcome.id}, status=201)

    async def update(self, request: ApiRequest) -> ApiResponse:
        """Update the labels and, with the Shoal extension `renew=true`, the data.

        As in Docker, the response has no body, unless there are warnings.
        """
        version, renewal = parse_version_param(request, self._kind.value), parse_renewal(request)
        item = resolve_object(await self._swarm.read(), self._kind, request.params["id"])
        reject_future_version(version, item.version, f"{self._kind} {item.spec.name}")
        common = {
            "request_id": self._swarm.generate_id(),
            "id": item.id,
            "version": version,
            "renewal": renewal,
        }
        command: Command
        if self._kind is Kind.SECRET:
            command = UpdateSecret(spec=await self._read_spec(request, SecretSpec), **common)
        else:
            command = UpdateConfigObject(spec=await self._read_spec(request, ConfigSpec), **common)
        outcome = await self._swarm.execute(command)
        if not outcome.warnings:
            return ApiResponse(status=200)
        return json_response({"Warnings": outcome.warnings})

    async def _read_spec[T](self, request: ApiRequest, spec_type: type[T]) -> T:
        """Read the spec from the request body.

        An oversized body is reported as a data size error, because users don't see the request size.
        """
        try:
            return await decode_body(request, spec_type, max_bytes=MAX_SECRET_BODY_BYTES)
        except TooLarge:
            raise TooLarge(
                f"{self._kind} data must be less than {_MAX_DATA_BYTES[self._kind]} bytes. Use a volume for "
                "larger data",
                code="limit_exceeded",
                field="Data",
                limit=_MAX_DATA_BYTES[self._kind],
            ) from None

    async def remove(self, request: ApiRequest) -> ApiResponse:
        await remove_object(
            self._swarm, self._kind, request.params["id"], force=request.query.get_bool("force")
        )
        return no_content()


# -- listing -------------------------------------------------------------------------------------------------
def _matches(item: Secret | Config, filters: Filters) -> bool:
    return (
        filters.matches_prefix("id", item.id)
        and filters.matches_pattern("name", item.spec.name)
        # Docker's `names` filter matches exactly; `name` matches substrings.
        and filters.matches_exact("names", item.spec.name)
        and filters.matches_labels(item.spec.labels)
    )


def _find_consumers(snapshot: Snapshot, kind: Kind) -> Mapping[str, list[str]]:
    """Return the cluster settings and GitOps repositories that use each secret or config, by its name.

    Services are excluded: their specs already show the secrets they mount or use for HTTP ingress.
    """
    if kind is Kind.CONFIG:
        return {name: ["HTTP ingress (--traefik-files)"] for name in get_traefik_config_names(snapshot)}
    consumers: dict[str, dict[str, None]] = {}
    for reader in iter_secret_consumers(snapshot):
        if reader.kind is not Kind.SERVICE:
            consumers.setdefault(reader.secret, {})[reader.owner] = None
    return {secret: list(names) for secret, names in consumers.items()}


def _add_consumers(view: dict[str, Any], consumers: Mapping[str, list[str]]) -> dict[str, Any]:
    """Add `UsedBy` to the view of a secret or config."""
    names = consumers.get(view["Spec"]["Name"])
    if not names:
        return view
    return {**view, "Shoal": {**view.get("Shoal", {}), "UsedBy": names}}
