"""Translates Traefik middlewares into ingress rules. No I/O.

    traefik.http.middlewares.authelia.forwardauth.address=http://authelia:9091/api/authz/forward-auth
    traefik.http.middlewares.local.ipallowlist.sourcerange=10.0.0.0/8,192.168.0.0/16

Middleware names are global, so a router can use a middleware that another service defines. A middleware is
either fully supported or rejected: clients that Traefik would deny must never be allowed.
"""

import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import lru_cache
from ipaddress import ip_network
from typing import NamedTuple
from urllib.parse import urlsplit

from msgspec.structs import replace
lazy import yaml

from shoal_common.api.ingress.web import RATE_LIMIT_WINDOW_SECONDS, WebLogin, WebRules
from shoal_common.text.units import parse_duration

Options = Mapping[str, str]
"""A middleware's options, with lowercase keys such as `forwardauth.address`."""
LABEL_PROVIDERS, FILE_PROVIDER = ("docker", "swarm"), "file"
"""Supported provider suffixes of middleware names, as in `auth@file`."""
_TRUE_VALUES, _FALSE_VALUES = ("1", "t", "true"), ("", "0", "f", "false")
_MAX_CHAIN_DEPTH = 10
_MAX_CHAIN_LENGTH = 250
"""Chains that repeat each other expand exponentially."""
_MAX_FILE_DEPTH = 50
_MAX_FILE_VALUES = 50_000
"""With aliases expanded. A long text counts as several."""
# The two hash formats that worker/data_plane/web/rules.lua can verify.
_HTPASSWD_ENTRY = re.compile(r"[^:]+:(\$apr1\$[^$:]{1,8}\$[./0-9A-Za-z]{22}|\{SHA\}[+/0-9A-Za-z]{27}=)")
_LIST_INDEX = re.compile(r"\[\d+\]")
_HEADER_NAME = re.compile(r"[A-Za-z0-9-]+\*?")
_HEADER_PREFIX_REGEX = re.compile(r"\^([A-Za-z0-9-]+)")


class UnsupportedMiddleware(Exception):
    """A middleware is unsupported or invalid. The message gives the reason."""


class MiddlewareEffects(NamedTuple):
    """The combined effect of a router's middlewares."""

    rules: WebRules | None = None
    compress: bool = False
    redirects_to_https: bool = False
    host_redirects: tuple[tuple[str, str], ...] = ()
    """(source host, target host) pairs. The source `www.` matches every host with that prefix."""

    def get_redirect_target(self, host: str) -> str:
        """Return the host that `host` redirects to, or "" if it is not redirected."""
        for source, target in self.host_redirects:
            if source == host:
                return target
            if source == _WWW and host.startswith(_WWW):
                return host.removeprefix(_WWW)
        return ""


def translate_middlewares(names: Iterable[str], definitions: Mapping[str, Options]) -> MiddlewareEffects:
    """Return the combined effect of the named middlewares. Raises UnsupportedMiddleware.

    `definitions` is keyed by name. Names from a file end in `@file`.
    """
    rules, compress, redirects_to_https = WebRules(), False, False
    host_redirects: list[tuple[str, str]] = []
    for name, kind, options in expand_chains(names, definitions):
        if kind == "compress":
            compress = True
        elif kind == "redirectscheme":
            if options.get("scheme") != "https":
                raise UnsupportedMiddleware(
                    f"{name} must redirect to https (scheme is {options.get('scheme', 'not set')})"
                )
            if options.get("port", "443") != "443":
                raise UnsupportedMiddleware(f"{name} must redirect to port 443 (port is {options['port']})")
            redirects_to_https = True
        elif kind == "redirectregex":
            host_redirects.append(_parse_host_redirect(name, options))
        elif kind == "retry":
            continue  # every route already retries
        elif kind in _TRANSLATORS:
            try:
                rules = _TRANSLATORS[kind](rules, options)
            except ValueError as error:
                raise UnsupportedMiddleware(f"{name} ({kind}): {error}") from error
        else:
            raise UnsupportedMiddleware(f"{name} ({kind}) is not supported")
    return MiddlewareEffects(
        rules if rules != WebRules() else None, compress, redirects_to_https, tuple(host_redirects)
    )


