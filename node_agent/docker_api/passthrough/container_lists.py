"""Filter translation for `GET /containers/json`. No I/O.

The engine knows cluster networks only by their bridge names, and has no concept of tasks.
"""

from collections.abc import Callable, Iterable, Mapping
from typing import Any, NamedTuple
from urllib.parse import urlencode

from node_agent.docker_api.http.filters import Filters
from node_agent.docker_api.http.messages import Query
from worker.data_plane.plan.attachment_records import Records
from worker.interfaces import CLUSTER_LABEL


class ContainerQuery(NamedTuple):
    """The query string to send to the engine, and a filter to apply to its results."""

    text: str | None
    """None to forward the original query."""
    is_task: bool | None = None
    """True for task containers only, False for other containers only, None for both."""
    networks: frozenset[str] = frozenset()
    limit: int | None = None
    """The `network` filter and the limit, if the engine doesn't know all containers on those networks."""

    def includes(self, container: Mapping[str, Any]) -> bool:
        """Return True if a translated container passes the filters that the engine didn't apply."""
        endpoints = (container.get("NetworkSettings") or {}).get("Networks") or {}
        if self.networks and not any(
            _is_selected(self.networks, name, item.get("NetworkID") or "") for name, item in endpoints.items()
        ):
            return False
        return self.is_task is None or self.is_task == (CLUSTER_LABEL in (container.get("Labels") or {}))


def _is_selected(references: Iterable[str], name: str, network_id: str) -> bool:
    return any(reference == name or network_id.startswith(reference) for reference in references)


def translate_container_query(
    query: Query, find_bridge: Callable[[str], str | None], records: Records
) -> ContainerQuery:
    """Translate Docker's `network` (name or ID) and `is-task` filters. Raises InvalidArgument."""
    filters = Filters.parse(query.get("filters"))
    if "network" not in filters and "is-task" not in filters:
        return ContainerQuery(None)

    is_task = None
    if filters.get("is-task"):
        is_task = filters.get_bool("is-task", default=False)
    translated = filters.without("is-task")
    if networks := filters.get("network"):
        names = [find_bridge(name) or name for name in networks]
        translated = translated.without("network").with_values("network", *names)
    if is_task:
        # filter in the engine, so that `limit` counts only tasks
        translated = translated.with_values("label", CLUSTER_LABEL)
    other_params = [(name, value) for name, value in query.pairs if name != "filters"]
    released = (item for record in records.values() for item in record.released.items())
    if any(_is_selected(networks, endpoint.network_name, key) for key, endpoint in released):
        limit = int(text) if (text := query.get("limit")).isdecimal() and len(text) < 10 else 0
        # A limit also includes stopped containers.
        params = {**dict(other_params), **({"limit": "0", "all": "1"} if limit else {})}
        params["filters"] = translated.without("network").encode()
        return ContainerQuery(urlencode(params), is_task, frozenset(networks), limit or None)
    return ContainerQuery(urlencode([*other_params, ("filters", translated.encode())]), is_task)
