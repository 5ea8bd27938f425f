"""Store objects with every field populated, generated from their type annotations.

Used to test code that must handle every object, such as digests and views. New fields are covered
automatically.
"""

import enum
import types
import typing
from collections.abc import Mapping, Sequence

import msgspec

from shoal_common.api.objects import Object


def one_of_everything() -> Sequence[Object]:
    """Return one populated object of each kind."""
    return [filled(kind) for kind in typing.get_args(Object)]


def filled(annotation: typing.Any, ancestors: tuple[typing.Any, ...] = ()) -> typing.Any:
    """Return a non-default value of the given type.

    `ancestors` are the enclosing types, used to terminate recursive types.
    """
    origin, type_args = typing.get_origin(annotation), typing.get_args(annotation)
    if origin is typing.Annotated:
        return filled(type_args[0], ancestors)
    if origin in {typing.Union, types.UnionType}:
        return _fill_union(type_args, ancestors)
    if origin is typing.Literal:
        return type_args[-1]
    if origin in {tuple, frozenset, set, list, Sequence}:
        return _fill_collection(origin, type_args, ancestors)
    if origin in {dict, Mapping}:
        return {filled(type_args[0], ancestors): filled(type_args[1], ancestors)}
    if isinstance(annotation, typing.NewType):
        return filled(annotation.__supertype__, ancestors)
    if isinstance(annotation, type) and issubclass(annotation, enum.Enum):
        return list(annotation)[-1]
    if isinstance(annotation, type) and issubclass(annotation, msgspec.Struct):
        hints = typing.get_type_hints(annotation, include_extras=True)
        return annotation(
            **{
                field.name: filled(hints[field.name], (*ancestors, annotation))
                for field in msgspec.structs.fields(annotation)
            }
        )
    return {str: "x", bytes: b"x", int: 7, float: 7.5, bool: True, object: "x"}[annotation]


def _fill_union(type_args: Sequence[typing.Any], ancestors: tuple[typing.Any, ...]) -> typing.Any:
    for type_arg in type_args:
        if type_arg is not type(None) and type_arg not in ancestors:
            return filled(type_arg, ancestors)
    return None


def _fill_collection(
    origin: typing.Any, type_args: Sequence[typing.Any], ancestors: tuple[typing.Any, ...]
) -> typing.Any:
    collection = tuple if origin is Sequence else origin
    item_types = [type_arg for type_arg in type_args if type_arg is not Ellipsis]
    if any(item_type in ancestors for item_type in item_types):
        return collection()
    return collection(filled(item_type, ancestors) for item_type in item_types)