def find_referenced_middlewares(
    names: Iterable[str], definitions: Mapping[str, Options]
) -> dict[str, Options]:
    """Return the definitions of the named middlewares, following chains."""
    middlewares: dict[str, Options] = {}
    pending = [canonical_name(name) for name in names]
    while pending:
        name = pending.pop()
        if name in definitions and name not in middlewares:
            middlewares[name] = definitions[name]
            chained = split_comma_list(definitions[name].get("chain.middlewares", ""))
            pending += [canonical_name(other, name) for other in chained]
    return middlewares


class TraefikFile(NamedTuple):
    """The supported sections of a Traefik dynamic configuration file."""

    middlewares: Mapping[str, Options]
    routers: Mapping[str, Options]
    """Not served, but their scopes are reserved."""


def load_yaml(data: bytes) -> object:
    """Raise ValueError for a file that is invalid or too large."""
    try:
        _check_expanded_size(data)
        return yaml.load(data, yaml.CSafeLoader)
    except yaml.YAMLError as error:
        raise ValueError(f"invalid YAML: {' '.join(str(error).split())[:200]}") from error


@lru_cache(maxsize=16)
def parse_traefik_file(data: bytes) -> TraefikFile:
    """Parse a YAML configuration file. Raises ValueError."""
    content = load_yaml(data)
    if not isinstance(content, dict):
        content = {}
    http = content.get("http")
    if not isinstance(http, dict):
        http = {}
    middlewares, routers = http.get("middlewares"), http.get("routers")
    if not isinstance(middlewares, dict) and not isinstance(routers, dict):
        raise ValueError("missing `http.middlewares` or `http.routers` section")
    # The default TLS options apply to every router that does not select others.
    if any(name.startswith("options.default.clientauth") for name, _ in flatten_options(content.get("tls"))):
        raise ValueError("client certificate authentication in tls.options.default is not supported")
    return TraefikFile(_flatten_section(middlewares), _flatten_section(routers))


def _check_expanded_size(data: bytes) -> None:
    """Raise ValueError for a file that would take long to load, as a few nested aliases can."""
    size, anchors, parents = 0, dict[str | None, tuple[int, int]](), list[tuple[str | None, int, int]]()
    deepest = 0
    for event in yaml.parse(data, yaml.CSafeLoader):
        if isinstance(event, yaml.CollectionStartEvent):
            anchors[event.anchor] = _MAX_FILE_VALUES, 0  # an alias inside its own anchor never ends
            parents.append((event.anchor, size, deepest))
            size, deepest = size + 1, len(parents)
        elif isinstance(event, yaml.CollectionEndEvent):
            anchor, start, outer = parents.pop()
            anchors[anchor] = size - start, deepest - len(parents)
            deepest = max(deepest, outer)
        elif isinstance(event, yaml.ScalarEvent):
            anchors[event.anchor] = 1 + len(event.value) // 64, 0
            size += 1 + len(event.value) // 64
        elif isinstance(event, yaml.AliasEvent):
            values, depth = anchors.get(event.anchor, (0, 0))
            size, deepest = size + values, max(deepest, len(parents) + depth)
        if size > _MAX_FILE_VALUES or deepest > _MAX_FILE_DEPTH:
            raise ValueError(
                f"with its aliases expanded, the file has more than {_MAX_FILE_VALUES} values or "
                f"{_MAX_FILE_DEPTH} levels"
            )


def _flatten_section(section: object) -> dict[str, Options]:
    """Return the flattened options of each middleware or router, keyed by `NAME@file`."""
    if not isinstance(section, dict):
        return {}
    return {f"{name}@{FILE_PROVIDER}": dict(flatten_options(options)) for name, options in section.items()}


