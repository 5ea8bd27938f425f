"""YAML parser for stack files that records the line of each value.

Built on libyaml events instead of PyYAML's constructors, to match Docker's decoder (go-yaml v3). That decoder
resolves plain scalars differently, rejects duplicate keys, and allows anchors to be redefined.
"""

import base64
import binascii
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cached_property
from typing import NamedTuple

import msgspec
from yaml import YAMLError
from yaml._yaml import CParser
from yaml.events import (
    AliasEvent,
    DocumentStartEvent,
    Event,
    MappingEndEvent,
    MappingStartEvent,
    NodeEvent,
    ScalarEvent,
    SequenceEndEvent,
    SequenceStartEvent,
    StreamEndEvent,
)

from stack_specs.errors import QUOTE_HINT, UNQUOTE_HINT, FieldError, KeyPath, StackError
from stack_specs.syntax import limits, yaml_hints
from stack_specs.syntax.yaml_scalars import Scalar, Timestamp, Value, resolve_scalar

_YAML_TAG_PREFIX = "tag:yaml.org,2002:"
_MERGE_KEY = "<<"


# -- syntax tree ---------------------------------------------------------------------------------------------
class ScalarNode(msgspec.Struct, frozen=True, kw_only=True):
    """An unresolved YAML scalar."""

    line: int
    source_text: str = msgspec.field(name="written")
    plain: bool
    """True if unquoted. Only plain scalars resolve to other types, such as numbers."""
    tag: str | None
    """Explicit tag, such as !!str."""


class SequenceNode(msgspec.Struct, frozen=True, kw_only=True):
    """A YAML sequence."""

    line: int
    nodes: list[Node]
    tag: str | None = None
    """Explicit tag, such as !reset."""


class MappingNode(msgspec.Struct, frozen=True, kw_only=True, dict=True):
    """A YAML mapping, with merge keys not yet applied."""

    line: int
    nodes: list[tuple[Node, Node]]
    tag: str | None = None
    """Explicit tag, such as !reset."""

    # Cached, because the location of every service is looked up in the same mapping.
    @cached_property
    def children(self) -> dict[str | int, tuple[int, Node]]:
        """The line and value of each key, except those inherited through a merge key."""
        return {
            name.source_text: (name.line, value)
            for name, value in reversed(self.nodes)
            if isinstance(name, ScalarNode) and not _is_merge(name)
        }

    @cached_property
    def merged(self) -> list[Node]:
        """The values of the merge keys, by precedence."""
        values = (value for name, value in self.nodes if _is_merge(name))
        return [
            node for value in values for node in (value.nodes if isinstance(value, SequenceNode) else [value])
        ]

    @cached_property
    def key_with_unicode_space(self) -> ScalarNode | None:
        keys = (key for key, _ in self.nodes if isinstance(key, ScalarNode))
        return next((key for key in keys if yaml_hints.find_unicode_space(key.source_text)), None)


Node = ScalarNode | SequenceNode | MappingNode


class Document(msgspec.Struct, frozen=True, kw_only=True):
    """A parsed stack file, with its values and their source locations."""

    name: str
    """The file's path, or `standard input`."""
    root: Node
    content: dict[str, Value]
    variables_hint: str = msgspec.field(default="in the environment (.env is not read)", name="variables")
    """Phrase for error messages that describes where variables can be set."""

    def line_of(self, path: KeyPath) -> int | None:
        """Return the line of the key or list item at `path`, or of its nearest existing ancestor."""
        node, line = self.root, None
        for key in path:
            child = _find_child(node, key)
            if child is None:
                break
            line, node = child
        return line

    def key_lines(self, key: str) -> dict[str, int]:
        """Return the line of each key in a top-level section."""
        section = self.node_at((key,))
        entries = section.nodes if isinstance(section, MappingNode) else ()
        return {name.source_text: name.line for name, _ in entries if isinstance(name, ScalarNode)}

    def depth_of(self, path: KeyPath) -> int:
        """Return the length of the longest prefix of `path` that exists in this file.

        Errors are attributed to the file with the longest match.
        """
        node = self.root
        for depth, key in enumerate(path):
            child = _find_child(node, key)
            if child is None:
                return depth
            _, node = child
        return len(path)

    def error(self, field_error: FieldError) -> StackError:
        """Convert a FieldError to a StackError with the file name and line."""
        if whitespace_error := self._find_bad_whitespace(field_error.path):
            return whitespace_error
        remedy = _refine_remedy(field_error.remedy, self.node_at(field_error.path), self.variables_hint)
        return StackError(
            file=self.name,
            line=self.line_of(field_error.path),
            path=field_error.path,
            problem=field_error.problem,
            remedy=remedy,
        )

    def node_at(self, path: KeyPath) -> Node | None:
        """Return the node at `path`, or None."""
        node: Node = self.root
        for key in path:
            child = _find_child(node, key)
            if child is None:
                return None
            _, node = child
        return node

    def _find_bad_whitespace(self, path: KeyPath) -> StackError | None:
        """Return an error if a key along `path` contains whitespace that YAML does not treat as a space.

        Such a character explains why the key is nested incorrectly.
        """
        for depth in range(len(path) + 1):
            node = self.node_at(path[:depth])
            if isinstance(node, MappingNode) and (key := node.key_with_unicode_space):
                problem = (
                    f"key {yaml_hints.strip_unicode_spaces(key.source_text)!r} contains or follows a "
                    f"{yaml_hints.find_unicode_space(key.source_text)}, which is not valid YAML whitespace"
                )
                return StackError(
                    file=self.name,
                    line=key.line,
                    path=(),
                    problem=problem,
                    remedy="replace it with a regular space",
                )
        return None


