"""Prune handlers that remove unused engine objects but never swarm-managed ones.

As in Docker, a manager also prunes unused cluster networks.
"""

from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from typing import Any, NamedTuple
from urllib.parse import urlencode

from node_agent.docker_api.http.filters import Filters
from node_agent.docker_api.http.messages import (
    ApiRequest,
    ApiResponse,
    EnginePassthrough,
    Response,
    json_response,
    parse_engine_list,
    to_api_response,
)
from node_agent.docker_api.http.timestamps import parse_timestamp
from node_agent.docker_api.passthrough.engine_emulations import is_anonymous
from node_agent.docker_api.passthrough.volume_usage import is_guarded, remove_volumes
from shoal_common.aio.clock import Clock
from shoal_common.api.errors import NotSupported, ShoalError, Unavailable
from shoal_common.api.specs import SECOND
from shoal_common.api.storage.volumes import STICKY_LABEL
from worker.data_plane.plan.object_names import NETWORK_LABEL
from worker.engines.docker.client import EngineClient, quote_path_segment
from worker.engines.docker.responses import EngineResponse
from worker.interfaces import CLUSTER_LABEL
lazy from manager.store.snapshot import Snapshot
lazy from shoal_common.api.objects import Network

_DANGLING = urlencode({"filters": '{"dangling":{"true":true}}'})
ANONYMOUS_PRUNE_VERSION = (1, 42)
"""From this API version on, named volumes are pruned only with the `all` filter."""


class PrunableKind(NamedTuple):
    """How to list, remove and report the unused objects of one kind."""

    cluster_label: str
    """Label of swarm-managed objects, which are never pruned."""
    list_path: str
    list_query: str
    podman_query: str
    """`list_query` without the filters that Podman rejects."""
    delete_path: str
    report_field: str
    """Response field that lists the removed objects."""
    name_field: str
    """Object field that identifies it in the report."""


CONTAINERS = PrunableKind(
    CLUSTER_LABEL,
    "/containers/json",
    urlencode({"all": "1", "size": "1", "filters": '{"status":{"created":true,"exited":true,"dead":true}}'}),
    urlencode({"all": "1", "size": "1", "filters": '{"status":{"created":true,"exited":true}}'}),
    "/containers",
    "ContainersDeleted",
    "Id",
)
NETWORKS = PrunableKind(
    NETWORK_LABEL,
    "/networks",
    urlencode({"filters": '{"dangling":{"true":true},"type":{"custom":true}}'}),
    _DANGLING,
    "/networks",
    "NetworksDeleted",
    "Name",
)


class PruneCriteria(NamedTuple):
    """Selects the unused objects to prune."""

    filters: Filters
    created_before: int | None = None
    """Unix nanoseconds, or None for any age."""

    def matches(self, labels: Mapping[str, str] | None, created_at: int) -> bool:
        """Return True if an object with these labels and creation time (Unix nanoseconds) is selected."""
        if self.created_before is not None and created_at >= self.created_before:
            return False
        return self.filters.matches_labels(labels) and not self.filters.is_excluded(labels)


ClusterPruner = Callable[[PruneCriteria], Awaitable[Sequence[str]]]
"""Prunes cluster objects that the engine does not know about, and returns their names."""


async def _prune_nothing(_: PruneCriteria) -> Sequence[str]:
    return ()


# -- containers and networks ---------------------------------------------------------------------------------
def make_prune_handler(
    kind: PrunableKind, client: EngineClient, clock: Clock, *, prune_cluster: ClusterPruner = _prune_nothing
) -> Callable[[ApiRequest], Awaitable[Response]]:
    """Return the prune handler for `kind`."""

    async def prune(request: ApiRequest) -> Response:
        filters = request.query.get_filters("label", "label!", "until")
        cutoffs = [parse_timestamp(text, now=clock.wall(), name="until") for text in filters.get("until")]
        criteria = PruneCriteria(filters, min(cutoffs, default=None))
        # Docker spares only objects that match every `label!`, so adding the cluster label to the client's
        # would protect fewer objects.
        if "label!" in filters:
            return await _prune_individually(kind, client, criteria, await prune_cluster(criteria))

        async def merge_reports(reply: EngineResponse) -> ApiResponse:
            names = await prune_cluster(criteria) if reply.ok else ()
            if not names:
                return to_api_response(reply)
            report = reply.json() or {}
            return json_response(
                {**report, kind.report_field: [*names, *(report.get(kind.report_field) or ())]}
            )

        query = urlencode({"filters": filters.with_values("label!", kind.cluster_label).encode()})
        return EnginePassthrough(query=query, transform_response=merge_reports)

    return prune


