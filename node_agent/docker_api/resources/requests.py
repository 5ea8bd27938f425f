"""Docker-compatible request decoding and object lookup. Pure.

A null field is treated as absent. Objects are resolved by ID, name or ID prefix.
"""

import re
from collections import Counter
from collections.abc import Iterable, Mapping
from functools import cache, partial
from operator import attrgetter
from types import UnionType
from typing import Any, Union, get_args, get_origin

import msgspec

from node_agent.docker_api.http.audit_context import AUDIT_ACTOR, parse_actor_name
from node_agent.docker_api.http.listeners import format_peer_name
from node_agent.docker_api.http.messages import MAX_BODY_BYTES, MAX_INTEGER, ApiRequest, parse_int64
from shoal_common.api.errors import InvalidArgument, InvalidValue, NotFound, OutOfSequence
from shoal_common.api.ids import Id
from shoal_common.api.states import Kind, TaskState
lazy from manager.store.snapshot import Snapshot
lazy from shoal_common.api.objects import Task

_SCALAR_TYPES = (str, bool, float, type(None))
"""JSON scalar types, except int, which needs a range check."""
_NULL_OR_HUGE, _KEY = re.compile(rb"[:,\[]null|\d{19}"), re.compile(rb'[{,]"([\w.-]+)":')
_SAFE_DEPTH = 200
"""Nesting that is certain to stay within Python's recursion limit."""
_INVALID_BASE64 = re.compile(r"Invalid base64 encoded string - at `\$\.(?P<member>\w+)`")


# -- request bodies ------------------------------------------------------------------------------------------
async def decode_body[T](request: ApiRequest, target_type: type[T], *, max_bytes: int = MAX_BODY_BYTES) -> T:
    """Read and decode the JSON request body.

    As in Go's decoder, null fields are treated as absent and unknown fields are ignored.
    """
    return convert_json(await request.json(dict[str, Any], max_bytes=max_bytes), target_type)


def convert_json[T](raw: object, target_type: type[T]) -> T:
    """Convert parsed JSON to `target_type`. Raises InvalidArgument with the path of the invalid field."""
    try:
        if needs_rewrite(raw, target_type):
            return msgspec.convert(normalize_field_names(strip_nulls(raw), target_type), type=target_type)
        return msgspec.convert(raw, type=target_type)
    except msgspec.ValidationError as error:
        message = _INVALID_BASE64.sub(partial(_format_base64_error, raw), str(error))
        raise InvalidArgument(f"invalid JSON: {message}", code="invalid_json") from error
    except RecursionError as recursion_error:
        raise InvalidArgument(
            "invalid JSON: maximum nesting depth exceeded", code="nesting_too_deep"
        ) from recursion_error


def needs_rewrite(raw: object, target_type: Any) -> bool:
    """Return False only if `strip_nulls` and `normalize_field_names` would change and reject nothing.

    Searching the encoded text is several times faster than walking the values.
    """
    try:
        text = msgspec.json.encode(raw)
    except TypeError, ValueError, OverflowError:
        return True
    if not text.isascii() or text.count(b"{") + text.count(b"[") > _SAFE_DEPTH or _NULL_OR_HUGE.search(text):
        return True
    exact, folded = _list_field_names(target_type)
    return not folded.isdisjoint(map(bytes.lower, set(_KEY.findall(text)) - exact))


@cache
def _list_field_names(target_type: Any) -> tuple[frozenset[bytes], frozenset[bytes]]:
    """Return the names that have only one spelling at any depth of the type, and all names in lowercase."""
    names, seen, pending = set[bytes](), set(), [target_type]
    while pending:
        if (current := pending.pop()) not in seen:
            seen.add(current)
            schema = _schema_for(current)
            if isinstance(schema, dict):
                names.update(name.encode() for name, _ in schema.values())
                pending += (field_type for _, field_type in schema.values())
            elif schema:
                pending += schema
    spellings = Counter(map(bytes.lower, names))
    return frozenset(name for name in names if spellings[name.lower()] == 1), frozenset(spellings)


def _format_base64_error(raw: object, match: re.Match[str]) -> str:
    """Format a base64 error like Go's decoder, with the offset of the first invalid byte."""
    field_name = match["member"]
    text = raw.get(field_name) if isinstance(raw, dict) else None
    if not isinstance(text, str):
        return match[0]
    valid_prefix = re.match(r"[A-Za-z0-9+/\r\n]*={0,2}", text)
    offset = valid_prefix.end() if valid_prefix else 0
    return f"illegal base64 data at input byte {offset} - at `$.{field_name}`"


def strip_nulls(raw: object) -> object:
    """Recursively remove nulls from parsed JSON.

    Raises InvalidArgument for integers too large for the Raft log encoding.
    """
    if isinstance(raw, dict):
        return {
            # Most values are scalars, so skip the recursive call for them.
            name: value if type(value) in _SCALAR_TYPES else strip_nulls(value)
            for name, value in raw.items()
            if value is not None
        }
    if isinstance(raw, list):
        return [strip_nulls(value) for value in raw if value is not None]
    if isinstance(raw, int) and not -MAX_INTEGER <= raw < MAX_INTEGER:
        raise InvalidArgument(
            f"invalid JSON: number {raw} is out of range for a 64-bit integer", code="number_out_of_range"
        )
    return raw


def normalize_field_names(raw: object, target_type: object) -> object:
    """Rewrite JSON keys to match the case of the fields of `target_type`.

    Go's decoder is case-insensitive, and docker-py relies on that.
    """
    schema = _schema_for(target_type)
    if isinstance(raw, dict) and isinstance(schema, dict):
        fields = {}
        for name, value in raw.items():
            field = schema.get(name.lower())
            if field is None:
                fields[name] = value
                continue
            field_name, type_ = field
            fields.setdefault(
                field_name, value if type(value) in _SCALAR_TYPES else normalize_field_names(value, type_)
            )
        return fields
    if isinstance(raw, list) and isinstance(schema, list):
        return [normalize_field_names(item, schema[0]) for item in raw]
    return raw


