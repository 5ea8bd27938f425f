"""Works around a crash in msgspec when two threads use a type for the first time.

msgspec analyzes a struct or typed dictionary on first use. It caches the result on the class before it has
filled in the fields, and runs Python code in between. Another thread that decodes the type at that moment
follows a null pointer. One lock around everything that can start an analysis prevents that. It costs no
parallelism, because decoding holds the GIL. A decoder's own `decode` needs no lock.
"""

import threading
from collections.abc import Callable
from types import GenericAlias
from typing import Any

import msgspec

_lock = threading.RLock()


def _with_lock(function: Callable[..., Any]) -> Callable[..., Any]:
    def locked(*arguments: Any, **keywords: Any) -> Any:
        with _lock:
            return function(*arguments, **keywords)

    return locked


def install_decoding_lock() -> None:
    """Replace msgspec's entry points. Callers must look them up in its modules, not import them by name."""
    vars(msgspec).update(convert=_with_lock(msgspec.convert))
    for module in (msgspec.json, msgspec.msgpack):
        create = _with_lock(module.Decoder)
        # Decoders cannot be subclassed, and annotations need a class.
        members = {
            "__new__": lambda _, *arguments, create=create, **keywords: create(*arguments, **keywords),
            "__class_getitem__": classmethod(GenericAlias),
        }
        vars(module).update(decode=_with_lock(module.decode), Decoder=type("Decoder", (), members))
