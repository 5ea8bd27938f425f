"""The Traefik labels after an automatic rollback. Pure.

A guard is a middleware that may deny a request. The previous routers always return, with their backends and
rewrites, and each address gains the guards that the release gave it. Routers are matched by their addresses,
because a release can rename, split and merge them.
"""

from collections.abc import Iterable, Iterator, Mapping
from ipaddress import ip_network
from itertools import count, dropwhile, product

from manager.web.traefik.labels import (
    MIDDLEWARE_PREFIX,
    ROUTER_PREFIX,
    Options,
)
from manager.web.traefik.middlewares import split_comma_list
from manager.web.traefik.router_set import (
    CHAIN_OPTION,
    TLS_OPTIONS,
    LabeledRouter,
    RouterSet,
    format_scope,
    is_literal,
    narrow_router,
    parse_router,
    set_priority,
    set_rule,
)
from shoal_common.api.specs import Labels

_PURPOSES = {
    **dict.fromkeys(("basicauth", "digestauth", "forwardauth"), "login"),
    **dict.fromkeys(("ipallowlist", "ipwhitelist"), "allowlist"),
}
"""The middleware types that are known to restrict access."""
_REDIRECT = "shoal-kept-https"


def keep_guards(previous: Labels, current: Labels, *, handles_login: bool = False) -> Labels:
    """Return the previous labels with the release's guards. The caller adds new middlewares' definitions.

    If the service had no routers, it keeps one without a guard only if it handles its own login.
    """
    old, new = RouterSet(previous), RouterSet(current)
    if (old.routers, old.middlewares) == (new.routers, new.middlewares):
        return previous
    labels = _replace_groups(previous, MIDDLEWARE_PREFIX, dict(_iter_changed_definitions(old, new)))
    routers = (
        _merge_routers(old, new) if old.routers else _select_first_routers(old, new, keep_all=handles_login)
    )
    if any(_REDIRECT in options.get("middlewares", "") for options in routers.values()):
        labels = _replace_groups(labels, MIDDLEWARE_PREFIX, {_REDIRECT: {"redirectscheme.scheme": "https"}})
    return _replace_groups(labels, ROUTER_PREFIX, routers)


def _select_first_routers(old: RouterSet, new: RouterSet, *, keep_all: bool) -> dict[str, Options]:
    """Return the routers that stay. Those without a guard can lead to a new guard's login."""
    guarded = {router.name for router in new.routers if _merge_lists("", router.middlewares, old, new)}
    if not guarded and _PURPOSES.keys().isdisjoint(
        map(new.get_type, new.middlewares.keys() - old.middlewares)
    ):
        return {}
    return {router.name: router.options for router in new.routers if keep_all or router.name in guarded}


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


def _iter_changed_definitions(old: RouterSet, new: RouterSet) -> Iterator[tuple[str, Options]]:
    for name, before in old.middlewares.items():
        if (after := new.middlewares.get(name, before)) == before:
            continue
        if CHAIN_OPTION in before or old.get_type(name) != new.get_type(name):
            yield from _merge_as_chains(name, old.wrap_in_chain(name), new.wrap_in_chain(name))
        elif new.get_type(name) in _PURPOSES:
            yield name, after


def _merge_as_chains(name: str, old: RouterSet, new: RouterSet) -> Iterator[tuple[str, Options]]:
    """Yield a chain that has gained a guard, and the members that `wrap_in_chain` has named."""
    before, after = (version.middlewares[name][CHAIN_OPTION] for version in (old, new))
    if (merged := _merge_lists(before, after, old, new)) == before:
        return
    yield name, {CHAIN_OPTION: merged}
    for member in split_comma_list(merged):
        definition = old.middlewares.get(member) or new.middlewares.get(member)
        if definition and member.startswith(f"{name}-kept-"):
            yield member, definition


def is_widened(previous: Iterable[str], current: Iterable[str]) -> bool:
    """Return True if there was an allowlist, and the current one contains all of its ranges."""
    try:
        before, after = ([ip_network(text, strict=False) for text in texts] for texts in (previous, current))
    except ValueError:
        return False
    return bool(before) and all(any(old[0] in new and old[-1] in new for new in after) for old in before)


def _merge_lists(previous: str, current: str, old: RouterSet, new: RouterSet) -> str:
    """Return the previous list of middlewares with the guards that the current list has added."""
    shared = {*split_comma_list(previous)} & {*split_comma_list(current)}
    before, after = old.expand_chains(previous, shared), new.expand_chains(current, shared)
    added = set(filter(new.is_guard, after.keys() - before))
    dropped = set(filter(old.is_guard, before.keys() - after))
    for narrow, wide in product(dropped, added):
        if is_widened(old.list_ranges(narrow), new.list_ranges(wide)):
            dropped, added = dropped - {narrow}, added - {wide}
    purposes = {_PURPOSES[kind] for kind in map(new.get_type, added) if kind in _PURPOSES}
    # A middleware from elsewhere may admit everyone, so it is no replacement.
    if not added or (dropped and not purposes):
        return previous
    # Two guards with one purpose could deny everyone.
    replaced = {name for name in dropped if _PURPOSES.get(old.get_type(name)) in (None, *purposes)}
    kept = (before.keys() | added) - replaced
    return ",".join(spelling for name, spelling in (after | before).items() if name in kept)