def flatten_options(value: object, path: str = "") -> Iterator[tuple[str, str]]:
    """Yield nested options as label-style (dotted key, value) pairs."""
    if isinstance(value, dict) and value:
        for key, child in value.items():
            yield from flatten_options(child, f"{path}.{key}".lower().removeprefix("."))
    elif isinstance(value, list):
        yield path, ",".join(map(str, value))
    else:
        # `compress: {}` and `compress:` have no options.
        yield path, "" if value in ({}, None) else str(value)


def split_comma_list(text: str) -> list[str]:
    return [entry.strip() for entry in text.split(",") if entry.strip()]


def canonical_name(name: str, chain: str = "") -> str:
    """Return the key under which a middleware is defined.

    In a chain from a file, unqualified names refer to the file provider.
    """
    base_name, _, provider = name.partition("@")
    if provider == FILE_PROVIDER or (not provider and chain.endswith(f"@{FILE_PROVIDER}")):
        return f"{base_name}@{FILE_PROVIDER}"
    # Keep the suffix of an unsupported provider, as in `auth@consulcatalog`, for the error message.
    return base_name if provider in ("", *LABEL_PROVIDERS) else name


def expand_chains(
    names: Iterable[str], definitions: Mapping[str, Options]
) -> Iterator[tuple[str, str, Options]]:
    """Yield (name, type, options) for each middleware in order, expanding chains."""
    for count, (key, kind, options) in enumerate(_walk_chains(names, definitions)):
        if count == _MAX_CHAIN_LENGTH:
            raise UnsupportedMiddleware(
                f"a router can use at most {_MAX_CHAIN_LENGTH} middlewares and chains"
            )
        if kind != "chain":
            yield key, kind, options


def _walk_chains(
    names: Iterable[str], definitions: Mapping[str, Options], *, depth: int = 0, chain: str = ""
) -> Iterator[tuple[str, str, Options]]:
    if depth > _MAX_CHAIN_DEPTH:
        raise UnsupportedMiddleware(f"chain {chain} contains a circular reference")
    for name in names:
        key = canonical_name(name, chain)
        raw_options = definitions.get(key)
        if not raw_options:
            raise UnsupportedMiddleware(f"{key} {_explain_undefined(key)}")
        kinds = dict.fromkeys(_LIST_INDEX.sub("", option).partition(".")[0] for option in raw_options)
        # Traefik also rejects a middleware with several types.
        if len(kinds) != 1:
            raise UnsupportedMiddleware(
                f"{key} has multiple types ({' and '.join(kinds)}). Define a separate middleware for each "
                "type"
            )
        kind = next(iter(kinds))
        options = _normalize_options(kind, raw_options)
        yield key, kind, options
        if kind == "chain":
            yield from _walk_chains(
                split_comma_list(options.get("middlewares", "")), definitions, depth=depth + 1, chain=key
            )


def _explain_undefined(key: str) -> str:
    _, _, provider = key.partition("@")
    if provider == FILE_PROVIDER:
        return "requires its configuration file. Add the file with `swarm update --traefik-files`"
    return UNDEFINED_MESSAGE if not provider else "is not supported"


UNDEFINED_MESSAGE = "is not defined in any service's labels"


def _normalize_options(kind: str, raw_options: Options) -> dict[str, str]:
    """Strip the middleware type from option names, and join indexed list entries with commas."""
    options: dict[str, str] = {}
    for option, value in raw_options.items():
        name = _LIST_INDEX.sub("", option).removeprefix(kind).removeprefix(".")
        options[name] = f"{options[name]},{value}" if name in options else value
    return options


_WWW = "www."
_FROM_HOST = re.compile(r"\^?https\??://([a-z0-9.-]+)/\(\.[*+]\)\$?")
_FROM_WWW = re.compile(r"\^?https\??://www\.\(\.[*+]\)\$?")
_TO_HOST = re.compile(r"https?://([a-z0-9.-]*)/?\$(?:1|\{1\})")


