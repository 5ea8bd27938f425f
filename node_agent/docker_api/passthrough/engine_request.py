"""Immutable representation of a proxied request.

Each `engine_compat` rule maps one request to another, so rules can be composed and tested without an engine.
"""

from collections.abc import Callable, Coroutine
from dataclasses import dataclass, replace
from typing import Any
from urllib.parse import urlencode

from node_agent.docker_api.http.messages import Json, Query
from worker.engines.docker.client import EngineClient


@dataclass(frozen=True, slots=True, kw_only=True)
class EngineRequest:
    """A request to be sent to the engine."""

    method: str
    path: str
    query: Query
    body: Json | None = None
    """Decoded JSON body, if a rule may need it. If None, the body is streamed unparsed."""
    media_type: str = ""
    """Overrides the response's Content-Type, unless empty."""
    follow_up: Callable[[EngineClient], Coroutine[Any, Any, None]] | None = None
    """Additional call to make once the engine has started responding."""

    @property
    def json(self) -> Json:
        return self.body or {}

    @property
    def host_config(self) -> Json:
        return self.json.get("HostConfig") or {}

    @property
    def mounts(self) -> list[Json]:
        return list(self.host_config.get("Mounts") or ())

    @property
    def endpoints(self) -> dict[str, Json]:
        """Endpoint settings, keyed by network."""
        if "EndpointConfig" in self.json:
            return {self.json.get("Container", ""): self.json["EndpointConfig"] or {}}
        networking = self.json.get("NetworkingConfig") or {}
        endpoints = networking.get("EndpointsConfig") or {}
        return {name: settings or {} for name, settings in endpoints.items()}

    def with_fields(self, **fields: object) -> EngineRequest:
        """Return a copy with the given top-level body fields set."""
        return replace(self, body={**self.json, **fields})

    def with_host_config(self, **fields: object) -> EngineRequest:
        """Return a copy with the given `HostConfig` fields set."""
        return self.with_fields(HostConfig={**self.host_config, **fields})

    def with_query(self, **parameters: str | None) -> EngineRequest:
        """Return a copy with the given query parameters set. A value of None removes the parameter."""
        # Underscores in keyword arguments stand for hyphens.
        unchanged = [pair for pair in self.query.pairs if pair[0].replace("-", "_") not in parameters]
        added = [(name.replace("_", "-"), value) for name, value in parameters.items() if value is not None]
        return replace(self, query=Query(urlencode(unchanged + added)))
