"""Lets a restarted daemon recognize the tasks' tables that need no reload.

A daemon that stops saves a fingerprint of each task's rules, namespace and nftables generation. Every
transaction in a namespace advances its generation, so an outdated file matches nothing, and neither do the
rules of another version. Blocking; runs on the worker thread.
"""

from collections.abc import Mapping
from contextlib import suppress
from hashlib import sha256
from pathlib import Path

import msgspec

from shoal_common.api.ids import Id
from worker.data_plane.plan.desired import SandboxRules
from worker.data_plane.plan.tables import collect_elements, render_anchor_table

FINGERPRINTS_FILE = "task-tables.json"
Fingerprint = tuple[tuple[int, int], int, str]
"""The PID and inode of a namespace, its generation, and the digest of its rules."""


def digest_rules(rules: SandboxRules) -> str:
    """Hash the tables, and the backends that may have flows. The order of set elements doesn't matter."""
    tables = [
        (
            table.name,
            render_anchor_table(table.family),
            dict(table.chains),
            {name: (nft_set.type, collect_elements(table, name)) for name, nft_set in table.sets.items()},
        )
        for table in rules.table.families
    ]
    ready = {vip: sorted(item.backends.ready) for vips in rules.translations for vip, item in vips.items()}
    return sha256(msgspec.json.encode((tables, ready), order="deterministic")).hexdigest()


def load_fingerprints(path: Path) -> dict[Id, Fingerprint]:
    try:
        return msgspec.json.decode(path.read_bytes(), type=dict[Id, Fingerprint])
    except OSError, ValueError, msgspec.DecodeError:
        return {}


def save_fingerprints(path: Path, fingerprints: Mapping[Id, Fingerprint]) -> None:
    with suppress(OSError):  # The next daemon reloads the tables.
        if fingerprints:
            path.write_bytes(msgspec.json.encode(fingerprints))
        else:
            path.unlink()
