"""A service's Traefik routers as they are written, and how their rules overlap. Pure.

Unlike `labels`, this module keeps the options that only Traefik itself supports.
"""

import sys
from bisect import bisect_left, bisect_right
from collections.abc import Collection, Iterator
from copy import copy
from itertools import product
from operator import itemgetter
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

_UNRESTRICTED_TYPES = ("addprefix", "stripprefix", "replacepath", "redirect", "compress", "headers", "retry")
"""Prefixes of the middleware types that admit every visitor. They belong to the application's version."""
TLS_OPTIONS = ("entrypoints", "tls")
CHAIN_OPTION = "chain.middlewares"


class LabeledRouter(NamedTuple):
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

    def covers(self, other: "LabeledRouter") -> bool:
        """Return True if the rule certainly matches every request that the other one does."""
        return self.text == other.text or (
            not self.rule.unsupported
            and all(any(own.contains(scope) for own in self.rule.scopes) for scope in other.rule.scopes)
        )

    def overlaps(self, other: "LabeledRouter") -> bool:
        return any(_iter_common_scopes(self.rule, other.rule))

    def shares_port(self, other: "LabeledRouter") -> bool:
        return not (self.entrypoints and other.entrypoints and self.entrypoints.isdisjoint(other.entrypoints))


class RouterSet:
    """The routers, from the lowest priority, and the middlewares in one version of a service's labels."""

    def __init__(self, labels: Labels) -> None:
        self.middlewares = group_options(labels, MIDDLEWARE_PREFIX)
        routers = (parse_router(*item) for item in group_options(labels, ROUTER_PREFIX).items())
        self.routers = sorted(routers, key=lambda router: (router.priority, router.name))
        self.by_name = {router.name: router for router in self.routers}
        scopes = [(scope, index) for index, router in enumerate(self.routers) for scope in router.rule.scopes]
        self._wildcards = {index for scope, index in scopes if scope.host.startswith("*")}
        self._addresses = sorted((scope.host + scope.path, index) for scope, index in scopes)
        self._lengths = {len(address) for address, _ in self._addresses}

    def get_type(self, name: str) -> str:
        """Return the type of a middleware, or "" if it is defined elsewhere."""
        return next(iter(self.middlewares.get(_strip_provider(name), ())), "").partition(".")[0]

    def list_ranges(self, name: str) -> list[str]:
        """Return the ranges of a middleware, or none if it isn't one of these labels' allowlists."""
        return split_comma_list(self.middlewares.get(name, {}).get(f"{self.get_type(name)}.sourcerange", ""))

    def is_guard(self, name: str) -> bool:
        return not self.get_type(name).startswith(_UNRESTRICTED_TYPES)

    def is_plain(self, router: LabeledRouter) -> bool:
        return not any(
            other.is_secure and other.covers(router) for other in (router, *self.list_overlapping(router))
        )

    def list_overlapping(self, router: LabeledRouter) -> list[LabeledRouter]:
        indexes = self._wildcards.union(*map(self._iter_candidates, router.rule.scopes))
        return [other for index in sorted(indexes) if (other := self.routers[index]).overlaps(router)]

    def _iter_candidates(self, scope: MatchScope) -> Iterator[int]:
        """Yield the indexes of the routers with an address that extends the scope's, or is a prefix of it."""
        address = "" if scope.host.startswith("*") else scope.host + scope.path
        prefixes = (address[:length] for length in self._lengths if length < len(address))
        for first, last in ((address, address + chr(sys.maxunicode)), *((text, text) for text in prefixes)):
            start = bisect_left(self._addresses, first, key=itemgetter(0))
            end = bisect_right(self._addresses, last, key=itemgetter(0))
            yield from (index for _, index in self._addresses[start:end])

    def redirects(self, router: LabeledRouter) -> bool:
        return "redirectscheme" in map(self.get_type, self.expand_chains(router.middlewares))

    def wrap_in_chain(self, name: str) -> "RouterSet":
        """Return an equivalent set in which the middleware is a chain, so that others can join it."""
        if CHAIN_OPTION in (definition := self.middlewares[name]):
            return self
        wrapped, member = copy(self), f"{name}-kept-{self.get_type(name)}"
        wrapped.middlewares = self.middlewares | {name: {CHAIN_OPTION: member}, member: definition}
        return wrapped

    def expand_chains(self, names: str, skipped: Collection[str] = ()) -> dict[str, str]:
        """Return the middlewares in a list, by their names without a provider."""
        found: dict[str, str] = {}
        pending, seen = split_comma_list(names)[::-1], set()
        while pending:
            spelling = pending.pop()
            name = _strip_provider(spelling)
            if spelling in skipped or CHAIN_OPTION not in self.middlewares.get(name, ()):
                found[name] = spelling
            elif name not in seen:
                seen.add(name)
                pending += split_comma_list(self.middlewares[name][CHAIN_OPTION])[::-1]
        return found


def parse_router(name: str, options: Options) -> LabeledRouter:
    text, priority = options.get("rule", ""), int(min(parse_priority(options), 2**62))
    entrypoints = frozenset(split_comma_list(options.get("entrypoints", "")))
    is_secure = is_secure_router(options) and any(key.startswith(TLS_OPTIONS) for key in options)
    return LabeledRouter(name, options, text, parse_rule(text), priority, is_secure, entrypoints)


def _strip_provider(name: str) -> str:
    return name.removesuffix("@docker").removesuffix("@swarm")


def set_priority(router: LabeledRouter, priority: int) -> LabeledRouter:
    if priority == router.priority:
        return router
    return parse_router(router.name, router.options | {"priority": str(priority)})


def set_rule(router: LabeledRouter, text: str) -> LabeledRouter:
    return set_priority(parse_router(router.name, router.options | {"rule": text}), router.priority)


def narrow_router(router: LabeledRouter, bounds: LabeledRouter) -> LabeledRouter:
    """Return the router with a rule that matches only the requests that both routers match."""
    if bounds.covers(router):
        return router
    scopes = _iter_common_scopes(router.rule, bounds.rule)
    rule = Rule(tuple(dict.fromkeys(scopes)), router.rule.unsupported or bounds.rule.unsupported)
    if is_literal(rule):
        return router._replace(text=" || ".join(map(format_scope, rule.scopes)), rule=rule)
    return router._replace(text=f"({bounds.text}) && ({router.text})", rule=rule)


def _iter_common_scopes(first: Rule, second: Rule) -> Iterator[MatchScope]:
    for one, other in product(first.scopes, second.scopes):
        host = other.host if one.matches_host(other.host) else one.host
        inner, outer = (one, other) if (one.path, one.exact) > (other.path, other.exact) else (other, one)
        if other.matches_host(host) and outer.contains(common := MatchScope(host, inner.path, inner.exact)):
            yield common


def format_scope(scope: MatchScope) -> str:
    return f"Host(`{scope.host}`) && {'Path' if scope.exact else 'PathPrefix'}(`{scope.path}`)"


def is_literal(rule: Rule) -> bool:
    """Return True if `format_scope` can express the whole rule."""
    return not rule.unsupported and not any(scope.host.startswith("*") for scope in rule.scopes)
