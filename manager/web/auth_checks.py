"""Detects ingress access rules that lock everyone out or can be bypassed. No I/O.

The rules are enforced on each node by `worker/data_plane/web/rules.lua`. A forward auth service is called
through its public route, so it needs a hostname without basic auth or forward auth. For cluster accounts, the
console is the auth server.
"""

from collections.abc import Iterable, Iterator

from msgspec.structs import replace

from manager.queries.services.sites import get_allocated_routes, get_allocated_site
from manager.store.service_keys import ServiceKey
from manager.store.snapshot import Snapshot
from manager.web.access_rules import explain_lost_access
from manager.web.port_moves import replaces_tasks
from manager.web.routes import get_console_hostname, get_requested_web, route_key, should_use_traefik_labels
from shoal_common.api.ingress.web import WebLogin, WebRoute, WebSite, find_forward_auth_port, is_subpath
from shoal_common.api.objects import DeployedService, Service
from shoal_common.api.states import Kind
from shoal_common.text.suggestion import Suggestion


def find_auth_errors(snapshot: Snapshot, service: Service) -> Iterator[str]:
    """Yield the configuration errors that prevent forward auth for the service."""
    yield from filter(
        None,
        (_check_auth_endpoint(snapshot, auth_config) for auth_config in _get_forward_auth_configs(service)),
    )


def warn_cluster_auth_unavailable(snapshot: Snapshot, service: Service) -> Iterator[str]:
    """Yield a warning for each error that prevents signing in with cluster accounts.

    Other auth services are not checked, since they may be deployed later in the same stack.
    """
    web = get_requested_web(snapshot, service)
    rules = () if web is None else (route.rules for route in web.routes)
    logins = dict.fromkeys(rule.login for rule in rules if rule is not None)
    for auth_config in logins:
        if (
            auth_config is not None
            and auth_config.accounts
            and (error := _check_cluster_auth(snapshot, auth_config))
        ):
            yield f"users cannot sign in to {service.spec.name}: {error}"


def find_unready_auth_services(snapshot: Snapshot, service: Service) -> Iterator[str]:
    """Yield the names of the service's forward auth services that have no ready task."""
    for auth_config in _get_forward_auth_configs(service):
        auth_service = snapshot.get_by_name(Kind.SERVICE, auth_config.service)
        if not isinstance(auth_service, Service):
            continue
        if not any(task.is_ready for task in snapshot.tasks_of(auth_service.id).values()):
            yield auth_service.spec.name


def requires_cluster_account(snapshot: Snapshot, host: str) -> bool:
    """Return True if the hostname is protected by forward auth with cluster accounts."""
    names = (host, f"*.{host.partition('.')[2]}")
    for service in _find_host_services(snapshot, names):
        for route in get_allocated_routes(service):
            auth_config = None if route.rules is None else route.rules.login
            if route.host in names and auth_config is not None and auth_config.accounts:
                return True
    return False


def _get_forward_auth_configs(service: Service) -> Iterable[WebLogin]:
    # Used as an ordered set.
    logins: dict[WebLogin, None] = {}
    for route in get_allocated_routes(service):
        if route.rules is not None and route.rules.login is not None:
            logins[route.rules.login] = None
    return logins


def _check_auth_endpoint(snapshot: Snapshot, auth_config: WebLogin) -> str:
    """Return why the auth service or console is unreachable, or "" if it is reachable."""
    if auth_config.accounts:
        return _check_cluster_auth(snapshot, auth_config)
    if not auth_config.port:
        host_services = [
            service
            for service in snapshot.find_services(ServiceKey.HOSTNAME, auth_config.service)
            if _has_host(service, auth_config.service)
        ]
        auth_port = find_forward_auth_port(auth_config, filter(None, map(_get_public_site, host_services)))
        if auth_port:
            return ""
        return f"no service serves {auth_config.service}{auth_config.path} without access restrictions"
    auth_service = snapshot.get_by_name(Kind.SERVICE, auth_config.service)
    if not isinstance(auth_service, Service):
        return f"service {auth_config.service} does not exist"
    if auth_service.extensions.web is not None and auth_service.extensions.web.auth:
        return (
            f"service {auth_config.service} is itself protected by basic auth. Remove its --web-auth option"
        )
    site = _get_public_site(auth_service)
    if site is None or not find_forward_auth_port(auth_config, (site,)):
        remediation = Suggestion(
            "service update --web", f"auth.example.org={auth_config.port}", auth_config.service
        )
        return (
            f"service {auth_config.service} has no public hostname for port {auth_config.port}. Add one with "
            f"`{remediation}`"
        )
    return ""