@cache
def _schema_for(target_type: Any) -> dict[str, tuple[str, Any]] | list[Any] | None:
    """Return a struct's fields keyed by lowercase name, `[item type]` for a tuple, or None otherwise."""
    if isinstance(target_type, type) and issubclass(target_type, msgspec.Struct):
        return {
            field.encode_name.lower(): (field.encode_name, field.type)
            for field in msgspec.structs.fields(target_type)
        }
    arguments = [argument for argument in get_args(target_type) if argument not in (type(None), Ellipsis)]
    if get_origin(target_type) is tuple:
        return [arguments[0]]
    if get_origin(target_type) in (Union, UnionType) and len(arguments) == 1:
        return _schema_for(arguments[0])
    return None


# -- object lookup -------------------------------------------------------------------------------------------
def objects_by_id(snapshot: Snapshot, kind: Kind) -> Mapping[str, Any]:
    """Return all objects of a kind, keyed by ID."""
    tables: dict[Kind, Mapping[str, Any]] = {
        Kind.NODE: snapshot.nodes,
        Kind.SERVICE: snapshot.services,
        Kind.TASK: snapshot.tasks,
        Kind.NETWORK: snapshot.networks,
        Kind.SECRET: snapshot.secrets,
        Kind.CONFIG: snapshot.configs,
    }
    return tables[kind]


def resolve_object(snapshot: Snapshot, kind: Kind, reference: str, *, for_removal: bool = False) -> Any:
    """Resolve a reference by full ID, then by name, then by ID prefix.

    Raises NotFound, or InvalidArgument if the reference is ambiguous. The hostname of a host that left and
    rejoined resolves to its current node, except with `for_removal`, where the user usually means the old
    node.
    """
    objects = objects_by_id(snapshot, kind)
    exact = objects.get(reference)
    if exact is not None:
        return exact
    # Tasks have no stored name.
    if kind is not Kind.TASK and (name_matches := _find_by_name(snapshot, kind, reference)):
        active = [item for item in name_matches if not (kind is Kind.NODE and item.has_left)]
        return _single_match(name_matches if for_removal else active or name_matches, kind, reference)
    if reference:
        prefix_matches = [objects[object_id] for object_id in objects if object_id.startswith(reference)]
        if prefix_matches:
            return _single_match(prefix_matches, kind, reference)
    # Slot names such as `web.1` are a Shoal extension, so they have the lowest precedence.
    if kind is Kind.TASK and (slot_tasks := _find_slot_tasks(snapshot, reference)):
        return slot_tasks[-1]
    raise NotFound(f"{kind} {reference} not found", code="not_found", kind=kind, name=reference)


def _find_by_name(snapshot: Snapshot, kind: Kind, name: str) -> list[Any]:
    if kind is Kind.NODE:
        return [node for node in snapshot.nodes.values() if node.description.hostname == name]
    match = snapshot.get_by_name(kind, name)
    return [] if match is None else [match]


def _find_slot_tasks(snapshot: Snapshot, reference: str) -> list[Task]:
    """Return the tasks of a slot such as `web.1`, newest last.

    For global services, the node ID replaces the slot number.
    """
    name, _, slot = reference.rpartition(".")
    service = snapshot.get_by_name(Kind.SERVICE, name) if slot else None
    if service is None:
        return []
    tasks = [
        task for task in snapshot.tasks_of(service.id).values() if slot == str(task.slot or task.node_id)
    ]
    # A task that should be running sorts last, even if a terminated task is newer.
    return sorted(tasks, key=lambda task: (task.desired_state <= TaskState.RUNNING, task.created_at, task.id))


def _single_match(matches: list[Any], kind: Kind, reference: str) -> Any:
    """Return the only match. Raises InvalidArgument with Docker's message if there are several."""
    if len(matches) > 1:
        raise InvalidArgument(
            f"{kind} {reference} is ambiguous ({len(matches)} matches found). Use the full ID",
            code="ambiguous_name",
            kind=kind,
            name=reference,
            matches=len(matches),
        )
    return matches[0]


# -- query parameters ----------------------------------------------------------------------------------------
def parse_version_param(request: ApiRequest, kind: str) -> int:
    """Parse `?version=`, the object version that an update is based on."""
    text = request.query.get("version")
    version = parse_int64(text) if text.isdigit() else None
    if version is None:
        cause = "value out of range" if text.isascii() and text.isdigit() else "invalid syntax"
        raise InvalidValue(
            f"invalid {kind} version '{text}': strconv.ParseUint: parsing \"{text}\": {cause}",
            "version",
            text,
        )
    return version


def reject_future_version(version: int, current: int, subject: str) -> None:
    """Raise OutOfSequence if `?version=` exceeds the object's, because no client can have read that one.

    `current` must come from a linearizable read. The leader rejects a version that is too old.
    """
    if version > current:
        raise OutOfSequence(subject)


CREATION_ORDER = attrgetter("created_at", "id")


def sort_by_creation(objects: Iterable[Any]) -> list[Any]:
    return sorted(objects, key=CREATION_ORDER)


def describe_requester(request: ApiRequest, snapshot: Snapshot, node_id: Id) -> str:
    """Return a display name for the requester: the username, or the client's OS user and node."""
    name, user = parse_actor_name(AUDIT_ACTOR.get()), format_peer_name(request.peer)
    # Requests that come through the teams listener carry an authenticated username.
    if name not in ("", user):
        return name
    return f"{user} on {snapshot.get_node_name(node_id)}"
