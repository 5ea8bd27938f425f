"""Expresses native routes as Traefik labels, so that a rollback can add guards to them. Pure."""

from collections.abc import Iterator

from manager.web.traefik.labels import Options
from shoal_common.api.ingress.web import Web, WebRoute


def convert_to_labels(service: str, web: Web) -> Options:
    """Return a router for each route. Labels can't express a password, a login or a certificate."""
    labels = {}
    for number, route in enumerate(web.routes, 1):
        name = f"{service.replace('.', '-')}-route-{number}"
        middlewares: dict[str, None] = {}
        for option, value in _iter_middleware_options(web, route):
            middleware = f"{name}-{option.partition('.')[0]}"
            middlewares[middleware] = None
            labels[f"middlewares.{middleware}.{option}"] = value
        labels |= {
            f"routers.{name}.rule": _format_rule(route),
            f"routers.{name}.priority": str(len(route.path)) if route.host.startswith("*") else "",
            f"routers.{name}.entrypoints": "web" if web.plain else "",
            f"routers.{name}.middlewares": ",".join(middlewares),
            f"routers.{name}.service": name if route.port else "noop@internal",
        }
        if route.port:
            labels |= {
                f"services.{name}.loadbalancer.server.port": str(route.port),
                f"services.{name}.loadbalancer.server.scheme": route.protocol,
                f"services.{name}.loadbalancer.sticky.cookie": "true" if web.sticky else "",
            }
    return {f"traefik.http.{key}": value for key, value in labels.items() if value}


def _format_rule(route: WebRoute) -> str:
    host = f"Host(`{route.host}`)"
    return host if route.path == "/" else f"{host} && (Path(`{route.path}`) || PathPrefix(`{route.path}/`))"


def _iter_middleware_options(web: Web, route: WebRoute) -> Iterator[tuple[str, str]]:
    if route.to:
        yield "redirectregex.regex", f"^https?://{route.host}/(.*)"
        yield "redirectregex.replacement", f"https://{route.to}/${{1}}"
        return
    if web.allow:
        yield "ipallowlist.sourcerange", ",".join(web.allow)
    if web.strip_prefix and route.path != "/":
        yield "stripprefix.prefixes", route.path
    yield from ((f"headers.customresponseheaders.{key}", text) for key, text in web.headers.items() if text)