def _parse_host_redirect(name: str, options: Options) -> tuple[str, str]:
    """Return (source host, target host). Raises UnsupportedMiddleware for any other kind of redirect."""
    # Treat escaped and unescaped dots and slashes alike.
    regex = options.get("regex", "").replace("\\", "").lower()
    target = _TO_HOST.fullmatch(options.get("replacement", "").lower())
    host = _FROM_HOST.fullmatch(regex)
    if target is not None and host is not None and target[1] not in ("", host[1]):
        return host[1], target[1]
    if target is not None and not target[1] and _FROM_WWW.fullmatch(regex):
        return _WWW, ""
    raise UnsupportedMiddleware(
        f"{name} (redirectregex): only redirects from one hostname to another are supported"
    )


# -- per-type translators ------------------------------------------------------------------------------------
def _check_supported_options(options: Options, supported: Sequence[str]) -> None:
    """Raise ValueError for any enabled option that is not in the allowlist."""
    for option, value in options.items():
        if option not in supported and value.lower() not in _FALSE_VALUES:
            raise ValueError(f"{option} is not supported")


def _apply_ip_allowlist(rules: WebRules, options: Options) -> WebRules:
    _check_supported_options(options, ("sourcerange",))
    networks = [ip_network(entry, strict=False) for entry in split_comma_list(options.get("sourcerange", ""))]
    if not networks or rules.allow:
        raise ValueError("exactly one IP allowlist with a non-empty sourcerange is required")
    return replace(rules, allow=tuple(map(str, networks)))


def _apply_forward_auth(rules: WebRules, options: Options) -> WebRules:
    harmless = ("trustforwardheader", "authrequestheaders", "addauthcookiestoresponse")
    limits = ("maxresponsebodysize", "maxbodysize")
    _check_supported_options(
        options, ("address", "authresponseheaders", "authresponseheadersregex", *harmless, *limits)
    )
    if rules.login is not None:
        raise ValueError("only one forward auth middleware is supported per router")
    if rules.strip or rules.add:
        raise ValueError("forward auth after a path rewrite is not supported")

    headers = split_comma_list(options.get("authresponseheaders", ""))
    pattern = options.get("authresponseheadersregex", "")
    if pattern:
        match = _HEADER_PREFIX_REGEX.fullmatch(pattern)
        if match is None:
            raise ValueError(
                f"unsupported authresponseheadersregex {pattern}: expected a simple prefix match"
            )
        headers.append(f"{match[1]}*")
    for name in headers:
        if not _HEADER_NAME.fullmatch(name):
            raise ValueError(f"invalid header name {name!r}")
    return replace(
        rules, login=replace(_parse_auth_address(options.get("address", "")), headers=tuple(headers))
    )


def _parse_auth_address(url: str) -> WebLogin:
    """Parse a forward auth URL into a service and port, or an ingress hostname."""
    parts = urlsplit(url)
    host, path = parts.hostname or "", parts.path or "/"
    if parts.query:
        path += f"?{parts.query}"
    if parts.scheme not in ("http", "https") or not host or not re.fullmatch(r"[!-~]+", path):
        raise ValueError(f"invalid address {url!r}: expected an HTTP URL")
    # Service names on cluster networks contain no dot. Other names are ingress hostnames.
    is_service = parts.port is not None or "." not in host
    if is_service and parts.scheme == "https":
        raise ValueError(f"invalid address {url}: forward auth to a service supports only http")
    return WebLogin(service=host, port=(parts.port or 80) if is_service else 0, path=path)