# -- parsing -------------------------------------------------------------------------------------------------
def parse(name: str, source: bytes) -> Document:
    """Parse the first document of a YAML file. Like Docker, ignores any others."""
    with _translate_errors(name, source):
        root = _Composer(source).compose()
    return decode(name, root)


def parse_nodes(name: str, source: bytes) -> Iterator[Node]:
    """Yield the root node of each document in a YAML file, for use with `decode`."""
    with _translate_errors(name, source):
        composer, count = _Composer(source), 0
        while (root := composer.compose()) is not None:
            count += 1
            limits.check_document_count(count)
            yield root


def decode(name: str, root: Node | None) -> Document:
    """Decode a root node, which must be a mapping, into a Document. `root` is None for an empty file."""
    with _translate_errors(name, b""):
        content = _Decoder().decode(root, ()) if root else None
    if root is not None and isinstance(content, dict):
        return Document(name=name, root=root, content=content)
    remedy = yaml_hints.suggest_collection_fix(content) if isinstance(content, str) else ""
    if not remedy:
        remedy = "add a `services:` section"
        if root is None:
            remedy = f"the file is empty, so {remedy}"
    raise StackError(file=name, line=1, path=(), problem="top-level object must be a mapping", remedy=remedy)


@contextmanager
def _translate_errors(name: str, source: bytes) -> Iterator[None]:
    """Convert parser errors to a StackError with the file, line and cause."""
    try:
        yield
    except YAMLError as error:
        cause = yaml_hints.diagnose_yaml_error(source, error)
        raise StackError(
            file=name, line=cause.line, path=(), problem=cause.problem, remedy=cause.remedy
        ) from error
    except limits.SizeLimitError as error:
        raise StackError(file=name, line=None, path=(), problem=error.problem, remedy=error.remedy) from error
    except _LocatedError as located:
        field_error = located.field_error
        raise StackError(
            file=name,
            line=located.line,
            path=field_error.path,
            problem=field_error.problem,
            remedy=field_error.remedy,
        ) from located


class _LocatedError(Exception):
    """A FieldError with a known line number."""

    def __init__(self, line: int, path: KeyPath, problem: str, remedy: str = "") -> None:
        self.line, self.field_error = line, FieldError(path, problem, remedy)
        super().__init__(str(self.field_error))


# -- events to nodes -----------------------------------------------------------------------------------------
class _Anchor(NamedTuple):
    """An anchored node, and what each alias of it adds to the document."""

    node: Node
    size: int
    values: int
    depth: int


