"""Routing table that maps a method and path to a handler. No I/O.

Most paths start with a literal segment, so routes are indexed by their first segment.
"""

import re
from collections import defaultdict
from collections.abc import Iterable, Mapping
from functools import cache
from typing import Literal, NamedTuple
from urllib.parse import unquote

from node_agent.docker_api.http.messages import Handler


class Route(NamedTuple):
    """A routing table entry. In `pattern`, `{name}` matches one path segment and `{name:*}` one or more."""

    method: str
    pattern: str
    handler: Handler
    role: Literal["view", "deploy", "lead", "admin"] = "admin"
    """The role that a team member needs, if `build_team_routes` offers the route to members."""


class RouteMatch(NamedTuple):
    """The handler and path parameters of a matched route."""

    handler: Handler
    params: Mapping[str, str]


class Router:
    """Matches requests to routes. Literal routes take precedence, then the first matching pattern."""

    def __init__(self, routes: Iterable[Route]) -> None:
        self._literal: dict[tuple[str, str], RouteMatch] = {}
        """Routes without parameters, keyed by method and path."""
        self._patterns: dict[tuple[str, str], list[tuple[str, Handler]]] = defaultdict(list)
        """Parameterized routes, keyed by method and first segment."""
        for method, pattern, handler, _ in routes:
            if "{" not in pattern:
                self._literal.setdefault((method, pattern), RouteMatch(handler, {}))
                continue
            self._patterns[method, _first_segment(pattern)].append((pattern, handler))

    def find(self, method: str, path: str) -> RouteMatch | None:
        """Return the matching route, if any.

        `path` must still be percent-encoded, because an encoded slash does not separate segments.
        """
        if literal := self._literal.get((method, path)):
            return literal
        for pattern, handler in self._patterns.get((method, _first_segment(path)), ()):
            if match := _compile_pattern(pattern).fullmatch(path):
                return RouteMatch(
                    handler, {name: unquote(value) for name, value in match.groupdict().items()}
                )
        return None


def _first_segment(path: str) -> str:
    """Return `services` for `/services/web/update`."""
    return path.split("/", 2)[1]


@cache
def _compile_pattern(pattern: str) -> re.Pattern[str]:
    """Compile a pattern on first use. Compiling all of them would delay the daemon's startup."""
    # The split yields (literal, name, ":*" or None) triples, followed by the trailing literal.
    *parts, suffix = re.split(r"\{(\w+)(:\*)?\}", pattern)
    regex = ""
    for literal, name, wildcard in zip(parts[0::3], parts[1::3], parts[2::3], strict=True):
        segments = ".+" if wildcard else "[^/]+"
        regex += f"{re.escape(literal)}(?P<{name}>{segments})"
    return re.compile(regex + re.escape(suffix))
