"""Parser for Traefik router rules. No I/O.

Unsupported rules are over-approximated, so that the requests they might match can be blocked.

    Host(`a`, `b`) && (PathPrefix(`/x`) || PathPrefix(`/y`))        a/x, a/y, b/x and b/y
    Host(`a`) && ClientIP(`10.0.0.0/8`)                             a, marked as unsupported
"""

import re
from collections.abc import Iterator, Sequence
from itertools import product
from typing import NamedTuple

from shoal_common.text.hostnames import normalize_hostname, normalize_route_path

_TOKENS = re.compile(r"""&&|\|\||[(),!]|[A-Za-z]+|`[^`]*`|"[^"]*"|\S""")
_QUOTES = ("`", '"')
_MAX_NESTING = 100
_MAX_SCOPES = 100
"""Bounds the expansion of `||` nested in `&&`."""
_SUPPORTED_MATCHERS_HINT = "use Host, Path or PathPrefix"


class MatchScope(NamedTuple):
    """A set of requests, defined by host and path."""

    host: str = "*"
    """A leading `*` matches every host with the given suffix, as in `*.example.org`."""
    path: str = "/"
    """Matched as a string prefix, unless `exact` is set."""
    exact: bool = False

    def contains(self, other: MatchScope) -> bool:
        """Return True if this scope matches every request that `other` matches."""
        if not self.matches_host(other.host):
            return False
        if self.exact:
            return other.exact and other.path == self.path
        return other.path.startswith(self.path)

    def matches_host(self, host: str) -> bool:
        """Return True if this scope covers the host, or every host of a wildcard pattern."""
        return host == self.host or (self.host.startswith("*") and host.endswith(self.host[1:]))


MATCH_ALL = MatchScope()


class Rule(NamedTuple):
    scopes: tuple[MatchScope, ...]
    """The requests that the rule matches, or a superset if the rule is unsupported."""
    unsupported: str
    """Why the rule is unsupported; empty if it is supported."""


def parse_rule(text: str) -> Rule:
    """Parse a router rule into the scopes that it matches."""
    tokens = _TOKENS.findall(text)
    if not tokens:
        return Rule((), "the rule is missing")
    parser = _RuleParser(tokens)
    try:
        # Each of these tokens can add a level of recursion, so stay below Python's limit.
        if tokens.count("(") + tokens.count("!") > _MAX_NESTING:
            raise _RuleSyntaxError("the rule is too complex")
        scopes = parser.parse_or()
        if parser.remaining:
            raise _RuleSyntaxError(f"unexpected {parser.remaining[0]}")
    except _RuleSyntaxError as error:
        return Rule(tuple(_extract_hosts(tokens)), str(error))
    if not parser.unsupported and any(scope.host == "*" for scope in scopes):
        parser.unsupported = "part of the rule has no Host matcher and would match all hostnames"
    return Rule(tuple(dict.fromkeys(scopes)), parser.unsupported)


class _RuleSyntaxError(Exception):
    """The rule is malformed. Traefik would not create the router either."""


def _extract_hosts(tokens: Sequence[str]) -> Iterator[MatchScope]:
    """Yield a scope for each host mentioned in a malformed rule."""
    for token in tokens:
        if token.startswith(_QUOTES) and "/" not in token:
            yield _parse_host_scope(token[1:-1])[0]


