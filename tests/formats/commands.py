"""The members of all requests to the leader, a line for each type: `python -m tests.formats.commands`.

`COMMIT/commands.txt` has what it printed for the previous release.
"""

import sys
import types
import typing
from collections.abc import Mapping
from typing import Any

import msgspec

from shoal_common.api.commands import Command


def structs(
    found: Any, known: dict[str, type[msgspec.Struct]] | None = None
) -> Mapping[str, type[msgspec.Struct]]:
    """Return the types that a request can contain.

    Those with tags are named by these, as later versions may rename them.
    """
    known = {} if known is None else known
    if isinstance(found, types.UnionType) or typing.get_origin(found) is not None:
        for part in typing.get_args(found):
            structs(part, known)
    elif isinstance(found, type) and issubclass(found, msgspec.Struct):
        tag = found.__struct_config__.tag
        name = found.__name__ if tag is None else f"command-{tag}"
        if name not in known:
            known[name] = found
            for part in typing.get_type_hints(found).values():
                structs(part, known)
    return known


def members() -> Mapping[str, set[str]]:
    return {
        name: {field.name for field in msgspec.structs.fields(one)} for name, one in structs(Command).items()
    }


if __name__ == "__main__":
    sys.stdout.write(
        "".join(f"{' '.join((name, *sorted(found)))}\n" for name, found in sorted(members().items()))
    )
