"""The access rules that an automatic rollback keeps. Pure.

Access rules apply at once, so a user may rely on them before their release fails. Nobody has asked for the
rollback, so it must not remove or replace them. It does restore the rules that the release has removed or
loosened. A rule that refers to something missing denies all requests, so the rollback also keeps what the
rules need.
"""

from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from ipaddress import ip_address
from urllib.parse import urlsplit

from msgspec.structs import fields, replace

from manager.web.routes import get_allocated_site
from manager.web.traefik.kept_guards import is_widened, keep_guards
from manager.web.traefik.labels import (
    MIDDLEWARE_PREFIX,
    ROUTER_PREFIX,
    group_options,
    has_traefik_routers,
    translate_labels,
)
from manager.web.traefik.middlewares import split_comma_list
from manager.web.traefik.native_routes import convert_to_labels
from shoal_common.api.ingress.web import Web
from shoal_common.api.network.publish_keys import format_address_key
from shoal_common.api.objects import DeployedService, Service
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.services.service_options import Effect, iter_effects
from shoal_common.api.specs import STACK_LABEL, Labels, ServiceSpec

_ACCESS_OPTIONS = {path for _, path, effect in iter_effects() if effect is Effect.ACCESS}
_WEB_RULES = tuple(field.name for field in fields(Web) if f"Web.{field.encode_name}" in _ACCESS_OPTIONS)
_PROVIDER_LABELS = ("traefik.enable", "traefik.docker.", "traefik.swarm.", "traefik.constraint")


def keep_access_rules(
    spec: ServiceSpec, extensions: Extensions, current: Service
) -> tuple[ServiceSpec, Extensions]:
    """Return the rollback's target with the service's current restrictions."""
    web = current.extensions.web
    if extensions.web is None and web and web.has_access_control and any(map(_is_routing_label, spec.labels)):
        extensions = replace(extensions, web=web)  # the Traefik labels would serve it without these rules
    extensions = replace(extensions, web=_keep_web_rules(extensions.web, web))
    if web is None and extensions.web and (labels := _guard_native_routes(spec, extensions.web, current)):
        extensions = replace(extensions, web=None)  # native routes would take precedence over the guards
    else:
        handles_login = {*_iter_login_hosts(current.spec.labels)} & {*_iter_provided_names(current)}
        labels = keep_guards(spec.labels, current.spec.labels, handles_login=bool(handles_login))
    # Another service may keep a router that uses a new middleware.
    added = _list_names(current.spec.labels) - _list_names(labels)
    definitions = {key: value for key, value in current.spec.labels.items() if _list_names([key]) & added}
    spec = replace(spec, labels=_restore_widened_allowlists(spec.labels, {**labels, **definitions}))
    if spec.endpoint_spec is None:
        return spec, extensions
    addresses, ports = dict(extensions.publish_on), []
    for port in spec.endpoint_spec.ports:
        key = format_address_key(port.protocol, port.published_port, port.target_port)
        address = current.extensions.publish_on.get(key, "")
        if _rank_exposure(address) > _rank_exposure(addresses.get(key, "")):
            address = ""
        if address:
            addresses[key] = address
        ports.append(replace(port, host_ip=address or port.host_ip))
    return (
        replace(spec, endpoint_spec=replace(spec.endpoint_spec, ports=tuple(ports))),
        replace(extensions, publish_on=addresses),
    )


def _guard_native_routes(spec: ServiceSpec, web: Web, current: Service) -> Labels:
    """Return labels that replace the native routes, or none if those return as they were."""
    if web.auth or web.login:
        return {}  # these protect every route, and labels would lose them
    release = current.spec.labels
    is_unchanged = group_options(spec.labels, ROUTER_PREFIX) == group_options(release, ROUTER_PREFIX)
    if not has_traefik_routers(release) or (is_unchanged and get_allocated_site(current) is None):
        return {}
    unused = (ROUTER_PREFIX, *_PROVIDER_LABELS)
    previous = {key: value for key, value in spec.labels.items() if not key.lower().startswith(unused)}
    previous |= {key: value for key, value in release.items() if key.lower().startswith(_PROVIDER_LABELS)}
    previous |= convert_to_labels(spec.name, web)
    labels = keep_guards(previous, release)
    return {} if group_options(labels, ROUTER_PREFIX) == group_options(previous, ROUTER_PREFIX) else labels