def _merge_routers(old: RouterSet, new: RouterSet) -> dict[str, Options]:
    """Return the routers that differ from the previous ones.

    Priorities change as little as possible, because other services' routers compete for the same requests.
    """
    changed: dict[str, Options] = {}
    raised: dict[str, list[LabeledRouter]] = {}
    moved = dict(_iter_https_moves(old, new))
    for original in old.routers:
        rivals = (part for other in old.list_overlapping(original) for part in raised.get(other.name, ()))
        above = [other.priority + 1 or 1 for other in rivals if other.overlaps(original)]
        router = set_priority(original, max([original.priority, *above]))
        first, *others = _split_by_address(router, old, new, moved)
        if first.options != original.options:
            changed[router.name] = first.options
        spare = (name for number in count(2) if (name := f"{router.name}-kept-{number}") not in old.by_name)
        changed |= {next(spare): other.options for other in others}
        raised[router.name] = [other for other in (first, *others) if other.priority > original.priority]
    return changed


def _iter_https_moves(old: RouterSet, new: RouterSet) -> Iterator[tuple[str, Options]]:
    """Yield the hostnames that gained both HTTPS and a guard, with their TLS options.

    Plain HTTP would expose the password. All of their routers move, so that none bypasses another's guard.
    """
    for router in filter(old.is_plain, old.routers):
        whole, parts = _find_successors(router, old, new)
        for other in (whole, *parts):
            merged = _merge_lists(router.middlewares, other.middlewares, old, new)
            if other.is_secure and merged != router.middlewares:
                tls = {key: value for key, value in other.options.items() if key.startswith(TLS_OPTIONS)}
                yield from ((scope.host, tls) for scope in (router if other is whole else other).rule.scopes)


def _split_by_address(
    router: LabeledRouter, old: RouterSet, new: RouterSet, moved: Mapping[str, Options]
) -> list[LabeledRouter]:
    """Return the router with its new guards, or a router for each of its addresses if their guards differ."""
    guarded, scopes = _guard_router(router, old, new, moved), router.rule.scopes
    if len(guarded) == 1 or len(scopes) < 2 or not is_literal(router.rule):
        return guarded
    widest = [scope for scope in scopes if sum(other.contains(scope) for other in scopes) == 1]
    pieces = [set_rule(router, format_scope(scope)) for scope in widest]
    return [part for piece in pieces for part in _guard_router(piece, old, new, moved)]


def _guard_router(
    router: LabeledRouter, old: RouterSet, new: RouterSet, moved: Mapping[str, Options]
) -> list[LabeledRouter]:
    """Return the router with its new guards, followed by routers for the requests that need others."""

    def merge(successor: LabeledRouter) -> str:
        return _merge_lists(router.middlewares, successor.middlewares, old, new)

    def build(options: Options, middlewares: str) -> LabeledRouter:
        return parse_router(router.name, options | ({"middlewares": middlewares} if middlewares else {}))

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
        options = {key: value for key, value in options.items() if not key.startswith(TLS_OPTIONS)} | tls
        results.append(redirect)
    results.append(build(options, merge(whole)))
    for part in dropwhile(lambda part: merge(part) == merge(whole), parts):
        priority = results[-1].priority + 1 or 1  # 0 means the default
        results.append(set_priority(build(options | {"rule": part.text}, merge(part)), priority))
    return results


def _is_bypass(router: LabeledRouter, old: RouterSet, new: RouterSet) -> bool:
    """Return True for an HTTP router that the release closed or redirected to a guarded one on HTTPS."""
    if router.is_secure or old.redirects(router):
        return False
    overlapping = new.list_overlapping(router)
    return all(
        other.is_secure or new.redirects(other) or not other.covers(router) for other in overlapping
    ) and any(other.is_secure and _merge_lists("", other.middlewares, old, new) for other in overlapping)


def _find_successors(
    router: LabeledRouter, old: RouterSet, new: RouterSet
) -> tuple[LabeledRouter, list[LabeledRouter]]:
    """Return the release's router for all of a router's requests, and those that take a part of them.

    The parts begin with the lowest priority, and their rules are narrowed to these requests. If the requests
    were served only over plain HTTP, the release may have moved them to HTTPS.
    """
    is_plain = old.is_plain(router)
    rivals = [
        other
        for other in old.list_overlapping(router)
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
    parts: list[LabeledRouter] = []
    for candidate in reversed(candidates):
        if candidate.covers(router):
            return candidate, parts
        part = narrow_router(candidate, router)
        if not any(other.covers(part) for other in (*rivals, *parts)):
            parts.insert(0, part)
    return new.by_name.get(router.name, router), parts
