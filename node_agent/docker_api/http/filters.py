"""Docker's `filters` parameter for list, events and prune requests: `?filters={"label":{"a=b":true}}`."""

from collections.abc import Callable, Collection, Iterable, Mapping, Set
from typing import Any

import msgspec
lazy import re2

from shoal_common.api.errors import InvalidArgument, InvalidValue

_TRUE, _FALSE = frozenset({"1", "true"}), frozenset({"0", "false"})
"""Values that Docker accepts for boolean filters."""
_SPECIAL = frozenset("\\.+*?()|[]{}^$")


class Filters:
    """A request's filter values, keyed by filter name.

    An absent filter matches everything. Multiple values of one filter are ORed.
    """

    __slots__ = ("_matchers", "_values")

    def __init__(self, values: Mapping[str, Iterable[str]] = {}) -> None:
        self._values = {name: tuple(items) for name, items in values.items()}
        self._matchers: dict[str, list[Callable[[str], object]]] = {}

    @classmethod
    def parse(cls, text: str, *, allowed: Collection[str] | None = None) -> Filters:
        """Parse a `filters` parameter, in the API 1.22 format or the legacy list format.

        As in Docker, names not in `allowed` are rejected.
        """
        if not text:
            return cls()
        try:
            decoded: Any = msgspec.json.decode(text.encode())
        except msgspec.DecodeError as error:
            raise InvalidValue(f"invalid filters: {error}", "filters") from error
        except RecursionError as error:
            raise InvalidArgument(
                "invalid filters: maximum nesting depth exceeded", code="nesting_too_deep", field="filters"
            ) from error
        if decoded is None:  # JSON null means no filters
            return cls()
        if not isinstance(decoded, dict) or not all(
            items is None or _is_string_set(items) for items in decoded.values()
        ):
            raise InvalidValue(
                'invalid filters: expected an object of objects such as {"label":{"key=value":true}}',
                "filters",
            )
        if allowed is not None:
            for name in decoded:
                if name not in allowed:
                    raise InvalidArgument(f"invalid filter '{name}'", code="invalid_filter", filter=name)
        # As in Docker, a filter without a value is ignored.
        return cls({name: items for name, items in decoded.items() if items})

    def __bool__(self) -> bool:
        return bool(self._values)

    def __contains__(self, name: str) -> bool:
        return name in self._values

    @property
    def names(self) -> Set[str]:
        return self._values.keys()

    def get(self, name: str) -> tuple[str, ...]:
        """Return a filter's values, or an empty tuple if it is absent."""
        return self._values.get(name, ())

    def matches_exact(self, name: str, value: str) -> bool:
        """Return True if `value` equals any of the filter's values."""
        requested = self._values.get(name)
        return requested is None or value in requested

    def matches_prefix(self, name: str, value: str) -> bool:
        """Return True if `value` starts with any of the filter's values. Docker matches IDs this way."""
        requested = self._values.get(name)
        return requested is None or value.startswith(requested)

    def matches_pattern(self, name: str, value: str) -> bool:
        """Return True if any filter value matches as a substring or regex. Docker matches names this way."""
        requested = self._values.get(name)
        if requested is None or any(text in value for text in requested):
            return True
        if name not in self._matchers:
            patterns = (compile_user_pattern(text) for text in requested if not _SPECIAL.isdisjoint(text))
            self._matchers[name] = [pattern.search for pattern in patterns if pattern is not None]
        return any(search(value) for search in self._matchers[name])

    def matches_labels(self, labels: Mapping[str, str] | None, *, name: str = "label") -> bool:
        """Return True if `labels` matches every requested `key` or `key=value`."""
        return all(_has_label(selector, labels or {}) for selector in self.get(name))

    def is_excluded(self, labels: Mapping[str, str] | None) -> bool:
        """Return True if `label!` excludes an object from pruning. As in Docker, all labels must match."""
        return bool(self.get("label!")) and self.matches_labels(labels, name="label!")

    def get_bool(self, name: str, *, default: bool) -> bool:
        """Return a boolean filter. As in Docker, only true, 1, false and 0 are accepted."""
        values = set(self.get(name))
        if not values:
            return default
        if values <= _TRUE:
            return True
        if values <= _FALSE:
            return False
        raise InvalidArgument(
            f"invalid filter '{name}=[{' '.join(sorted(values))}]': expected true, 1, false or 0",
            code="invalid_filter",
            filter=name,
            value=" ".join(sorted(values)),
        )

    def with_values(self, name: str, *values: str) -> Filters:
        """Return a copy with `values` added to a filter."""
        return Filters({**self._values, name: (*self.get(name), *values)})

    def without(self, *names: str) -> Filters:
        """Return a copy without the named filters."""
        return Filters({name: items for name, items in self._values.items() if name not in names})

    def encode(self) -> str:
        """Encode as a `filters` parameter."""
        sets = {name: dict.fromkeys(items, True) for name, items in self._values.items()}
        return msgspec.json.encode(sets).decode()


def _is_string_set(value: object) -> bool:
    return isinstance(value, dict | list) and all(isinstance(item, str) for item in value)


def compile_user_pattern(pattern: str) -> Any:
    """Compile a regular expression from a request, or return None if it is invalid.

    RE2 has the syntax that Docker accepts, and matches in linear time. With `re`, a pattern such as `(.*)*x`
    would block the event loop for good.
    """
    options = re2.Options()
    options.log_errors, options.never_capture = False, True
    try:
        return re2.compile(pattern, options)
    except re2.error:
        return None


def _has_label(selector: str, labels: Mapping[str, str]) -> bool:
    key, equals, value = selector.partition("=")
    return key in labels and (not equals or labels[key] == value)
