"""Context store: named daemon endpoints, shared with the Docker CLI.

Context names can contain any character, so each directory is named after the SHA-256 of the name:

    contexts/meta/HASH/meta.json     name, description and address
    contexts/meta/HASH/managers.json the other managers of an SSH context, which Docker ignores
    contexts/tls/HASH/docker/*.pem   certificates

Only the current context is stored separately, in `shoal-context`. Setting it in config.json would also point
`docker` at the Shoal daemon, and the Docker CLI may drop unknown fields.
"""

from __future__ import annotations

import hashlib
import json
import shutil
from collections.abc import Iterator, Mapping
from os import PathLike
from pathlib import Path
from typing import Any, NamedTuple

from shoal.client.connection.endpoint import DEFAULT_HOST, TlsConfig
from shoal.client.errors import CliError
from shoal.client.util.files import open_output_file

DEFAULT_CONTEXT = "default"
TLS_FILES = ("ca.pem", "cert.pem", "key.pem")


class Context(NamedTuple):
    """A named daemon address and its TLS material. Sorts by name."""

    name: str
    host: str
    description: str = ""
    skip_tls_verify: bool = False
    tls_dir: str = ""
    """Empty if TLS is disabled."""

    @property
    def tls(self) -> TlsConfig | None:
        """The TLS configuration, or None if TLS is disabled.

        The client certificate is optional.
        """
        if not self.tls_dir:
            return None
        ca, cert, key = (Path(self.tls_dir, name) for name in TLS_FILES)
        return TlsConfig(str(ca), str(cert) if cert.exists() else "", str(key), not self.skip_tls_verify)


class ContextStore:
    """The contexts stored in a config directory."""

    def __init__(self, config_dir: str | PathLike[str]) -> None:
        self._config_dir = Path(config_dir)

    def __iter__(self) -> Iterator[Context]:
        """Yield the default context, then the others sorted by name."""
        yield Context(DEFAULT_CONTEXT, DEFAULT_HOST, "Used when -H, --context and SHOAL_HOST are not set")
        contexts = (self._read(path) for path in (self._config_dir / "contexts" / "meta").glob("*/meta.json"))
        yield from sorted(context for context in contexts if context is not None)

    def load(self, name: str) -> Context:
        """Load a context by name. Raises CliError if it does not exist."""
        for context in self:
            if context.name == name:
                return context
        raise CliError(f'context "{name}" does not exist. Run `shoal context ls` to list contexts')

    @property
    def current(self) -> str:
        """Name of the current context, or an empty string for the default."""
        try:
            return (self._config_dir / "shoal-context").read_text().strip()
        except OSError:
            return ""

    def use(self, name: str) -> None:
        """Set the current context. Raises CliError if it does not exist."""
        # An empty file selects the default context.
        current = "" if self.load(name).name == DEFAULT_CONTEXT else name
        _write_atomic(self._config_dir / "shoal-context", current)

    def save(self, context: Context, files: Mapping[str, bytes]) -> None:
        """Create or replace a context.

        `files` holds its TLS files, which are written with owner-only permissions.
        """
        endpoint = {"Host": context.host, "SkipTLSVerify": context.skip_tls_verify}
        meta = {
            "Name": context.name,
            "Metadata": {"Description": context.description},
            # The Docker CLI reads the endpoint from this key.
            "Endpoints": {"docker": endpoint},
        }
        _write_atomic(self._context_dir("meta", context.name) / "meta.json", json.dumps(meta))
        tls_dir = self._context_dir("tls", context.name) / "docker"
        # Remove TLS files left over from the replaced context.
        shutil.rmtree(tls_dir, ignore_errors=True)
        for name, content in files.items():
            tls_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
            (tls_dir / name).write_bytes(content)
            (tls_dir / name).chmod(0o600)

    def read_tls_files(self, context: Context) -> dict[str, bytes]:
        """Read a context's TLS files, for copying or export."""
        if not context.tls_dir:
            return {}
        paths = {name: Path(context.tls_dir, name) for name in TLS_FILES}
        return {name: path.read_bytes() for name, path in paths.items() if path.exists()}

    def get_managers_file(self, name: str) -> str:
        return str(self._context_dir("meta", name) / "managers.json")

    def remove(self, name: str) -> None:
        """Remove a context and its TLS files. Raises CliError if it does not exist."""
        self.load(name)
        for kind in ("meta", "tls"):
            shutil.rmtree(self._context_dir(kind, name), ignore_errors=True)

    def _context_dir(self, kind: str, name: str) -> Path:
        return self._config_dir / "contexts" / kind / hashlib.sha256(name.encode()).hexdigest()

    def _read(self, path: Path) -> Context | None:
        """Read a context's metadata. Return None if it is invalid, so that other contexts still load."""
        try:
            meta: Any = json.loads(path.read_bytes())
            endpoint = meta["Endpoints"]["docker"]
            name, host = str(meta["Name"]), str(endpoint["Host"])
        except OSError, ValueError, KeyError, TypeError:
            return None
        tls_dir = self._context_dir("tls", name) / "docker"
        description = str((meta.get("Metadata") or {}).get("Description") or "")
        return Context(
            name,
            host,
            description,
            bool(endpoint.get("SkipTLSVerify")),
            str(tls_dir) if tls_dir.is_dir() else "",
        )


def _write_atomic(path: Path, text: str) -> None:
    """Write a file atomically. A truncated file would send the next command to the wrong daemon."""
    path.parent.mkdir(parents=True, exist_ok=True)
    with open_output_file(str(path)) as file:
        file.write(text.encode())
