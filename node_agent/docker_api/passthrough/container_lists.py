"""Filter translation for `GET /containers/json`. No I/O.

The engine knows cluster networks only by their bridge names, and has no concept of tasks.
"""

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple
from urllib.parse import urlencode

from node_agent.docker_api.http.filters import Filters
from node_agent.docker_api.http.messages import Query
from worker.interfaces import CLUSTER_LABEL


class ContainerQuery(NamedTuple):
    """The query string to send to the engine, and a filter to apply to its results."""

    text: str | None
    """None to forward the original query."""
    is_task: bool | None = None
    """True for task containers only, False for other containers only, None for both."""

    def includes(self, container: Mapping[str, Any]) -> bool:
        """Return True if the container passes the `is-task` filter."""
        return self.is_task is None or self.is_task == (CLUSTER_LABEL in (container.get("Labels") or {}))


def translate_container_query(query: Query, find_bridge: Callable[[str], str | None]) -> ContainerQuery:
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
    return ContainerQuery(urlencode([*other_params, ("filters", translated.encode())]), is_task)
