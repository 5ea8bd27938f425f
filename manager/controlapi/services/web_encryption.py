"""Rejects a hostname whose requests would cross between nodes in plaintext despite an encrypted network.

Only new hostnames and networks are rejected, so that a service that already has the problem can be updated.
"""

from manager.queries.nodes.plaintext import find_bypasses, get_mesh_port, is_mesh_in_use, list_members
from manager.store.snapshot import Snapshot
from manager.web.routes import translate_service
from shoal_common.api.errors import FailedPrecondition
from shoal_common.api.ingress.web import WebRoute
from shoal_common.api.objects import Service
from shoal_common.text.suggestion import Suggestion


def check_web_encryption(snapshot: Snapshot, after: Service, before: Service | None = None) -> None:
    """Raise FailedPrecondition if the service gains a hostname or a network that makes such a pair."""
    added = find_bypasses(snapshot, after, _list_routes(snapshot, after))
    if added and before is not None:
        added -= find_bypasses(snapshot, before, _list_routes(snapshot, before))
    if not added or is_mesh_in_use(snapshot) or len(list_members(snapshot)) == 1:
        return
    host, network = min(added)
    raise FailedPrecondition(
        f"cannot serve {host}: network {network} is encrypted, but the proxy would send requests for "
        f"{after.spec.name} to other nodes unencrypted. Allow {get_mesh_port(snapshot)}/udp between the "
        f"nodes, run `{Suggestion('swarm update --wireguard')}`, and try again once "
        f"`{Suggestion('status')}` no longer lists that change",
        code="wireguard_required",
        service=after.spec.name,
        network=network,
    )


def _list_routes(snapshot: Snapshot, service: Service) -> tuple[WebRoute, ...]:
    """Return the routes that a service asks for. It need not be in the snapshot."""
    web = service.extensions.web or translate_service(snapshot, service, service.spec.labels)
    return () if web is None else web.routes