class _RuleParser:
    """Recursive descent parser."""

    def __init__(self, tokens: Sequence[str]) -> None:
        self.remaining = list(tokens)
        self.unsupported = ""
        """The first reason why the scopes only approximate the rule."""

    def parse_or(self) -> list[MatchScope]:
        """Parse operands joined by `||`."""
        scopes = self._parse_and()
        while self.remaining[:1] == ["||"]:
            self._consume()
            scopes += self._parse_and()
        return scopes

    def _parse_and(self) -> list[MatchScope]:
        """Parse operands joined by `&&`."""
        scopes = self._parse_operand()
        while self.remaining[:1] == ["&&"]:
            self._consume()
            right = self._parse_operand()
            if len(scopes) * len(right) <= _MAX_SCOPES:
                scopes = [self._intersect(*pair) for pair in product(scopes, right)]
                continue
            self._mark_unsupported(f"the rule expands to more than {_MAX_SCOPES} host and path combinations")
            # Either side is a superset of the intersection. Prefer the one that names hosts.
            if any(scope.host == "*" for scope in scopes):
                scopes = right
        return scopes

    def _parse_operand(self) -> list[MatchScope]:
        """Parse a matcher, a negation or a parenthesized expression."""
        name = self._consume()
        if name == "(":
            scopes = self.parse_or()
            self._consume(")")
            return scopes
        if name == "!":
            self._mark_unsupported(f"negation (!) is not supported: {_SUPPORTED_MATCHERS_HINT}")
            # Consume the operand, but ignore its hosts: a negation can match any host.
            self._parse_operand()
            return [MATCH_ALL]
        if not name.isalpha():
            raise _RuleSyntaxError(f"unexpected {name}")
        return self._parse_matcher(name)

    def _parse_matcher(self, name: str) -> list[MatchScope]:
        """Parse a matcher's arguments and return its scopes."""
        self._consume("(")
        values = []
        while (token := self._consume()) != ")":
            if token.startswith(_QUOTES):
                values.append(token[1:-1])
            elif token != ",":
                raise _RuleSyntaxError(f"{token} must be enclosed in backticks")
        match name.lower():
            case "host":
                scopes = [self._accept_scope(*_parse_host_scope(value)) for value in values]
            case "path":
                scopes = [self._accept_scope(*_parse_path_scope(value, exact=True)) for value in values]
            case "pathprefix":
                scopes = [self._accept_scope(*_parse_path_scope(value, exact=False)) for value in values]
            case "hostregexp":
                self._mark_unsupported(f"{name} is not supported: {_SUPPORTED_MATCHERS_HINT}")
                scopes = [MatchScope(host=f"*{_find_literal_suffix(value)}") for value in values]
            case _:
                self._mark_unsupported(f"{name} is not supported: {_SUPPORTED_MATCHERS_HINT}")
                scopes = []
        return scopes or [MATCH_ALL]

    def _intersect(self, left: MatchScope, right: MatchScope) -> MatchScope:
        """Return the intersection of two scopes, or a superset of it."""
        if "*" not in (left.host, right.host) or not (_matches_any_path(left) or _matches_any_path(right)):
            self._mark_unsupported("&& cannot combine two hosts or two paths")
        host = left.host if right.matches_host(left.host) else right.host
        path = left if _matches_any_path(right) else right
        return MatchScope(host=host, path=path.path, exact=path.exact)

    def _consume(self, *expected: str) -> str:
        """Pop the next token, which must be one of `expected` if any are given."""
        token = self.remaining.pop(0) if self.remaining else "end of rule"
        if (expected and token not in expected) or token == "end of rule":
            raise _RuleSyntaxError(f"unexpected {token}")
        return token

    def _mark_unsupported(self, reason: str) -> None:
        self.unsupported = self.unsupported or reason

    def _accept_scope(self, scope: MatchScope, reason: str) -> MatchScope:
        self._mark_unsupported(reason)
        return scope


def _matches_any_path(scope: MatchScope) -> bool:
    return scope.path == "/" and not scope.exact


def _parse_host_scope(text: str) -> tuple[MatchScope, str]:
    """Return a host's scope, and the reason if the host is unsupported."""
    if "{" in text:
        return MatchScope(
            host=f"*{_find_literal_suffix(text)}"
        ), f"host pattern `{text}` is not supported: expected a literal hostname"
    try:
        return MatchScope(host=normalize_hostname(text)), ""
    except ValueError as error:
        return MatchScope(host=text.lower()), str(error)


def _parse_path_scope(text: str, *, exact: bool) -> tuple[MatchScope, str]:
    """Return a path's scope, and the reason if the path is unsupported."""
    if "{" in text:
        return MATCH_ALL, f"path pattern `{text}` is not supported: expected a literal path"
    try:
        path = normalize_route_path(text)
    except ValueError as error:
        return MATCH_ALL, str(error)
    # In Traefik, `/api/` does not match `/api`.
    if text.endswith("/") and path != "/":
        path += "/"
    return MatchScope(path=path, exact=exact), ""


def _find_literal_suffix(pattern: str) -> str:
    """Return a suffix that every host matching the pattern is guaranteed to have, possibly "".

    Accepts Traefik 3 syntax (`^.+[.]example[.]org$`) and Traefik 2 syntax (`{name:[a-z]+}.example.org`).
    """
    # In Traefik 3, `{4}` is a quantifier rather than a named placeholder.
    head, brace, tail = pattern.rpartition("}")
    if re.fullmatch(r"[\w.-]*", tail) and re.search(r"\{[a-zA-Z_]\w*(?::|\}\Z)", head + brace):
        return tail.lower()
    depth = 0
    for character in re.sub(r"\\.|\[[^\]]*\]|(\[[^\]]*)", r"\1", pattern):
        depth += (character == "(") - (character == ")")
        if depth < 0 or (character == "|" and not depth):
            return ""
    literals = re.finditer(r"(\\?)((?:\\\.|[\w-])++)(\$$)?", pattern)
    suffix = next((literal for literal in literals if literal[3]), None)
    if suffix is None or depth:
        return ""
    return suffix[2][len(suffix[1]) :].replace("\\.", ".").lower()
