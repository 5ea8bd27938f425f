"""Purge handling for named volumes on containerd.

They hold service data, so they are preserved unless the user requests their removal.
"""

import os
from collections.abc import Sequence
from pathlib import Path

from node_agent.config import Config


class NamedVolumes:
    """The named volumes on this host, and whether the purge preserves them."""

    def __init__(self, config: Config, *, delete: bool) -> None:
        self.directory = Path(config.engine_root or config.data_root) / "containerd" / "volumes"
        self.names = sorted(os.listdir(self.directory)) if self.directory.is_dir() else []
        self._delete = delete

    @property
    def preserved_paths(self) -> frozenset[Path]:
        return frozenset({self.directory} if self.names and not self._delete else ())

    def describe_purge(self) -> Sequence[str]:
        if not self.names:
            return []
        subject = f"Service volumes on containerd ({', '.join(self.names)})"
        if self._delete:
            return [f"{subject} will be DELETED because --engine-data is set."]
        return [f"{subject} will be preserved in {self.directory}. Use --engine-data to delete them."]
