"""The Traefik labels after an automatic rollback. Pure.

A guard is a middleware that may deny a request. The previous routers always return, with their backends and
rewrites, and each address gains the guards that the release gave it. Routers are matched by their addresses,
because a release can rename, split and merge them.
"""

from collections.abc import Collection, Iterator, Mapping
from itertools import count, dropwhile, product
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
_REDIRECT = "shoal-kept-https"


class _Router(NamedTuple):
    name: str
    options: Options
    text: str
    rule: Rule
    priority: int
    is_secure: bool
    """True if the router names TLS, or an entry point other than that of HTTP."""
    entrypoints: frozenset[str]

    @property
    def middlewares(self) -> str:
        return self.options.get("middlewares", "")

    def covers(self, other: "_Router") -> bool:
        """Return True if the rule certainly matches every request that the other one does."""
        return self.text == other.text or (
            not self.rule.unsupported
            and all(any(own.contains(scope) for own in self.rule.scopes) for scope in other.rule.scopes)
        )

    def overlaps(self, other: "_Router") -> bool:
        return any(_iter_common_scopes(self.rule, other.rule))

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

    def is_plain(self, router: _Router) -> bool:
        return not any(other.is_secure and other.covers(router) for other in (router, *self.routers))

    def list_overlapping(self, router: _Router) -> list[_Router]:
        return [other for other in self.routers if other.overlaps(router)]

    def redirects(self, router: _Router) -> bool:
        return "redirectscheme" in map(self.get_type, self.expand_chains(router.middlewares))

    def expand_chains(self, names: str, skipped: Collection[str] = ()) -> dict[str, str]:
        """Return the middlewares in a list, by their names without a provider."""
        found: dict[str, str] = {}
        pending, seen = split_comma_list(names)[::-1], set()
        while pending:
            spelling = pending.pop()
            name = _strip_provider(spelling)
            if spelling in skipped or _CHAIN not in self.middlewares.get(name, ()):
                found[name] = spelling
            elif name not in seen:
                seen.add(name)
                pending += split_comma_list(self.middlewares[name][_CHAIN])[::-1]
        return found


def keep_guards(previous: Labels, current: Labels) -> Labels:
    """Return the previous labels with the release's guards. The caller adds new middlewares' definitions."""
    old, new = _Version(previous), _Version(current)
    if (old.routers, old.middlewares) == (new.routers, new.middlewares):
        return previous
    labels = _replace_groups(previous, MIDDLEWARE_PREFIX, dict(_iter_changed_definitions(old, new)))
    if old.routers:
        routers = _merge_routers(old, new)
        if any(_REDIRECT in options.get("middlewares", "") for options in routers.values()):
            labels = _replace_groups(
                labels, MIDDLEWARE_PREFIX, {_REDIRECT: {"redirectscheme.scheme": "https"}}
            )
        return _replace_groups(labels, ROUTER_PREFIX, routers)
    # The first routers can replace a native route, or lead to the login of a new guard.
    guards = [_merge_lists("", router.middlewares, old, new) for router in new.routers]
    if any(guards) or any(
        new.get_type(name) in _PURPOSES for name in new.middlewares.keys() - old.middlewares
    ):
        return _replace_groups(labels, ROUTER_PREFIX, {router.name: router.options for router in new.routers})
    return labels


