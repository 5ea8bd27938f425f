"""The Traefik labels after an automatic rollback. Pure.

A guard is a middleware that may deny a request. The previous routers always return, with their backends and
rewrites, and each address gains the guards that the release gave it. Routers are matched by their addresses,
because a release can rename, split and merge them.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from manager.web.traefik.labels import (
    MIDDLEWARE_PREFIX,
    ROUTER_PREFIX,
    Options,
    group_options,
    is_secure_router,
    parse_priority,
)
from manager.web.traefik.middlewares import split_comma_list
from manager.web.traefik.rules import MatchScope, Rule, parse_rule
from shoal_common.api.specs import Labels

_PURPOSES = {
    **dict.fromkeys(("basicauth", "digestauth", "forwardauth"), "login"),
    **dict.fromkeys(("ipallowlist", "ipwhitelist"), "allowlist"),
}
"""The middleware types that are known to restrict access."""
_UNRESTRICTED_TYPES = ("addprefix", "stripprefix", "replacepath", "redirect", "compress", "headers", "retry")
"""Prefixes of the middleware types that admit every visitor. They belong to the application's version."""
_TLS_OPTIONS = ("entrypoints", "tls")
_CHAIN = "chain.middlewares"


class _Router(NamedTuple):
    name: str
    options: Options
    text: str
    rule: Rule
    priority: int
    is_secure: bool
    entrypoints: frozenset[str]

    def covers(self, other: "_Router") -> bool:
        """Return True if the rule certainly matches every request that the other one does."""
        return self.text == other.text or (
            not self.rule.unsupported
            and all(any(own.contains(scope) for own in self.rule.scopes) for scope in other.rule.scopes)
        )

    def shares_port(self, other: "_Router") -> bool:
        return not (self.entrypoints and other.entrypoints and self.entrypoints.isdisjoint(other.entrypoints))


class _Version:
    """The routers, from the lowest priority, and the middlewares in one version of a service's labels."""

    def __init__(self, labels: Labels) -> None:
        self.middlewares = group_options(labels, MIDDLEWARE_PREFIX)
        routers = (_parse_router(*item) for item in group_options(labels, ROUTER_PREFIX).items())
        self.routers = sorted(routers, key=lambda router: (router.priority, router.name))

    def get_type(self, name: str) -> str:
        """Return the type of a middleware, or "" if it is defined elsewhere."""
        return next(iter(self.middlewares.get(_strip_provider(name), ())), "").partition(".")[0]

    def is_guard(self, name: str) -> bool:
        return not self.get_type(name).startswith(_UNRESTRICTED_TYPES)


def keep_guards(previous: Labels, current: Labels) -> Labels:
    """Return the previous labels with the release's guards. The caller adds new middlewares' definitions."""
    old, new = _Version(previous), _Version(current)
    if (old.routers, old.middlewares) == (new.routers, new.middlewares):
        return previous
    labels = _replace_groups(previous, MIDDLEWARE_PREFIX, dict(_iter_changed_definitions(old, new)))
    if old.routers:
        return _replace_groups(labels, ROUTER_PREFIX, _merge_routers(old, new))
    # The first routers can replace a native route, or lead to the login of a new guard.
    guards = [_merge_lists("", router.options.get("middlewares", ""), old, new) for router in new.routers]
    if any(guards) or any(
        new.get_type(name) in _PURPOSES for name in new.middlewares.keys() - old.middlewares
    ):
        return _replace_groups(labels, ROUTER_PREFIX, {router.name: router.options for router in new.routers})
    return labels


def _parse_router(name: str, options: Options) -> _Router:
    text, priority = options.get("rule", ""), int(min(parse_priority(options), 2**62))
    entrypoints = frozenset(split_comma_list(options.get("entrypoints", "")))
    return _Router(name, options, text, parse_rule(text), priority, is_secure_router(options), entrypoints)


def _strip_provider(name: str) -> str:
    return name.removesuffix("@docker").removesuffix("@swarm")


def _replace_groups(labels: Labels, prefix: str, groups: Mapping[str, Options]) -> Labels:
    """Replace the options of routers or middlewares. Existing labels keep their spelling."""
    kept, spellings = dict(labels), {}
    for key in labels:
        name, _, option = key[len(prefix) :].partition(".")
        if key.lower().startswith(prefix) and name in groups:
            spellings[name, option.lower()] = key
            del kept[key]
    for name, options in groups.items():
        for option, value in options.items():
            kept[spellings.get((name, option), f"{prefix}{name}.{option}")] = value
    return kept


def _iter_changed_definitions(old: _Version, new: _Version) -> Iterator[tuple[str, Options]]:
    for name, before in old.middlewares.items():
        if (after := new.middlewares.get(name, before)) == before:
            continue
        if _CHAIN in before and _CHAIN in after:
            yield name, {_CHAIN: _merge_lists(before[_CHAIN], after[_CHAIN], old, new)}
        elif new.get_type(name) in _PURPOSES or (new.is_guard(name) and not old.is_guard(name)):
            yield name, after


