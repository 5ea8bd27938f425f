"""Loading and merging of a project's Compose files into one mapping in long syntax.

Each document goes through the same stages as in Compose:

- Variables are interpolated.
- Projects under `include` are loaded separately and added.
- Keys tagged `!reset` are removed from the earlier documents.
- `extends` is resolved.
- The result is merged into the earlier documents and validated.
"""

import posixpath
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import NamedTuple

from stack_specs import x_shoal
from stack_specs.compose import document, model, model_codec
from stack_specs.compose.changed_scalars import iter_scalar_warnings
from stack_specs.compose.deduplicate import deduplicate_lists
from stack_specs.compose.document import Layer
from stack_specs.compose.files import FileReader, load_env_files, read_compose_file
from stack_specs.compose.interpolation import UnsetVariables, interpolate
from stack_specs.compose.long_forms import apply_defaults, expand_short_syntax, resolve_inherited_env
from stack_specs.compose.merging import merge
from stack_specs.compose.model_codec import struct_schema
from stack_specs.compose.paths import BaseDirectory, resolve_paths
from stack_specs.compose.ports import count_ports
from stack_specs.compose.source_map import SourceMap
from stack_specs.errors import FieldError, KeyPath, StackError
from stack_specs.syntax import limits, schema
from stack_specs.syntax.yaml_scalars import Value, as_mapping

_INCLUDED_SECTIONS = ("services", "volumes", "networks", "secrets", "configs", "models")
"""Sections imported from an included project."""
_NULL_ENV_FILE = "/dev/null"
"""Placeholder that disables the default env file."""


class Scope(NamedTuple):
    """Context shared by the files of one project, top-level or included."""

    directory: BaseDirectory
    env: Mapping[str, str]
    include_chain: tuple[str, ...] = ()
    """Files that included this project, for cycle detection."""


