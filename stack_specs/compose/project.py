"""A loaded Compose project.

project.model.services["web"].ports[0].target
raise project.locate_error(FieldError(("services", "web", "ports"), "too many ports", "remove some"))
"""

import re
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import msgspec

from shoal_common.api.stacks.variables import StoredUse
from stack_specs.compose.dotenv import StoredFile
from stack_specs.compose.model import EnvFile, Model, Service
from stack_specs.compose.model_codec import encode_struct
from stack_specs.compose.source_map import SourceMap
from stack_specs.errors import FieldError, KeyPath, StackError
from stack_specs.syntax.yaml_text import decode_yaml


class ProjectOutline(msgspec.Struct, frozen=True, kw_only=True):
    """The names that a project's files define, which is enough to select among deployed objects."""

    services: frozenset[str]
    active: frozenset[str]
    """The services that have no profile or an active one."""
    volumes: frozenset[str]
    """The full names of the top-level volumes."""
    environment: Mapping[str, str] = {}


class Project(msgspec.Struct, frozen=True, kw_only=True):
    """The canonical model of a Compose project, with its source files and load-time metadata."""

    model: Model
    disabled: dict[str, Service]
    """Services that were not selected or whose profiles are inactive."""
    directory: str
    """Absolute path of the project directory."""
    sources: dict[str, bytes]
    """Contents of the Compose files, by path relative to the project directory."""
    environment: Mapping[str, str]
    """Variables available for interpolation, from the process environment and `.env`."""
    warnings: tuple[str, ...]
    origins: SourceMap
    is_name_inferred: bool = False
    """True if the project is named after its directory."""
    relative_binds: Mapping[str, str] = {}
    """Resolved bind mount sources that the files specify relative to their directory or to `~`.

    The latter map to their form `~/PATH`, and the others to an empty string.
    """
    external_volumes: tuple[str, ...] = ()
    """The names of all external volumes in the files, including those that no selected service mounts."""
    variable_files: tuple[str, ...] = ()
    """The files that supplied variables, such as `.env`. Those of included projects come last."""
    service_env_files: Mapping[str, Sequence[EnvFile]] = {}
    """The `env_file` entries that were merged into each selected service."""
    included_environments: Mapping[KeyPath, Mapping[str, str]] = {}
    """For each secret and config of an included project, that project's variables."""
    stored: StoredUse | None = None
    """Set if the project was loaded with variables that the cluster stores for it."""
    stored_files: Mapping[str, bytes] = {}
    """The contents that take the place of local files, by absolute path."""

    @property
    def env_files(self) -> tuple[EnvFile, ...]:
        return tuple(file for files in self.service_env_files.values() for file in files)

    def with_stored_files(self, read: Callable[[str], bytes]) -> Callable[[str], bytes]:
        return lambda path: StoredFile(self.stored_files[path]) if path in self.stored_files else read(path)

    def get_environment(self, path: KeyPath) -> Mapping[str, str]:
        """Return the variables from which the secret or config at `path` can take its data."""
        return self.included_environments.get(path, self.environment)

    def locate_error(self, error: FieldError) -> StackError:
        """Convert a FieldError to a StackError with the key's file and line."""
        return self.origins.locate_error(error)

    def source_text(self) -> str:
        """Return the concatenated source of the Compose files."""
        texts = [decode_yaml(source).strip() for source in self.sources.values()]
        if len(texts) == 1:
            return texts[0] + "\n"
        named = [f"# {name}\n{text}\n" for name, text in zip(self.sources, texts, strict=True)]
        return "---\n".join(named)

    def to_dict(self, *, in_yaml: bool = False) -> dict[str, Any]:
        """Encode the model to match Compose's output, including top-level extension fields.

        Compose's JSON output omits AI models and nested extension fields.
        """
        model = {"services": {}, **encode_struct(self.model, in_yaml=in_yaml), **self.model.extensions}
        if in_yaml and self.model.models:
            model["models"] = {
                name: encode_struct(definition, in_yaml=True)
                for name, definition in self.model.models.items()
            }
        return model


def list_source_names(text: str) -> list[str]:
    """Return the names of the files in a `Project.source_text`, or nothing if it has only one."""
    names = re.findall(r"(?:\A|\n---\n)# (\S+\.\w+|.+\.ya?ml|standard input)(?=\n)", text)
    return names if len(names) > 1 else []
