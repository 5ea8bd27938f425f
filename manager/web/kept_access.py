"""The access rules that an automatic rollback keeps. Pure.

Access rules apply at once, so a user may rely on them before their release fails. Nobody has asked for the
rollback, so it must not remove or replace them. It does restore the rules that the release has removed.
"""

from msgspec.structs import fields, replace

from shoal_common.api.ingress.web import Web
from shoal_common.api.network.publish_keys import format_address_key
from shoal_common.api.objects import Service
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.services.service_options import Effect, iter_effects
from shoal_common.api.specs import Labels, ServiceSpec

_ACCESS_OPTIONS = {path for _, path, effect in iter_effects() if effect is Effect.ACCESS}
_WEB_RULES = tuple(field.name for field in fields(Web) if f"Web.{field.encode_name}" in _ACCESS_OPTIONS)
_TRAEFIK_RULES = (".basicauth.", ".digestauth.", ".forwardauth.", ".ipallowlist.", ".ipwhitelist.")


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
    spec = replace(spec, labels=labels)
    if spec.endpoint_spec is None:
        return spec, extensions
    addresses, ports = dict(extensions.publish_on), []
    for port in spec.endpoint_spec.ports:
        key = format_address_key(port.protocol, port.published_port, port.target_port)
        if address := current.extensions.publish_on.get(key):
            addresses[key] = address
        ports.append(replace(port, host_ip=address or port.host_ip))
    return (
        replace(spec, endpoint_spec=replace(spec.endpoint_spec, ports=tuple(ports))),
        replace(extensions, publish_on=addresses),
    )


def _keep_web_rules(previous: Web | None, current: Web | None) -> Web | None:
    if previous is None or current is None:
        return previous
    rules = {name: value for name in _WEB_RULES if (value := getattr(current, name)) and value != "off"}
    if current.auth or current.login:  # they are mutually exclusive
        rules.update(auth=current.auth, login=current.login)
    if current.has_access_control:
        rules["plain"] = previous.plain and current.plain  # plain HTTP would expose the password
    return replace(previous, **rules)


def _keep_middlewares(previous: Labels, current: Labels) -> Labels:
    """Keep the Traefik routers and middlewares if the release may have added a restriction with them."""
    changed = {
        key.lower() for key, value in current.items() if _is_routing_label(key) and previous.get(key) != value
    }
    # A router's middlewares can be defined by any other service.
    if not any(
        key.endswith(".middlewares") or any(rule in key for rule in _TRAEFIK_RULES) for key in changed
    ):
        return previous
    kept = {key: value for key, value in current.items() if _is_routing_label(key)}
    return {key: value for key, value in previous.items() if not _is_routing_label(key)} | kept


def _is_routing_label(key: str) -> bool:
    return key.lower().startswith(("traefik.http.routers.", "traefik.http.middlewares."))