class Loader:
    """Loads Compose files, tracking source locations and unset variables."""

    def __init__(self, files: FileReader, directory: str, *, skip_interpolation: bool = False) -> None:
        """`skip_interpolation` leaves variables, and therefore most short syntax, unexpanded."""
        self._files = files
        self._skip_interpolation = skip_interpolation
        self._directory = directory
        self._layers: dict[str, list[Layer]] = {}
        self.sources: dict[str, bytes] = {}
        """Content of each file read, by the path that it was read from."""
        self.relative_binds: dict[str, str] = {}
        self.variable_files: list[str] = []
        self.included_environments: dict[KeyPath, Mapping[str, str]] = {}
        self.source_map = SourceMap()
        self.unset = UnsetVariables({})
        self.budget = limits.SizeBudget()
        self._extends_sources: dict[tuple[str, int], _ExtendsSource] = {}
        """By path and identity of the variables, which each entry keeps alive."""

    def load(self, paths: Sequence[str], scope: Scope) -> dict[str, Value]:
        """Load and merge a project's files. Raises StackError."""
        project: Value = {}
        for path in paths:
            for layer in self.read_layers(path):
                project = self._merge_layer(project, layer, path, scope)
        with self._locate_errors():
            if self._skip_interpolation:
                return as_mapping(resolve_paths(project, scope.directory, self.relative_binds))
            # Apply defaults last, because any file may still set the value.
            project = resolve_inherited_env(apply_defaults(project), self.budget.meter(scope.env))
            return as_mapping(resolve_paths(project, scope.directory, self.relative_binds))

    def read_layers(self, path: str) -> list[Layer]:
        """Return a file's documents, reading it only once. Raises StackError."""
        # Many services may extend from the same file.
        if path not in self._layers:
            name = "standard input" if path == "-" else path.removeprefix(f"{self._directory}/")
            # PyYAML and msgspec accept no subclass of bytes, such as StoredFile.
            self.sources[path] = bytes(read_compose_file(path, name, self._files))
            self._layers[path] = list(document.parse_layers(name, self.sources[path]))
        return self._layers[path]

    def _require_file(self, path: str, key_path: KeyPath) -> None:
        """Raise FieldError at the key that names a file, if the file can't be read."""
        try:
            self.read_layers(path)
        except StackError as error:
            if error.line:
                raise
            raise FieldError(key_path, f"{error.file}: {error.problem}", error.remedy) from error

    def list_warnings(self) -> list[str]:
        documents = (layer.document for layers in self._layers.values() for layer in layers)
        changed = dict.fromkeys(warning for item in documents for warning in iter_scalar_warnings(item))
        return [*self.unset.format_warnings(), *changed]

    @contextmanager
    def _locate_errors(self) -> Iterator[None]:
        """Convert FieldError to a StackError with the file and line."""
        try:
            yield
        except FieldError as error:
            raise self.source_map.locate_error(error) from error

    def _merge_layer(self, project: Value, layer: Layer, path: str, scope: Scope) -> Value:
        """Merge one document into the project."""
        # Register the document first, so that errors below can report a line.
        self.source_map.add(layer.document)
        with self._locate_errors():
            content = self._interpolate_layer(layer, scope)
            # Resolve `include` before `extends`, so that services can extend included ones.
            content = self._resolve_includes(
                content, layer, scope._replace(include_chain=(*scope.include_chain, path))
            )
            content = self._resolve_extends(content, layer, path, scope)
            project = deduplicate_lists(merge(layer.apply_resets(project), content))
            # Skip validation: an unexpanded variable may appear where a number is required.
            if self._skip_interpolation:
                return project
            # Validate after merging, because an override file may be incomplete on its own.
            try:
                schema.validate(project, struct_schema(model.Model), minor_version=0)
            except schema.UnknownKey as error:
                raise x_shoal.add_option_hint(error) from None
            self.budget.charge_ports(project, count_ports)
            # Deduplicate again, because port ranges are only expanded in long syntax.
            return deduplicate_lists(expand_short_syntax(project))

    def _interpolate_layer(self, layer: Layer, scope: Scope) -> dict[str, Value]:
        self.budget.charge_value(layer.document.content)
        if self._skip_interpolation:
            return dict(layer.document.content)
        return as_mapping(interpolate(layer.document.content, self.budget.meter(scope.env), self.unset))

    # -- include ---------------------------------------------------------------------------------------------

    def _resolve_includes(self, content: dict[str, Value], layer: Layer, scope: Scope) -> dict[str, Value]:
        """Merge included projects into a document. The document's own values take precedence."""
        if "include" not in content:
            return content
        # The other keys are validated after merging.
        schema.validate({"include": content["include"]}, struct_schema(model.Model), minor_version=0)
        parsed = model_codec.decode_struct(model.Model, expand_short_syntax({"include": content["include"]}))
        merged = {key: value for key, value in content.items() if key != "include"}
        for index, include in enumerate(parsed.include):
            included = self._load_include(include, scope, ("include", index))
            for section in _INCLUDED_SECTIONS:
                merged |= _merge_included_section(merged, included, section, layer)
        return merged

    def _load_include(self, include: model.Include, scope: Scope, key_path: KeyPath) -> dict[str, Value]:
        """Load an included project, using its own directory and env files."""
        paths = [scope.directory.absolute(path) for path in include.path]
        if not paths:
            raise FieldError(key_path, "no file specified", "add `path:`")
        if paths[0] in scope.include_chain:
            chain = " -> ".join((*scope.include_chain, paths[0]))
            raise FieldError(key_path, f"include cycle detected: {chain}", "remove one of the includes")
        limits.check_depth(len(scope.include_chain))
        self.budget.charge_include(len(paths))
        for path in paths:
            self._require_file(path, key_path)
        # Relative paths in the included files resolve against their own directory.
        directory = scope.directory.join(include.project_directory or posixpath.dirname(paths[0]))
        env_files = [scope.directory.absolute(path) for path in include.env_file if path != _NULL_ENV_FILE]
        default = f"{directory.path}/.env"
        if not include.env_file and self._files.is_file(default):
            env_files = [default]
        # The including project's variables take precedence over the included env files.
        self.variable_files += env_files
        env = load_env_files(env_files, scope.env, self._files, self.unset, self.budget)
        included = self.load(paths, scope._replace(directory=directory, env=env))
        for section in ("secrets", "configs"):
            for name in as_mapping(included.get(section)):
                self.included_environments.setdefault((section, name), env)
        return included

    # -- extends ---------------------------------------------------------------------------------------------

    def _resolve_extends(
        self, content: dict[str, Value], layer: Layer, path: str, scope: Scope
    ) -> dict[str, Value]:
        """Resolve `extends` for every service in a document."""
        if "services" not in content:
            return content
        source = _ExtendsSource(layer, path, as_mapping(content["services"]), scope)
        services = {name: self._extend_service(name, source, ()) for name in source.services}
        return {**content, "services": services or content["services"]}

    def _extend_service(
        self, name: str, source: _ExtendsSource, extends_chain: tuple[tuple[str, str], ...]
    ) -> Value:
        """Merge a service over its base service. `extends_chain` is used to detect cycles."""
        key_path = ("services", name)
        service = source.services[name]
        if not isinstance(service, dict) or "extends" not in service:
            return service
        if (source.path, name) in extends_chain:
            chain = " -> ".join(service_name for _, service_name in (*extends_chain, (source.path, name)))
            raise FieldError(
                (*key_path, "extends"), f"extends cycle detected: {chain}", "remove one `extends`"
            )
        limits.check_depth(len(extends_chain))
        base_name, base_source = self._find_base_service(service["extends"], source, (*key_path, "extends"))
        base = self._extend_service(base_name, base_source, (*extends_chain, (source.path, name)))
        # The base service is empty. It is rejected later if used directly.
        if not isinstance(base, dict):
            return service
        self.budget.charge_value(base)
        # `!reset` also applies to inherited values.
        inherited = source.layer.apply_resets(base, key_path)
        merged = as_mapping(merge(inherited, service, key_path))
        return {key: value for key, value in merged.items() if key != "extends"}

    def _find_base_service(
        self, extends: Value, source: _ExtendsSource, key_path: KeyPath
    ) -> tuple[str, _ExtendsSource]:
        """Return the base service's name and the file that defines it."""
        reference = {"service": extends} if isinstance(extends, str) else as_mapping(extends)
        name, path = reference.get("service"), reference.get("file")
        if not isinstance(name, str):
            raise FieldError(key_path, "no service specified", "add `service:`")
        if isinstance(path, str):
            key = source.scope.directory.absolute(path), id(source.scope.env)
            if key not in self._extends_sources:
                self._require_file(key[0], (*key_path, "file"))
                self._extends_sources[key] = self._load_extends_source(path, source.scope)
            source = self._extends_sources[key]
            # Report errors in inherited values at their location in the base file.
            self.source_map.add(source.layer.document, ("services", name), key_path[:2])
        if name not in source.services:
            available = ", ".join(source.services) or "none"
            raise FieldError(
                key_path, f"service {name!r} not found in {source.path}", f"available services: {available}"
            )
        return name, source

    def _load_extends_source(self, path: str, scope: Scope) -> _ExtendsSource:
        """Load the services of a file referenced by `extends`, ignoring its `include`."""
        path = scope.directory.absolute(path)
        directory = scope.directory.join(posixpath.dirname(path))
        project: Value = {}
        # Validation happens after the base is merged into the extending service.
        last = None
        for last in self.read_layers(path):
            content = self._interpolate_layer(last, scope)
            project = deduplicate_lists(merge(last.apply_resets(project), content))
            try:
                self.budget.charge_ports(project, count_ports)
            except FieldError as error:
                raise last.document.error(error) from error
            project = deduplicate_lists(expand_short_syntax(project))
        if last is None:
            raise StackError(
                file=path, line=None, path=(), problem="file is empty", remedy="add a `services:` section"
            )
        services = as_mapping(
            as_mapping(resolve_paths(project, directory, self.relative_binds)).get("services")
        )
        return _ExtendsSource(last, path, services, scope._replace(directory=directory))


class _ExtendsSource(NamedTuple):
    """A file whose services can be extended."""

    layer: Layer
    path: str
    services: Mapping[str, Value]
    scope: Scope


def _merge_included_section(
    content: Mapping[str, Value], included: Mapping[str, Value], section: str, layer: Layer
) -> dict[str, Value]:
    """Merge one section of an included project. Objects with the same name are merged."""
    if section not in included:
        return {}
    objects = as_mapping(content.get(section))
    merged = dict(objects)
    for name, value in as_mapping(included[section]).items():
        if name in objects:
            key_path = (section, name)
            merged[name] = merge(layer.apply_resets(value, key_path), objects[name], key_path)
        else:
            merged[name] = value
    return {section: merged}