async def _prune_individually(
    kind: PrunableKind, client: EngineClient, criteria: PruneCriteria, already_deleted: Sequence[str]
) -> ApiResponse:
    """List the unused objects and remove them individually.

    Used when the engine's own prune cannot exclude swarm-managed objects. `already_deleted` is included in
    the report.
    """
    query = kind.podman_query if (await client.get_versions()).is_podman else kind.list_query
    listed = await client.request("GET", kind.list_path, query=query)
    if not listed.ok:
        return to_api_response(listed)
    deleted, reclaimed = [*already_deleted], 0
    for resource in parse_engine_list(listed):
        if not _is_prunable(resource, kind, criteria):
            continue
        removed = await client.request("DELETE", f"{kind.delete_path}/{quote_path_segment(resource['Id'])}")
        if removed.ok:
            deleted.append(resource[kind.name_field])
            reclaimed += resource.get("SizeRw") or 0
    report: dict[str, Any] = {kind.report_field: deleted or None}
    if kind is CONTAINERS:
        report["SpaceReclaimed"] = reclaimed
    return json_response(report)


def _is_prunable(resource: Mapping[str, Any], kind: PrunableKind, criteria: PruneCriteria) -> bool:
    labels, created = resource.get("Labels"), resource.get("Created", 0)
    # The engine reports Unix seconds for containers and RFC 3339 for networks.
    if isinstance(created, int):
        created_at = created * SECOND
    else:
        created_at = parse_timestamp(str(created), now=0)
    return kind.cluster_label not in (labels or {}) and criteria.matches(labels, created_at)


# -- volumes -------------------------------------------------------------------------------------------------
StickyVolumeLookup = Callable[[Sequence[str]], Awaitable[Collection[str]]]
"""Returns the sticky volumes among the given names. Raises ShoalError if no manager is reachable."""


async def no_sticky_volumes(_: Sequence[str]) -> Collection[str]:
    return ()


async def reject_native_prune(_: ApiRequest) -> Response:
    """Reject the prune routes of Podman's own API, which would delete sticky volumes."""
    raise NotSupported(
        "cannot prune through Podman's native API: it does not protect sticky volumes. Use the Docker API",
        code="podman_api_unsupported",
    )


def make_volume_prune_handler(
    client: EngineClient, lookup_sticky: StickyVolumeLookup
) -> Callable[[ApiRequest], Awaitable[Response]]:
    """Return the volume prune handler. Sticky volumes are spared, because they may hold the only copy of the
    data.

    Checking the label is not enough: a volume can become sticky after creation, and its labels are immutable.
    """

    async def prune(request: ApiRequest) -> Response:
        filters = request.query.get_filters("all", "label", "label!")
        # Without `all`, the engine spares named volumes.
        includes_named = request.version < ANONYMOUS_PRUNE_VERSION or filters.get_bool("all", default=False)
        # Include volumes in use, because their containers may be removed before the engine prunes.
        listed = await client.request("GET", "/volumes")
        if not listed.ok:
            return to_api_response(listed)
        candidates = [
            volume
            for volume in parse_engine_list(listed, "Volumes")
            if (includes_named or is_anonymous(volume))
            and PruneCriteria(filters).matches(volume.get("Labels"), 0)
        ]
        protected = {
            volume["Name"]
            for volume in candidates
            if (volume.get("Labels") or {}).get(STICKY_LABEL) == "true"
        }
        try:
            if unlabeled := [volume["Name"] for volume in candidates if volume["Name"] not in protected]:
                protected.update(await lookup_sticky(unlabeled))
        except ShoalError as error:
            # Pruning anonymous volumes must work even if no manager is reachable.
            if includes_named:
                raise Unavailable(
                    "cannot prune named volumes: failed to get the list of sticky volumes from a manager: "
                    f"{error}. Try again later, or remove volumes by name",
                    code="sticky_volumes_unknown",
                ) from error
        if not protected and not any(map(is_guarded, candidates)):
            return EnginePassthrough()
        # As in Docker, skip plugin volumes and volumes with options of their own.
        removable = [
            volume
            for volume in candidates
            if volume["Name"] not in protected
            and volume.get("Driver") == "local"
            and (is_guarded(volume) or not volume.get("Options"))
        ]
        return json_response(await remove_volumes(removable, client))

    return prune


# -- cluster networks ----------------------------------------------------------------------------------------
def select_prunable_networks(snapshot: Snapshot, criteria: PruneCriteria) -> Sequence[Network]:
    """Return the cluster networks that match `criteria`, excluding the ingress network.

    The result includes networks in use, whose removal fails.
    """
    matching = [
        network
        for network in snapshot.networks.values()
        if not network.spec.ingress
        and not network.pending_delete
        and criteria.matches(network.spec.labels, network.created_at)
    ]
    return sorted(matching, key=lambda network: network.spec.name)
