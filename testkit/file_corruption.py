"""File corruption that simulates disk failures and operator mistakes."""

from pathlib import Path
from random import Random

DAMAGES = ("empty", "truncated", "garbage", "zeroed", "missing")


def damage(path: Path, mode: str) -> None:
    content = path.read_bytes()
    if mode == "missing":
        path.unlink()
        return
    replacements = {
        "empty": b"",
        "truncated": content[: len(content) // 2],
        "garbage": Random(path.name).randbytes(max(len(content), 16)),
        "zeroed": bytes(len(content)),
    }
    path.write_bytes(replacements[mode])
