r"""Parser for the short syntax of service volumes.

/data                   anonymous volume
data:/var/lib/data:ro   named volume `data`, read-only
./conf:/etc/app         bind mount relative to the Compose file
C:\conf:/etc/app        bind mount of a Windows path
"""

import re
from posixpath import normpath

from stack_specs.syntax.yaml_scalars import Value

_SECTION = re.compile(r"((?:[^\W\d_]:(?=.))?(?:\$\{[^}]{0,1024}+\}|[^:])*)(?::|$)")
"""One colon-separated section. Colons after a drive letter or inside `${...}` are not separators."""
_DRIVE = re.compile(r"[^\W\d_]:")
_PROPAGATION_MODES = ("rprivate", "private", "rshared", "shared", "rslave", "slave")
_SELINUX_LABELS = ("z", "Z")


def parse_mount(text: str) -> dict[str, Value]:
    """Expand a short-syntax mount to the long syntax. Raises ValueError."""
    if not text:
        raise ValueError("volume spec must not be empty; use a format such as ./data:/data")
    # Too short to hold a source and a target. Compose special-cases this and omits the `volume` key.
    if len(text) <= 2:
        return {"type": "volume", "target": clean_path(text)}
    sections = _SECTION.findall(text + ":")[:-1]
    if not all(sections):
        raise ValueError(
            f"invalid volume spec {text!r}: empty section between colons; use a format such as ./data:/data"
        )
    if len(sections) > 3:
        raise ValueError(
            f"invalid volume spec {text!r}: too many colons; use a format such as ./data:/data:ro"
        )
    if len(sections) == 1:
        return {"type": "volume", "target": clean_path(text), "volume": {}}
    source, target, *options = sections
    mount_type = "bind" if is_host_path(source) else "volume"
    long_form: dict[str, Value] = {
        "type": mount_type,
        "source": source,
        "target": clean_path(target),
        mount_type: {},
    }
    return long_form | _parse_options("".join(options).split(","))


def _parse_options(options: list[str]) -> dict[str, Value]:
    """Convert mount options to long-syntax fields. Unknown options are ignored, as in Compose."""
    fields: dict[str, Value] = {}
    bind: dict[str, Value] = {}
    for option in options:
        if option in ("ro", "rw"):
            fields["read_only"] = option == "ro"
        elif option == "nocopy":
            fields["volume"] = {"nocopy": True}
        elif option in _PROPAGATION_MODES:
            bind["propagation"] = option
        elif option in _SELINUX_LABELS:
            bind["selinux"] = option
    return {**fields, "bind": bind} if bind else fields


def is_host_path(source: str) -> bool:
    """Return True if the mount source is a host path rather than a volume name."""
    return source.startswith((".", "/", "~", "\\\\")) or _DRIVE.match(source) is not None


def clean_path(path: str) -> str:
    """Normalize a path, collapsing repeated slashes and dot segments."""
    return normpath(path).replace("//", "/") if path else ""
