"""Evaluates the `constraints` of a Traefik provider, which select services by their labels. Pure.

Label(`tier`, `public`) && !LabelRegex(`stage`, `test.*`)
"""

import re
from collections import deque
from collections.abc import Mapping

lazy import re2

_STRING = r"""\s*(?:`([^`]*)`|"([^"\\]*)")\s*"""
_TOKEN = re.compile(rf"\s*(?:(&&|\|\||[!()])|(Label|LabelRegex)\({_STRING},{_STRING}\))\s*")
_MAX_TOKENS = 200


def matches_constraints(expression: str, labels: Mapping[str, str]) -> bool:
    """Return True if the labels satisfy the expression. Raises ValueError if it is unsupported."""
    tokens, position = deque[str | bool](), 0
    while position < len(expression):
        token = _TOKEN.match(expression, position)
        if token is None or len(tokens) == _MAX_TOKENS:
            raise ValueError(f"unsupported constraints {expression[:200]}")
        value, wanted = labels.get(token[3] or token[4] or ""), token[5] or token[6] or ""
        if token[2] == "LabelRegex":
            tokens.append(value is not None and _search(wanted, value))
        else:
            tokens.append(token[1] or (value or "") == wanted)
        position = token.end()
    tokens.append("end")
    result = _read_alternatives(tokens)
    if list(tokens) != ["end"]:
        raise ValueError(f"unsupported constraints {expression[:200]}")
    return result


def _search(pattern: str, value: str) -> bool:
    options = re2.Options()
    options.log_errors = False
    try:
        return re2.search(pattern, value, options) is not None
    except re2.error as error:
        raise ValueError(f"unsupported constraints: invalid pattern {pattern[:200]}") from error


def _read_alternatives(tokens: deque[str | bool]) -> bool:
    alternatives = [_read_operand(tokens)]
    while tokens[0] in ("&&", "||"):
        if tokens.popleft() == "&&":
            alternatives[-1] &= _read_operand(tokens)
        else:
            alternatives.append(_read_operand(tokens))
    return any(alternatives)


def _read_operand(tokens: deque[str | bool]) -> bool:
    token = tokens.popleft()
    if isinstance(token, bool):
        return token
    if token == "!":
        return not _read_operand(tokens)
    if token == "(":
        result = _read_alternatives(tokens)
        if tokens.popleft() == ")":
            return result
    raise ValueError("unsupported constraints: an operand or a parenthesis is missing")