class _Composer:
    """Builds nodes from parser events. An alias resolves to the most recent definition of its anchor."""

    def __init__(self, source: bytes) -> None:
        limits.check_file_size(source)
        self._parser = CParser(source)
        self._anchors: dict[str, _Anchor | None] = {}  # None while the anchored node is being composed
        """Anchors defined so far."""
        self._expanded = limits.SizeBudget()
        self._written_values = self._deepest = 0
        self._line = 1

    def compose(self) -> Node | None:
        """Return the root node of the next document, or None at the end of the stream."""
        # Skip the stream start or the previous document's end event.
        while not self._parser.check_event(DocumentStartEvent):
            if isinstance(self._parser.get_event(), StreamEndEvent):
                return None
        self._parser.get_event()
        try:
            return self._compose_node(0)
        except limits.SizeLimitError as error:
            raise _LocatedError(self._line, (), error.problem, error.remedy) from error

    def _compose_node(self, depth: int, *, is_key: bool = False) -> Node:
        event = self._parser.get_event()
        line = 1
        if event is not None and event.start_mark is not None:
            line = self._line = event.start_mark.line + 1
        if not isinstance(event, NodeEvent):
            raise _LocatedError(line, (), f"expected a value, got {type(event).__name__}")
        self._written_values += not is_key
        limits.check_value_count(self._written_values)
        if isinstance(event, AliasEvent):
            anchor = self._resolve_alias(event.anchor or "", line)
            self._charge(anchor.size, anchor.values, depth + anchor.depth)
            return anchor.node
        if event.anchor is None:
            return self._compose_content(event, line, depth)
        # An alias to an incomplete node would form a cycle.
        self._anchors[event.anchor] = None
        size, values, deepest = self._expanded.size, self._expanded.values, self._deepest
        self._deepest = depth
        node = self._compose_content(event, line, depth)
        self._anchors[event.anchor] = _Anchor(
            node, self._expanded.size - size, self._expanded.values - values, self._deepest - depth
        )
        self._deepest = max(deepest, self._deepest)
        return node

    def _charge(self, size: int, values: int, depth: int) -> None:
        self._expanded.charge(size, values)
        if depth > self._deepest:
            limits.check_depth(depth)
            self._deepest = depth

    def _compose_content(self, event: NodeEvent, line: int, depth: int) -> Node:
        """Compose the scalar, sequence or mapping that starts with `event`."""
        self._charge(len(event.value) if isinstance(event, ScalarEvent) else 0, 1, depth)
        if isinstance(event, ScalarEvent):
            return ScalarNode(
                line=line,
                source_text=event.value,
                plain=not event.style,
                tag=event.tag if event.tag != "!" else None,
            )
        if isinstance(event, SequenceStartEvent):
            return SequenceNode(
                line=line, nodes=list(self._compose_children(SequenceEndEvent, depth)), tag=event.tag
            )
        tag = event.tag if isinstance(event, MappingStartEvent) else None
        nodes = list(self._compose_children(MappingEndEvent, depth))
        # Keys and values alternate.
        return MappingNode(line=line, nodes=list(zip(nodes[::2], nodes[1::2], strict=True)), tag=tag)

    def _compose_children(self, end: type[Event], depth: int) -> Iterator[Node]:
        """Yield the child nodes of a sequence or mapping, and consume its end event."""
        is_key = False
        while not self._parser.check_event(end):
            is_key = end is MappingEndEvent and not is_key
            yield self._compose_node(depth + 1, is_key=is_key)
        self._parser.get_event()

    def _resolve_alias(self, anchor: str, line: int) -> _Anchor:
        if anchor not in self._anchors:
            raise _LocatedError(
                line,
                (),
                f"alias *{anchor} refers to undefined anchor &{anchor}",
                "define the anchor before its first use, or quote the value",
            )
        anchored = self._anchors[anchor]
        if anchored is None:
            raise _LocatedError(
                line, (), f"anchor &{anchor} references itself", "remove the alias from the anchor's value"
            )
        return anchored


# -- nodes to values -----------------------------------------------------------------------------------------
class _Decoder:
    """Converts nodes to values. An anchored node is decoded once."""

    def __init__(self) -> None:
        self._cache: dict[int, Value] = {}
        """Decoded collections, by node ID."""

    def decode(self, node: Node, path: KeyPath) -> Value:
        if isinstance(node, ScalarNode):
            return _decode_scalar(node, path)
        if id(node) not in self._cache:
            self._cache[id(node)] = (
                self._decode_mapping(node, path)
                if isinstance(node, MappingNode)
                else self._decode_sequence(node, path)
            )
        return self._cache[id(node)]

    def _decode_sequence(self, node: SequenceNode, path: KeyPath) -> Value:
        return [self.decode(item, (*path, index)) for index, item in enumerate(node.nodes)]

    def _decode_mapping(self, node: MappingNode, path: KeyPath) -> dict[str, Value]:
        """Decode a mapping and apply its merge keys. Explicit keys override merged ones."""
        seen: dict[str, int] = {}
        merged: list[dict[str, Value]] = []
        explicit: dict[str, Value] = {}
        for key, node_value in node.nodes:
            name = _decode_key(key, path)
            if name in seen:
                raise _LocatedError(
                    key.line,
                    (*path, name),
                    f"duplicate key (first defined on line {seen[name]})",
                    "remove one of them",
                )
            seen[name] = key.line
            if _is_merge(key):
                merged += self._decode_merge_sources(node_value, path)
            else:
                explicit[name] = self.decode(node_value, (*path, name))
        # Earlier merge sources take precedence, so apply them last.
        inherited: dict[str, Value] = {}
        for mapping in reversed(merged):
            inherited |= mapping
        return inherited | explicit

    def _decode_merge_sources(self, node: Node, path: KeyPath) -> list[dict[str, Value]]:
        """Decode the value of a merge key into a list of mappings."""
        sources = node.nodes if isinstance(node, SequenceNode) else [node]
        values = [self.decode(source, path) for source in sources]
        mappings = [value for value in values if isinstance(value, dict)]
        if len(mappings) != len(values):
            raise _LocatedError(
                node.line,
                (*path, _MERGE_KEY),
                "merge key requires a mapping or a list of mappings",
                "use an alias that refers to a mapping",
            )
        return mappings