def _check_cluster_auth(snapshot: Snapshot, auth_config: WebLogin) -> str:
    """Return why users cannot sign in with cluster accounts, or "" if they can."""
    if not get_console_hostname(snapshot):
        return (
            "sign-in requires the web console, which has no hostname. Set one with `swarm update --console "
            "console.example.org`"
        )
    teams = () if snapshot.cluster is None or snapshot.cluster.teams is None else snapshot.cluster.teams.teams
    if auth_config.teams and not any(team.name in auth_config.teams for team in teams):
        return (
            f"no team named {' or '.join(auth_config.teams)} exists. Create it with `team create "
            f"{auth_config.teams[0]}`"
        )
    return ""


def _find_host_services(snapshot: Snapshot, hosts: tuple[str, ...]) -> Iterator[Service]:
    for host in hosts:
        yield from snapshot.find_services(ServiceKey.HOSTNAME, host)


def _has_host(service: Service, host: str) -> bool:
    return any(route.host == host for route in get_allocated_routes(service))


def _get_public_site(service: Service) -> WebSite | None:
    """Return the service's site, or None if it requires basic auth."""
    return None if service.web_secrets[0] else get_allocated_site(service)


def warn_exposed_routes(snapshot: Snapshot, before: Service, after: Service | None = None) -> Iterator[str]:
    """Yield a warning for each protected route that a service update or removal makes public.

    Either the route loses its access control, or it is removed and its requests fall through to a public
    route. `after` is the updated service, or None on removal.
    """
    web = None if after is None else after.extensions.web
    remaining = set() if web is None else set(map(route_key, web.routes))
    result = "is now publicly accessible"
    if after is not None and before.exposures and replaces_tasks(before, after):
        result = "becomes publicly accessible when the old tasks have stopped"
    for route in get_allocated_routes(before):
        if not _is_protected(before, route):
            continue
        if route_key(route) in remaining:
            if web is not None and not web.has_access_control:
                yield f"{route.address} {result}"
            continue
        fallback = _find_public_fallback(snapshot, before, route)
        if fallback is not None:
            yield (
                f"{route.address} is now publicly accessible through service {fallback}. To restrict "
                f"access, route it to a service with `--web {route.address}=PORT --web-auth SECRET`"
            )


def warn_exposed_by_traefik(snapshot: Snapshot, before: Service, after: Service) -> Iterator[str]:
    """Warn if a release takes an access rule from the old tasks, because Traefik reads its labels at once."""
    if not should_use_traefik_labels(snapshot) and replaces_tasks(before, after):
        labeled = DeployedService(
            spec=replace(before.spec, labels=after.spec.labels), extensions=before.extensions
        )
        if loss := explain_lost_access(snapshot, {before.spec.name: labeled}):
            yield (
                f"Traefik applies the new labels to the old tasks too, where {loss}. To avoid this, change "
                "the labels in a later update"
            )


def _find_public_fallback(snapshot: Snapshot, service: Service, route: WebRoute) -> str | None:
    """Return the name of the service that would serve the route after its removal, if that one is public."""
    hosts = (route.host, f"*.{route.host.partition('.')[2]}")
    longest, name = -1, None
    for other in _find_host_services(snapshot, hosts):
        for candidate in get_allocated_routes(other):
            is_match = candidate.host in hosts and is_subpath(route.path, candidate.path)
            if other.id != service.id and is_match and len(candidate.path) > longest:
                longest = len(candidate.path)
                name = None if _is_protected(other, candidate) else other.spec.name
    return name


def _is_protected(service: Service, route: WebRoute) -> bool:
    """Return True if the route has any access control."""
    web = service.extensions.web
    if web is not None and web.auth:
        return True
    return route.rules is not None and route.rules.has_access_control