def _parse_router(name: str, options: Options) -> _Router:
    text, priority = options.get("rule", ""), int(min(parse_priority(options), 2**62))
    entrypoints = frozenset(split_comma_list(options.get("entrypoints", "")))
    is_secure = is_secure_router(options) and any(key.startswith(_TLS_OPTIONS) for key in options)
    return _Router(name, options, text, parse_rule(text), priority, is_secure, entrypoints)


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
    shared = {*split_comma_list(previous)} & {*split_comma_list(current)}
    before, after = old.expand_chains(previous, shared), new.expand_chains(current, shared)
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

    Priorities change as little as possible, because other services' routers compete for the same requests.
    """
    changed: dict[str, Options] = {}
    names = {router.name for router in old.routers}
    raised: list[_Router] = []
    moved = dict(_iter_https_moves(old, new))
    for original in old.routers:
        above = [other.priority + 1 or 1 for other in raised if other.overlaps(original)]
        router = _set_priority(original, max([original.priority, *above]))
        first, *others = _split_by_address(router, old, new, moved)
        if first.options != original.options:
            changed[router.name] = first.options
        spare = (name for number in count(2) if (name := f"{router.name}-kept-{number}") not in names)
        changed |= {next(spare): other.options for other in others}
        raised += [other for other in (first, *others) if other.priority > original.priority]
    return changed


def _iter_https_moves(old: _Version, new: _Version) -> Iterator[tuple[str, Options]]:
    """Yield the hostnames that gained both HTTPS and a guard, with their TLS options.

    Plain HTTP would expose the password. All of their routers move, so that none bypasses another's guard.
    """
    for router in filter(old.is_plain, old.routers):
        whole, parts = _find_successors(router, old, new)
        for other in (whole, *parts):
            merged = _merge_lists(router.middlewares, other.middlewares, old, new)
            if other.is_secure and merged != router.middlewares:
                tls = {key: value for key, value in other.options.items() if key.startswith(_TLS_OPTIONS)}
                yield from ((scope.host, tls) for scope in (router if other is whole else other).rule.scopes)


def _set_priority(router: _Router, priority: int) -> _Router:
    if priority == router.priority:
        return router
    return _parse_router(router.name, router.options | {"priority": str(priority)})


def _set_rule(router: _Router, text: str) -> _Router:
    return _set_priority(_parse_router(router.name, router.options | {"rule": text}), router.priority)


def _split_by_address(
    router: _Router, old: _Version, new: _Version, moved: Mapping[str, Options]
) -> list[_Router]:
    """Return the router with its new guards, or a router for each of its addresses if their guards differ."""
    guarded, scopes = _guard_router(router, old, new, moved), router.rule.scopes
    if len(guarded) == 1 or len(scopes) < 2 or not _is_literal(router.rule):
        return guarded
    widest = [scope for scope in scopes if sum(other.contains(scope) for other in scopes) == 1]
    pieces = [_set_rule(router, _format_scope(scope)) for scope in widest]
    return [part for piece in pieces for part in _guard_router(piece, old, new, moved)]


def _guard_router(
    router: _Router, old: _Version, new: _Version, moved: Mapping[str, Options]
) -> list[_Router]:
    """Return the router with its new guards, followed by routers for the requests that need others."""

    def merge(successor: _Router) -> str:
        return _merge_lists(router.middlewares, successor.middlewares, old, new)

    def build(options: Options, middlewares: str) -> _Router:
        return _parse_router(router.name, options | ({"middlewares": middlewares} if middlewares else {}))

    is_plain = old.is_plain(router)
    if not (router.is_secure or is_plain) and old.redirects(router) and router.entrypoints:
        return [router]  # it serves nothing
    whole, parts = _find_successors(router, old, new)
    redirect = build(router.options, f"{_REDIRECT},{merge(whole)}".rstrip(","))
    if not is_plain and _is_bypass(router, old, new):
        return [redirect]
    options, results = router.options, []
    tls = next((moved[scope.host] for scope in router.rule.scopes if scope.host in moved), None)
    if is_plain and tls:
        options = {key: value for key, value in options.items() if not key.startswith(_TLS_OPTIONS)} | tls
        results.append(redirect)
    results.append(build(options, merge(whole)))
    for part in dropwhile(lambda part: merge(part) == merge(whole), parts):
        priority = results[-1].priority + 1 or 1  # 0 means the default
        results.append(_set_priority(build(options | {"rule": part.text}, merge(part)), priority))
    return results


def _is_bypass(router: _Router, old: _Version, new: _Version) -> bool:
    """Return True for an HTTP router that the release closed or redirected to a guarded one on HTTPS."""
    if router.is_secure or old.redirects(router):
        return False
    overlapping = new.list_overlapping(router)
    return all(
        other.is_secure or new.redirects(other) or not other.covers(router) for other in overlapping
    ) and any(other.is_secure and _merge_lists("", other.middlewares, old, new) for other in overlapping)


def _find_successors(router: _Router, old: _Version, new: _Version) -> tuple[_Router, list[_Router]]:
    """Return the release's router for all of a router's requests, and those that take a part of them.

    The parts begin with the lowest priority, and their rules are narrowed to these requests. If the requests
    were served only over plain HTTP, the release may have moved them to HTTPS.
    """
    is_plain = old.is_plain(router)
    rivals = [
        other
        for other in old.routers
        if (other.priority > router.priority if other.shares_port(router) else is_plain and other.is_secure)
    ]
    overlapping = new.list_overlapping(router)
    reachable = [
        other for other in overlapping if other.shares_port(router) or (is_plain and other.is_secure)
    ]
    candidates = sorted(
        reachable or overlapping,  # the release may have changed the entry points
        key=lambda other: (
            is_plain and other.is_secure,
            other.priority,
            other.is_secure == router.is_secure,
            other.name == router.name,
        ),
    )
    parts: list[_Router] = []
    for candidate in reversed(candidates):
        if candidate.covers(router):
            return candidate, parts
        part = _narrow(candidate, router)
        if not any(other.covers(part) for other in (*rivals, *parts)):
            parts.insert(0, part)
    return next((other for other in new.routers if other.name == router.name), router), parts


def _narrow(router: _Router, bounds: _Router) -> _Router:
    """Return the router with a rule that matches only the requests that both routers match."""
    if bounds.covers(router):
        return router
    scopes = _iter_common_scopes(router.rule, bounds.rule)
    rule = Rule(tuple(dict.fromkeys(scopes)), router.rule.unsupported or bounds.rule.unsupported)
    if _is_literal(rule):
        return router._replace(text=" || ".join(map(_format_scope, rule.scopes)), rule=rule)
    return router._replace(text=f"({bounds.text}) && ({router.text})", rule=rule)


def _iter_common_scopes(first: Rule, second: Rule) -> Iterator[MatchScope]:
    for one, other in product(first.scopes, second.scopes):
        host = other.host if one.matches_host(other.host) else one.host
        inner, outer = (one, other) if (one.path, one.exact) > (other.path, other.exact) else (other, one)
        if other.matches_host(host) and outer.contains(common := MatchScope(host, inner.path, inner.exact)):
            yield common


def _format_scope(scope: MatchScope) -> str:
    return f"Host(`{scope.host}`) && {'Path' if scope.exact else 'PathPrefix'}(`{scope.path}`)"


def _is_literal(rule: Rule) -> bool:
    """Return True if `_format_scope` can express the whole rule."""
    return not rule.unsupported and not any(scope.host.startswith("*") for scope in rule.scopes)