def _apply_basic_auth(rules: WebRules, options: Options) -> WebRules:
    _check_supported_options(options, ("users", "realm", "removeheader"))
    users = tuple(split_comma_list(options.get("users", "")))
    if not users or rules.users:
        raise ValueError("exactly one non-empty list of users is required")
    for user in users:
        if not _HTPASSWD_ENTRY.fullmatch(user):
            name = user.partition(":")[0]
            raise ValueError(
                f"unsupported password hash for {name}: generate it with `htpasswd -m` or `-s` (bcrypt is "
                "not supported)"
            )
    # The backend must not see the password.
    if options.get("removeheader", "").lower() in _TRUE_VALUES:
        rules = replace(rules, request=(*rules.request, "Authorization: "))
    return replace(rules, users=users)


def _apply_strip_prefix(rules: WebRules, options: Options) -> WebRules:
    _check_supported_options(options, ("prefixes", "forceslash"))
    prefixes = tuple(f"/{prefix.strip('/')}" for prefix in split_comma_list(options.get("prefixes", "")))
    if rules.strip or rules.add or not prefixes:
        raise ValueError("exactly one path rewrite with a non-empty prefix is supported")
    return replace(rules, strip=prefixes)


def _apply_add_prefix(rules: WebRules, options: Options) -> WebRules:
    _check_supported_options(options, ("prefix",))
    prefix = options.get("prefix", "").strip("/")
    if rules.strip or rules.add or not re.fullmatch(r"[!-~]+", prefix):
        raise ValueError("exactly one path rewrite with a valid prefix is supported")
    return replace(rules, add=f"/{prefix}")


_BOOLEAN_HEADER_OPTIONS = {
    "framedeny": ("X-Frame-Options", "DENY"),
    "contenttypenosniff": ("X-Content-Type-Options", "nosniff"),
    "browserxssfilter": ("X-XSS-Protection", "1; mode=block"),
}
_STRING_HEADER_OPTIONS = {
    "customframeoptionsvalue": "X-Frame-Options",
    "custombrowserxssvalue": "X-XSS-Protection",
    "contentsecuritypolicy": "Content-Security-Policy",
    "contentsecuritypolicyreportonly": "Content-Security-Policy-Report-Only",
    "referrerpolicy": "Referrer-Policy",
    "permissionspolicy": "Permissions-Policy",
    "featurepolicy": "Feature-Policy",
}
"""Options that each set one response header."""
_REQUEST_HEADER_PREFIX, _RESPONSE_HEADER_PREFIX = "customrequestheaders.", "customresponseheaders."
_IGNORED_HEADER_OPTIONS = (
    "addvaryheader",
    "sslproxyheaders.",
    "hostsproxyheaders",
    "sslredirect",
    "ssltemporaryredirect",
    "sts",
    "forcests",
)
"""These concern the HTTPS redirect, which always applies, or are handled with `stsseconds`."""
_CORS_PREFIX = "accesscontrol"
_ORIGINS_OPTION = "accesscontrolalloworiginlist"
_PREFLIGHT_HEADER_OPTIONS = {
    "accesscontrolallowheaders": "Access-Control-Allow-Headers",
    "accesscontrolallowmethods": "Access-Control-Allow-Methods",
}


def _apply_headers(rules: WebRules, options: Options) -> WebRules:
    """Add custom request and response headers to the rules. An empty value removes a header."""
    # Headers are applied in middleware order, so later ones override earlier ones.
    request_headers, response_headers = dict[str, str](), dict[str, str]()
    for option, value in options.items():
        if option.startswith(_REQUEST_HEADER_PREFIX):
            request_headers[option.removeprefix(_REQUEST_HEADER_PREFIX)] = value
        elif option.startswith(_RESPONSE_HEADER_PREFIX):
            response_headers[option.removeprefix(_RESPONSE_HEADER_PREFIX)] = value
        elif option in _BOOLEAN_HEADER_OPTIONS:
            if value.lower() in _TRUE_VALUES:
                header, default = _BOOLEAN_HEADER_OPTIONS[option]
                response_headers.setdefault(header, default)
        elif option in _STRING_HEADER_OPTIONS:
            if value:
                response_headers[_STRING_HEADER_OPTIONS[option]] = value
        elif option.startswith(_IGNORED_HEADER_OPTIONS):
            continue
        elif not option.startswith(_CORS_PREFIX) or option == f"{_ORIGINS_OPTION}regex":
            _check_supported_options({option: value}, ())
    if options.get("stsseconds", "0") != "0":
        response_headers["Strict-Transport-Security"] = _format_hsts(options)
    if any(option.startswith(_CORS_PREFIX) for option in options):
        if rules.preflight:
            raise ValueError("only one headers middleware per router can configure CORS")
        rules, cors_headers = _apply_cors(rules, options)
        response_headers |= cors_headers
    for name, value in (*request_headers.items(), *response_headers.items()):
        if not re.fullmatch(r"[A-Za-z0-9_-]+", name) or not value.isprintable():
            raise ValueError(f"invalid header {name!r}")
    return replace(
        rules,
        request=(*rules.request, *(f"{name}: {value}" for name, value in request_headers.items())),
        response=(*rules.response, *(f"{name}: {value}" for name, value in response_headers.items())),
    )


