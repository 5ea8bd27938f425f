"""Edits `live-restore` in dockerd's daemon.json while preserving the rest of the text. Performs no I/O."""

import json
import re
from collections.abc import Mapping

from shoal_common.api.errors import FailedPrecondition

LIVE_RESTORE_KEY = "live-restore"
_KEY_PATTERN = rf'"{LIVE_RESTORE_KEY}"\s*:\s*'


def parse_dockerd_config(content: bytes, *, path: object) -> Mapping[str, object]:
    """Parse the config file. Raises FailedPrecondition if it could not be safely rewritten."""
    try:
        settings = json.loads(content.decode()) if content.strip() else {}
    except ValueError as error:
        raise FailedPrecondition(
            f"cannot update {path}: not valid UTF-8 JSON ({error}). Fix the syntax and remove any comments"
        ) from error
    if not isinstance(settings, dict):
        raise FailedPrecondition(f"cannot update {path}: the top-level value must be a JSON object")
    return settings


def enable_live_restore(content: bytes, *, path: object = "") -> bytes:
    """Return the config with `"live-restore": true`."""
    settings = parse_dockerd_config(content, path=path)
    if settings.get(LIVE_RESTORE_KEY) is True:
        return content
    text = content.decode()
    if LIVE_RESTORE_KEY in settings:
        return _verify_edit(
            re.sub(rf"({_KEY_PATTERN})\w+", r"\1true", text), {**settings, LIVE_RESTORE_KEY: True}
        )
    if not settings:
        return f'{{\n  "{LIVE_RESTORE_KEY}": true\n}}\n'.encode()
    # Insert the key first, with the same indentation as the existing first key.
    indent = re.match(r"\s*\{(\s*)", text)
    return _verify_edit(
        text.replace("{", f'{{{indent[1] if indent else ""}"{LIVE_RESTORE_KEY}": true,', 1),
        {**settings, LIVE_RESTORE_KEY: True},
    )


def revert_live_restore(content: bytes, original: bytes | None, *, path: object = "") -> bytes | None:
    """Undo `enable_live_restore`, keeping any other edits. Returns None if the file should be deleted."""
    if content == enable_live_restore(original or b"", path=path):
        return original
    settings, original_value = (
        dict(parse_dockerd_config(content, path=path)),
        parse_dockerd_config(original or b"", path=path).get(LIVE_RESTORE_KEY),
    )
    text = content.decode()
    if original_value is None:
        settings.pop(LIVE_RESTORE_KEY, None)
        # Also remove the trailing comma, or the preceding one if this is the last key.
        return _verify_edit(
            re.sub(rf"{_KEY_PATTERN}\w+\s*,\s*|,?(?<!\s)\s*{_KEY_PATTERN}\w+", "", text, count=1), settings
        )
    return _verify_edit(
        re.sub(rf"({_KEY_PATTERN})\w+", rf"\1{json.dumps(original_value)}", text),
        {**settings, LIVE_RESTORE_KEY: original_value},
    )


def _verify_edit(text: str, expected: Mapping[str, object]) -> bytes:
    """Return `text` if it parses to `expected`. Otherwise, serialize `expected` with default formatting."""
    try:
        matches = json.loads(text) == expected
    except ValueError:
        matches = False
    return (text if matches else json.dumps(expected, indent=2, ensure_ascii=False) + "\n").encode()
