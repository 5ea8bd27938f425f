"""The planner's read-only view of the API, and the error that rejects a manifest.

A manager implements `PlannerApi` by calling its own handlers
(`node_agent.docker_api.resources.stacks.planner_api`). `HttpApi` serves `project run`, which
plans on the client.
"""

from collections.abc import Sequence
from typing import Protocol
lazy import builtins

from shoal.client.connection.client import Client, Filters, Headers, Json, Query
from shoal.client.errors import ApiError, CliError
from shoal.client.util.parallel import start_parallel
lazy from shoal.client.context import ClientContext

Lookup = tuple[str, Headers | None]
"""The path and headers of a GET request."""


class PlanError(CliError):
    """The manifest cannot be deployed. The planner reports this as the plan's rejection."""

    def __init__(self, message: str, *, code: str, **details: object) -> None:
        super().__init__(message)
        self.error_code, self.details = code, details


class PlannerApi(Protocol):
    """Requests that change nothing. An error response raises ApiError."""

    def get(self, path: str, query: Query | None = None, *, headers: Headers | None = None) -> Json: ...

    def list(self, path: str, filters: Filters | None = None, **query: object) -> builtins.list[Json]: ...

    def post(self, path: str, body: Json = None, query: Query | None = None) -> Json:
        """Send a query that is too large for a URL, such as a dry run."""
        ...

    def get_all(self, lookups: Sequence[Lookup]) -> Sequence[Json | CliError]:
        """Send the requests concurrently, and return the response or error of each."""
        ...


class HttpApi:
    """`PlannerApi` over a client's connection."""

    def __init__(self, context: ClientContext) -> None:
        self._context = context

    def get(self, path: str, query: Query | None = None, *, headers: Headers | None = None) -> Json:
        return self._context.client.get(path, query, headers=headers)

    def list(self, path: str, filters: Filters | None = None, **query: object) -> builtins.list[Json]:
        return self._context.client.list(path, filters, **query)

    def post(self, path: str, body: Json = None, query: Query | None = None) -> Json:
        return self._context.client.post(path, body, query)

    def get_all(self, lookups: Sequence[Lookup]) -> Sequence[Json | CliError]:
        if len(lookups) < 2:
            return [_get_or_error(self._context.client, lookup) for lookup in lookups]
        numbered = {str(number): lookup for number, lookup in enumerate(lookups)}

        def fetch(number: str) -> Json | CliError:
            with self._context.open_client() as client:
                return _get_or_error(client, numbered[number])

        with start_parallel([*numbered], fetch) as get_result:
            return [get_result(number) for number in numbered]


def _get_or_error(client: Client, lookup: Lookup) -> Json | CliError:
    try:
        return client.get(lookup[0], headers=lookup[1])
    except CliError as error:
        return error


def is_transient(error: ApiError) -> bool:
    """Return True if the error says nothing about the manifest, so that a retry may succeed."""
    return error.status >= 500 and error.status != 501