def _merge_lists(previous: str, current: str, old: _Version, new: _Version) -> str:
    """Return the previous list of middlewares with the guards that the current list has added."""
    before, after = (
        {_strip_provider(name): name for name in split_comma_list(names)} for names in (previous, current)
    )
    added = set(filter(new.is_guard, after.keys() - before))
    dropped = set(filter(old.is_guard, before.keys() - after))
    purposes = {_PURPOSES[kind] for kind in map(new.get_type, added) if kind in _PURPOSES}
    # A middleware from elsewhere may admit everyone, so it is no replacement.
    if not added or (dropped and not purposes):
        return previous
    # Two guards with one purpose could deny everyone.
    replaced = {name for name in dropped if _PURPOSES.get(old.get_type(name)) in (None, *purposes)}
    kept = (before.keys() | added) - replaced
    return ",".join(spelling for name, spelling in (after | before).items() if name in kept)


def _merge_routers(old: _Version, new: _Version) -> dict[str, Options]:
    """Return the routers that differ from the previous ones.

    The parts of a split router get the priorities just above its own, so that they take only its requests.
    """
    changed: dict[str, Options] = {}
    names = {router.name for router in old.routers}
    assigned = None
    for router in old.routers:
        options, parts = _split_router(router, old, new)
        priority = router.priority
        if assigned is not None and priority <= assigned:
            priority = assigned = assigned + 1 or 1  # 0 means the default
            options = options | {"priority": str(priority)}
        if options != router.options:
            changed[router.name] = options
        for preferred, part in parts.items():
            name = preferred
            while name in names:
                name = f"{router.name}-{name}"
            names.add(name)
            priority = assigned = priority + 1 or 1
            changed[name] = part | {"priority": str(priority)}
    return changed


def _split_router(router: _Router, old: _Version, new: _Version) -> tuple[Options, dict[str, Options]]:
    """Return a previous router's options with its new guards, and those of the parts that need others."""
    before, options = router.options.get("middlewares", ""), router.options

    def add_guards(successor: _Router) -> Options:
        merged = _merge_lists(before, successor.options.get("middlewares", ""), old, new)
        return options if merged == before else options | {"middlewares": merged}

    is_plain = not any(other.is_secure and other.covers(router) for other in old.routers)
    whole, parts = _find_successors(router, old.routers, new.routers, is_plain=is_plain)
    secure = [other for other in (whole, *parts) if other.is_secure and add_guards(other) != options]
    if is_plain and secure:  # plain HTTP would expose the password
        options = {key: value for key, value in options.items() if not key.startswith(_TLS_OPTIONS)}
        options |= {key: value for key, value in secure[0].options.items() if key.startswith(_TLS_OPTIONS)}
    if all(add_guards(part) == add_guards(whole) for part in parts):
        return add_guards(whole), {}
    return add_guards(whole), {part.name: add_guards(part) | {"rule": part.text} for part in parts}


def _find_successors(
    router: _Router, previous: Sequence[_Router], current: Sequence[_Router], *, is_plain: bool
) -> tuple[_Router, list[_Router]]:
    """Return the release's router for all of a router's requests, and those that take a part of them.

    The parts begin with the lowest priority, and their rules are narrowed to these requests. If the requests
    were served only over plain HTTP, the release may have moved them to HTTPS.
    """
    rivals = [
        other
        for other in previous
        if (other.priority > router.priority if other.shares_port(router) else is_plain and other.is_secure)
    ]
    candidates = sorted(
        (other for other in current if other.shares_port(router) or (is_plain and other.is_secure)),
        key=lambda other: (is_plain and other.is_secure, other.priority, other.name == router.name),
    )
    parts: list[_Router] = []
    for candidate in reversed(candidates):
        if candidate.covers(router):
            return candidate, parts
        part = _narrow(candidate, router)
        if part.rule.scopes and not any(other.covers(part) for other in (*rivals, *parts)):
            parts.insert(0, part)
    return next((other for other in current if other.name == router.name), router), parts


def _narrow(router: _Router, bounds: _Router) -> _Router:
    """Return the router with a rule that matches only the requests that both routers match."""
    if bounds.covers(router):
        return router
    scopes = []
    for own in router.rule.scopes:
        for other in bounds.rule.scopes:
            host = other.host if own.matches_host(other.host) else own.host
            inner = max(own, other, key=lambda scope: (len(scope.path), scope.exact))._replace(host=host)
            if own.contains(inner) and other.contains(inner):
                scopes.append(inner)
    unsupported = router.rule.unsupported or bounds.rule.unsupported
    if unsupported or any(scope.host.startswith("*") for scope in scopes):
        text = f"({bounds.text}) && ({router.text})"
    else:
        text = " || ".join(map(_format_scope, dict.fromkeys(scopes)))
    return router._replace(text=text, rule=Rule(tuple(scopes), unsupported))


def _format_scope(scope: MatchScope) -> str:
    return f"Host(`{scope.host}`) && {'Path' if scope.exact else 'PathPrefix'}(`{scope.path}`)"
