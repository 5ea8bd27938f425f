"""The access rules that an automatic rollback keeps. Pure.

Access rules apply at once, so a user may rely on them before their release fails. Nobody has asked for the
rollback, so it must not remove or replace them. It does restore the rules that the release has removed or
loosened. A rule that refers to something missing denies all requests, so the rollback also keeps what the
rules need.
"""

from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from ipaddress import ip_address, ip_network
from urllib.parse import urlsplit

from msgspec.structs import fields, replace

from manager.web.traefik.labels import translate_labels
from manager.web.traefik.middlewares import split_comma_list
from shoal_common.api.ingress.web import Web
from shoal_common.api.network.publish_keys import format_address_key
from shoal_common.api.objects import DeployedService, Service
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.services.service_options import Effect, iter_effects
from shoal_common.api.specs import STACK_LABEL, Labels, ServiceSpec

_ACCESS_OPTIONS = {path for _, path, effect in iter_effects() if effect is Effect.ACCESS}
_WEB_RULES = tuple(field.name for field in fields(Web) if f"Web.{field.encode_name}" in _ACCESS_OPTIONS)
_TRAEFIK_RULES = (".basicauth.", ".digestauth.", ".forwardauth.", ".ipallowlist.", ".ipwhitelist.")
_UNRESTRICTED_TYPES = ("addprefix", "stripprefix", "replacepath", "redirect", "compress", "headers", "retry")
"""Prefixes of the middleware types that admit every visitor. They belong to the application's version."""
_ROUTERS = "traefik.http.routers."
_MIDDLEWARES, _SERVICES = "traefik.http.middlewares.", "traefik.http.services."


def keep_access_rules(
    spec: ServiceSpec, extensions: Extensions, current: Service
) -> tuple[ServiceSpec, Extensions]:
    """Return the rollback's target with the service's current restrictions."""
    web = current.extensions.web
    if extensions.web is None and web and web.has_access_control and any(map(_is_routing_label, spec.labels)):
        extensions = replace(extensions, web=web)  # the Traefik labels would serve it without these rules
    extensions = replace(extensions, web=_keep_web_rules(extensions.web, web))
    labels = _keep_middlewares(spec.labels, current.spec.labels)
    if labels != spec.labels and web is None and extensions.web is not None:
        # The previous route would take precedence over the labels, and so bypass their rules.
        traefik = {
            key: value for key, value in current.spec.labels.items() if key.lower().startswith("traefik.")
        }
        labels, extensions = {**labels, **traefik}, replace(extensions, web=None)
    # Another service may keep a router that uses a new middleware.
    added = _list_names(current.spec.labels, _MIDDLEWARES) - _list_names(labels, _MIDDLEWARES)
    definitions = {
        key: value for key, value in current.spec.labels.items() if _list_names([key], _MIDDLEWARES) & added
    }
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


def _rank_exposure(address: str) -> int:
    """Return 0 for a port on loopback, 1 for a port on another address, and 2 for one on all addresses."""
    if not address:
        return 2
    return 0 if ip_address(address).is_loopback else 1


def _is_allowed(network: str, allowlist: Iterable[str]) -> bool:
    inner = ip_network(network, strict=False)
    allowed = (ip_network(item, strict=False) for item in allowlist)
    return any(inner[0] in outer and inner[-1] in outer for outer in allowed)


def _keep_web_rules(previous: Web | None, current: Web | None) -> Web | None:
    if previous is None or current is None:
        return previous
    rules = {name: value for name in _WEB_RULES if (value := getattr(current, name)) and value != "off"}
    if previous.allow and all(_is_allowed(network, current.allow) for network in previous.allow):
        rules["allow"] = previous.allow
    if current.auth or current.login:  # they are mutually exclusive
        rules.update(auth=current.auth, login=current.login)
    if current.has_access_control:
        rules["plain"] = previous.plain and current.plain  # plain HTTP would expose the password
    return replace(previous, **rules)


def _keep_middlewares(previous: Labels, current: Labels) -> Labels:
    """Keep the Traefik routers and middlewares if the release may have added a restriction with them."""
    if _has_dropped_guard(previous, current):
        return _add_new_guards(previous, current)
    if not any(
        _list_guards(current, key) - _list_guards(previous, key)
        or any(rule in key.lower() for rule in _TRAEFIK_RULES)
        for key, value in current.items()
        if _is_routing_label(key) and previous.get(key) != value
    ):
        return previous
    labels = {key: value for key, value in previous.items() if not _is_routing_label(key)}
    labels |= {key: value for key, value in current.items() if _is_routing_label(key)}
    return _match_backends(labels, current)


def _restore_widened_allowlists(previous: Labels, kept: Labels) -> Labels:
    labels = dict(kept)
    for key in previous.keys() & kept.keys():
        if _is_routing_label(key) and key.lower().endswith(".sourcerange"):
            before, after = split_comma_list(previous[key]), split_comma_list(kept[key])
            with suppress(ValueError):  # an invalid range can't be compared
                if before and all(_is_allowed(network, after) for network in before):
                    labels[key] = previous[key]
    return labels