def _is_merge(key: Node) -> bool:
    """Return True if the node is the merge key `<<`."""
    return (
        isinstance(key, ScalarNode)
        and key.source_text == _MERGE_KEY
        # A quoted `<<` is an ordinary key.
        and (key.tag == _YAML_TAG_PREFIX + "merge" or (key.tag is None and key.plain))
    )


def _decode_key(node: Node, path: KeyPath) -> str:
    """Decode a mapping key, which must be a string."""
    if _is_merge(node):
        return _MERGE_KEY
    if not isinstance(node, ScalarNode):
        # Usually an unquoted template, because YAML parses {{ as the start of a mapping.
        problem = "a list or mapping cannot be used as a key"
        raise _LocatedError(
            node.line, path, problem, "templates must be quoted, for example '{{.Node.Hostname}}'"
        )
    value = _decode_scalar(node, path)
    if not isinstance(value, str):
        problem = f"key {node.source_text!r} must be a string"
        raise _LocatedError(node.line, path, problem, f"quote it: '{node.source_text}':")
    return value


def _decode_scalar(node: ScalarNode, path: KeyPath) -> Scalar:
    value: Scalar = node.source_text
    if node.tag is not None:
        value = _decode_tagged_scalar(node, path)
    elif node.plain:
        value = resolve_scalar(node.source_text)
    # The negated comparison also rejects NaN.
    if isinstance(value, float) and not abs(value) < float("inf"):
        raise _LocatedError(
            node.line,
            path,
            f"{node.source_text} is not a valid JSON number",
            "quote it to use it as a string",
        )
    return value


def _decode_tagged_scalar(node: ScalarNode, path: KeyPath) -> Scalar:
    """Decode a scalar with an explicit tag. Custom tags are treated as !!str."""
    tag = node.tag or ""
    kind = tag.removeprefix(_YAML_TAG_PREFIX) if tag.startswith(_YAML_TAG_PREFIX) else "str"
    if kind == "binary":
        try:
            return base64.b64decode(node.source_text, validate=True).decode()
        except (binascii.Error, UnicodeDecodeError) as error:
            raise _LocatedError(
                node.line, path, f"invalid !!binary value: expected base64-encoded text: {error}"
            ) from error
    value: Scalar = node.source_text
    if kind != "str":
        value = resolve_scalar(node.source_text, allow_timestamps=kind == "timestamp")
    if kind == "float" and isinstance(value, int) and not isinstance(value, bool):
        value = float(value)
    is_of_kind = isinstance(value, _TAG_TYPES.get(kind, object))
    if kind == "int" and isinstance(value, bool):  # bool is a subclass of int
        is_of_kind = False
    if not is_of_kind:
        problem = f"invalid !!{kind} value {node.source_text!r}"
        raise _LocatedError(node.line, path, problem, "correct the tag or the value")
    return value


_TAG_TYPES: dict[str, type] = {
    "str": str,
    "int": int,
    "float": float,
    "bool": bool,
    "null": type(None),
    "timestamp": Timestamp,
}
"""Required Python type for each standard tag."""


# -- locations and remediations ------------------------------------------------------------------------------
def _refine_remedy(remedy: str, node: Node | None, variables_hint: str) -> str:
    """Adapt a remediation to the value's source text, for example to quote 0755 rather than 493."""
    if not isinstance(node, ScalarNode):
        return remedy
    if quote_hint := yaml_hints.suggest_plain_quotes(node.source_text):
        return quote_hint
    if remedy == QUOTE_HINT:
        return f"{QUOTE_HINT}: {yaml_hints.quote_yaml_string(node.source_text)}"
    # A plain scalar has no quotes to remove, so the string may come from a variable.
    if remedy == UNQUOTE_HINT and node.plain:
        has_variable = "$" in node.source_text
        if has_variable:
            return "use a literal value, because Docker treats variables as strings in this field"
        return ""
    has_variable = "$" in node.source_text.replace("$$", "")
    if has_variable and "variable" not in remedy and "$" not in remedy:
        # The variables may already have the intended values, so the remedy can still apply.
        source = f"the value comes from {node.source_text}: set its variables {variables_hint}"
        return f"{remedy}; {source}" if remedy and variables_hint not in remedy else source
    return remedy


def _find_child(node: Node, key: str | int) -> tuple[int, Node] | None:
    """Return (line of the key, child node) for a mapping key or sequence index, or None."""
    if isinstance(node, SequenceNode) and isinstance(key, int) and key < len(node.nodes):
        return node.nodes[key].line, node.nodes[key]
    if not isinstance(node, MappingNode):
        return None
    if key in node.children:
        return node.children[key]
    for source in node.merged:
        if (child := _find_child(source, key)) is not None:
            return child
    return None