def _rank_exposure(address: str) -> int:
    """Return 0 for a port on loopback, 1 for a port on another address, and 2 for one on all addresses."""
    if not address:
        return 2
    return 0 if ip_address(address).is_loopback else 1


def _keep_web_rules(previous: Web | None, current: Web | None) -> Web | None:
    if previous is None or current is None:
        return previous
    rules = {name: value for name in _WEB_RULES if (value := getattr(current, name)) and value != "off"}
    if is_widened(previous.allow, current.allow):
        rules["allow"] = previous.allow
    if current.auth or current.login:  # they are mutually exclusive
        rules.update(auth=current.auth, login=current.login)
    if current.has_access_control:
        rules["plain"] = previous.plain and current.plain  # plain HTTP would expose the password
    return replace(previous, **rules)


def _restore_widened_allowlists(previous: Labels, kept: Labels) -> Labels:
    labels = dict(kept)
    for key in previous.keys() & kept.keys():
        if _is_routing_label(key) and key.lower().endswith(".sourcerange"):
            before, after = split_comma_list(previous[key]), split_comma_list(kept[key])
            if is_widened(before, after):
                labels[key] = previous[key]
    return labels


def _is_routing_label(key: str) -> bool:
    return key.lower().startswith((ROUTER_PREFIX, MIDDLEWARE_PREFIX))


def _list_names(keys: Iterable[str]) -> set[str]:
    """Return the names of the Traefik middlewares that the labels define."""
    prefix = MIDDLEWARE_PREFIX
    return {key[len(prefix) :].partition(".")[0] for key in keys if key.lower().startswith(prefix)}


# -- services that the rules need ----------------------------------------------------------------------------
def add_needed_services(
    target: Mapping[str, DeployedService], current: Mapping[str, DeployedService], logins: Iterable[str]
) -> dict[str, DeployedService]:
    """Return the rollback's target with the release's new services that provide its logins or middlewares.

    `logins` has the addresses in middlewares that the stack doesn't define itself.
    """
    kept, needed = dict(target), {*logins}
    while True:
        needed.update(name for service in kept.values() for name in _iter_needed_names(service))
        missing = needed.difference(*map(_iter_provided_names, kept.values()))
        added = {
            name: service
            for name, service in current.items()
            if name not in kept and not missing.isdisjoint(_iter_provided_names(service))
        }
        if not added:
            return kept
        kept |= added


def _iter_needed_names(service: DeployedService) -> Iterator[str]:
    """Yield service names, hostnames, and the names of middlewares after `MIDDLEWARE_PREFIX`."""
    yield from (dependency.service for dependency in service.extensions.depends_on)
    if (web := service.extensions.web) is not None and web.login is not None:
        yield web.login.service
    for key, value in service.spec.labels.items():
        if _is_routing_label(key) and key.lower().endswith(".middlewares"):
            yield from (MIDDLEWARE_PREFIX + name.partition("@")[0] for name in split_comma_list(value))
    yield from _iter_login_hosts(service.spec.labels)


def _iter_login_hosts(labels: Labels) -> Iterator[str]:
    for key, value in labels.items():
        if _is_routing_label(key) and key.lower().endswith(".forwardauth.address"):
            with suppress(ValueError):
                yield from filter(None, [urlsplit(value.strip()).hostname])


def _iter_provided_names(service: DeployedService | Service) -> Iterator[str]:
    spec = service.spec
    yield from (spec.name, spec.name.removeprefix(f"{spec.labels.get(STACK_LABEL, '')}_"))
    yield from (alias for network in spec.task_template.networks for alias in network.aliases)
    yield from (MIDDLEWARE_PREFIX + name for name in _list_names(spec.labels))
    if (web := service.extensions.web or translate_labels(spec.labels).web) is not None:
        yield from (route.host for route in web.routes)
