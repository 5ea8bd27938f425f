"""Sends a request to every node's engine in parallel.

Containers, images and volumes are local to an engine and absent from the swarm's state, so the manager
proxies the request to each node. A node that does not respond causes a warning and a partial result.
"""

from collections.abc import Callable

from shoal.client.connection.client import Client, Json, Query
from shoal.client.context import ClientContext
from shoal.client.errors import CliError
from shoal.client.util.names import natural_sort_key
from shoal.client.util.parallel import start_parallel
from shoal_common.api.states import NODE_LEFT_MESSAGE


def query_all_nodes(
    session: ClientContext, path: str, query: Query | None = None, *, method: str = "GET"
) -> list[tuple[str, Json]]:
    """Return (node name, response) pairs. Raises CliError if the daemon is not a manager."""
    return _ask_all_nodes(session, lambda client, node: client.request(method, node + path, query))


def query_local_volumes(session: ClientContext) -> list[tuple[str, Json]]:
    """Return each node's list of the `local` driver's volumes, with the sizes that its engine knows."""

    def fetch(client: Client, node: str) -> Json:
        # Only /system/df has sizes, but it omits the volumes with driver options, such as NFS mounts.
        measured = client.get(f"{node}/system/df", {"type": "volume"}).get("Volumes") or ()
        listed = client.get(f"{node}/volumes").get("Volumes") or ()
        local = (volume for volume in listed if volume.get("Driver") == "local")
        return {"Volumes": [*{volume["Name"]: volume for volume in (*local, *measured)}.values()]}

    return _ask_all_nodes(session, fetch)


def _ask_all_nodes(session: ClientContext, fetch: Callable[[Client, str], Json]) -> list[tuple[str, Json]]:
    """`fetch` gets the path below which the manager proxies to one node."""
    names = {}
    for node in session.client.list("/nodes"):
        if (node.get("Status") or {}).get("Message") == NODE_LEFT_MESSAGE:
            continue  # left the swarm, pending `node rm`
        # A node that has never connected has no hostname.
        names[node["ID"]] = (node.get("Description") or {}).get("Hostname") or node["ID"]

    def ask(node_id: str) -> Json:
        # A connection handles one request at a time, so each thread needs its own.
        with session.open_client() as client:
            return fetch(client, f"/shoal/nodes/{node_id}")

    responses = []
    with start_parallel(list(names), ask) as result_of:
        # Sort by name so that the order does not depend on response times.
        for node_id in sorted(names, key=lambda node_id: natural_sort_key(names[node_id])):
            name = names[node_id]
            try:
                responses.append((name, result_of(node_id)))
            except CliError as error:
                session.warn_partial(f"{name}: {error.cause}")
    return responses