def _apply_cors(rules: WebRules, options: Options) -> tuple[WebRules, dict[str, str]]:
    """Return the rules with CORS settings, and the CORS headers to add to every response.

    Without an origin list, browsers deny all origins. Preflight requests must still not reach the backend.
    """
    response_headers = {}
    if options.get(f"{_CORS_PREFIX}allowcredentials", "").lower() in _TRUE_VALUES:
        response_headers["Access-Control-Allow-Credentials"] = "true"
    preflight = {
        header: options[option] for option, header in _PREFLIGHT_HEADER_OPTIONS.items() if options.get(option)
    }
    preflight |= response_headers
    preflight["Access-Control-Max-Age"] = str(int(options.get(f"{_CORS_PREFIX}maxage", "0")))
    if options.get(f"{_CORS_PREFIX}exposeheaders"):
        response_headers["Access-Control-Expose-Headers"] = options[f"{_CORS_PREFIX}exposeheaders"]
    if options.get("addvaryheader", "").lower() in _TRUE_VALUES:
        response_headers["Vary"] = "Origin"
    origins = tuple(split_comma_list(options.get(_ORIGINS_OPTION, "")))
    return replace(
        rules, origins=origins, preflight=tuple(map(": ".join, preflight.items()))
    ), response_headers


def _format_hsts(options: Options) -> str:
    parts = [f"max-age={int(options['stsseconds'])}"]
    if options.get("stsincludesubdomains", "").lower() in _TRUE_VALUES:
        parts.append("includeSubDomains")
    if options.get("stspreload", "").lower() in _TRUE_VALUES:
        parts.append("preload")
    return "; ".join(parts)


def _apply_rate_limit(rules: WebRules, options: Options) -> WebRules:
    """Add a per-client-address rate limit to the rules."""
    _check_supported_options(options, ("average", "period", "burst"))
    average, burst = int(options.get("average", "0")), int(options.get("burst", "1"))
    if not average:
        return rules
    text = options.get("period", "1s")
    period = parse_duration(f"{text}s" if text.isdecimal() else text)
    if period <= 0:
        raise ValueError(f"invalid period {text}: expected a duration such as 10s")
    per_second = average / (period / 1e9)
    # The proxy counts over a short window, so it cannot enforce a lower rate.
    if per_second < 1 or rules.most:
        raise ValueError("only one rate limit is supported, and it must allow at least 1 request per second")
    return replace(rules, most=int(per_second * RATE_LIMIT_WINDOW_SECONDS) + burst)


_TRANSLATORS: Mapping[str, Callable[[WebRules, Options], WebRules]] = {
    "ipallowlist": _apply_ip_allowlist,
    "ipwhitelist": _apply_ip_allowlist,
    "basicauth": _apply_basic_auth,
    "forwardauth": _apply_forward_auth,
    "stripprefix": _apply_strip_prefix,
    "addprefix": _apply_add_prefix,
    "headers": _apply_headers,
    "ratelimit": _apply_rate_limit,
}