def _has_dropped_guard(previous: Labels, current: Labels) -> bool:
    """Return True if a router lost a guard, and gained none that is known to restrict access.

    The release may check access itself, so its routers would expose the restored version.
    """
    known, routers = _list_known_guards(current), _list_names(current, _ROUTERS)
    added = routers - _list_names(previous, _ROUTERS)
    renamed = {
        name for key in current if _list_names([key], _ROUTERS) & added for name in _list_guards(current, key)
    }
    for key in previous:
        before = _list_guards(previous, key)
        after = _list_guards(current, key) if _list_names([key], _ROUTERS) <= routers else renamed
        if before - after and known.isdisjoint(name.partition("@")[0] for name in after - before):
            return True
    return False


def _add_new_guards(previous: Labels, current: Labels) -> Labels:
    """Return the previous routers with the restrictions that the release has added or changed."""
    known, routers = _list_known_guards(current), _list_names(previous, _ROUTERS)
    labels = {key: value for key, value in previous.items() if not _list_names([key], _MIDDLEWARES) & known}
    labels |= {key: value for key, value in current.items() if _list_names([key], _MIDDLEWARES) & known}
    for key in current:
        before, after = _list_guards(previous, key), _list_guards(current, key)
        router = _list_names([key], _ROUTERS)
        is_known = not known.isdisjoint(name.partition("@")[0] for name in after - before)
        if not router or not (is_known or (before < after and router <= routers)):
            continue
        if not router <= routers:
            labels |= _copy_router(router, previous, current)
        kept = [name for name in split_comma_list(previous.get(key, "")) if name not in before - after]
        added = [name for name in split_comma_list(current[key]) if name in after - before]
        labels[key] = ",".join((*added, *kept))
    return labels


def _copy_router(router: set[str], previous: Labels, current: Labels) -> Labels:
    """Return the labels of a new router. If its backend is new too, it uses the restored version's."""
    backends = _list_names(previous, _SERVICES)
    return {
        key: value
        for key, value in current.items()
        if _list_names([key], _ROUTERS) == router
        and (value in backends or not key.lower().endswith(".service"))
    }


def _list_known_guards(labels: Labels) -> set[str]:
    """Return the middlewares that the labels define with a type that restricts access."""
    return _list_names(
        (key for key in labels if any(rule in key.lower() for rule in _TRAEFIK_RULES)), _MIDDLEWARES
    )


def _list_guards(labels: Labels, key: str) -> set[str]:
    """Return the middlewares in a label that may deny a request, as may any that another service defines."""
    names = split_comma_list(labels.get(key, "")) if key.lower().endswith(".middlewares") else ()

    def is_unrestricted(name: str) -> bool:
        own = name.removesuffix("@docker").removesuffix("@swarm")
        prefixes = tuple(f"{_MIDDLEWARES}{own}.{kind}".lower() for kind in _UNRESTRICTED_TYPES)
        return any(label.lower().startswith(prefixes) for label in labels)

    return {name for name in names if not is_unrestricted(name)}


def _match_backends(restored: Labels, current: Labels) -> Labels:
    """Define the backends that the current routers name, with the ports of the restored version."""
    old, new = _list_names(restored, _SERVICES), _list_names(current, _SERVICES)
    if not old:
        return restored
    removed, added = old - new, new - old
    labels = {key: value for key, value in restored.items() if not _list_names([key], _SERVICES) & removed}
    if len(removed) == len(added) == 1:  # it was renamed
        start, prefix = len(_SERVICES + removed.pop()), _SERVICES + added.pop()
        return labels | {prefix + key[start:]: value for key, value in restored.items() if key not in labels}
    return labels | {key: value for key, value in current.items() if _list_names([key], _SERVICES) & added}


def _is_routing_label(key: str) -> bool:
    return key.lower().startswith((_ROUTERS, _MIDDLEWARES))


def _list_names(keys: Iterable[str], prefix: str) -> set[str]:
    """Return the names of the Traefik middlewares or services that the labels define."""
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
    """Yield service names, hostnames, and the names of middlewares with `_MIDDLEWARES` as their prefix."""
    yield from (dependency.service for dependency in service.extensions.depends_on)
    if (web := service.extensions.web) is not None and web.login is not None:
        yield web.login.service
    for key, value in service.spec.labels.items():
        if _is_routing_label(key) and key.lower().endswith(".middlewares"):
            yield from (_MIDDLEWARES + name.partition("@")[0] for name in split_comma_list(value))
        elif _is_routing_label(key) and key.lower().endswith(".forwardauth.address"):
            with suppress(ValueError):
                yield from filter(None, [urlsplit(value.strip()).hostname])


def _iter_provided_names(service: DeployedService) -> Iterator[str]:
    spec = service.spec
    yield from (spec.name, spec.name.removeprefix(f"{spec.labels.get(STACK_LABEL, '')}_"))
    yield from (alias for network in spec.task_template.networks for alias in network.aliases)
    yield from (_MIDDLEWARES + name for name in _list_names(spec.labels, _MIDDLEWARES))
    if (web := service.extensions.web or translate_labels(spec.labels).web) is not None:
        yield from (route.host for route in web.routes)
