"""Finds where a project's variables and files go in each service. See `ServiceUses`.

The Compose files are read without interpolation, and each variable is then replaced with a marker. A setting
is recorded as text and keys only if those reproduce its loaded value. Any other use is recorded by its key
alone, and so needs a deployment from the files.
"""

import os
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from typing import Literal

from msgspec.structs import replace

from shoal.deploy.stack_source import find_used_variables
from shoal_common.api.stacks.variables import DOTENV_KEY, make_file_key
from shoal_common.api.variable_uses import ALL_VARIABLES, ServiceUses, ValueUse
from shoal_common.text.decoding import decode_text
from stack_specs.compose.dotenv import parse_dotenv
from stack_specs.compose.files import ProjectOptions, chain_env
from stack_specs.compose.interpolation import InterpolationError, Lookup, iter_variable_uses, substitute
from stack_specs.compose.model import Config, EnvFile, Model, Secret
from stack_specs.compose.project import Project
from stack_specs.compose.project_loader import read_merged_files
from stack_specs.compose.swarm.names import with_valid_names
from stack_specs.errors import StackError
from stack_specs.syntax import envfile
from stack_specs.syntax.limits import SizeBudget
from stack_specs.syntax.yaml_scalars import Value, as_mapping

_MARK = "\0"
"""Encloses a key. No variable can contain it."""
_ALTERNATIVE = re.compile(r"\$\{(\w+):?\+")
"""As in ${NAME:+text}, where the variable only selects other text."""
_FILE_SELECTORS = ("COMPOSE_FILE", "COMPOSE_PROFILES")


def find_service_uses(
    project: Project, tree: Mapping[str, Value], read: Callable[[str], bytes], stored: Mapping[str, bytes]
) -> dict[str, ServiceUses]:
    """Return the uses by full service name. `tree` has the merged files, without interpolation.

    A service that `tree` lacks is taken to use every stored value.
    """
    uses, services = {}, as_mapping(tree.get("services"))
    # A file of defaults can derive one variable from another.
    derived: dict[str, str] = {}
    for path in project.variable_files:
        derived = _parse(
            EnvFile(path=path), read, lambda name: _mark(name) if name in stored else None, derived
        )

    def list_sources(names: set[str]) -> set[str]:
        return {key for name in names - stored.keys() for key in derived.get(name, "").split(_MARK)[1::2]}

    model = with_valid_names(replace(project.model, services={}))
    for key in project.model.services:
        finder = _Finder(project, model, tree, read, stored, defaults=derived)
        if key in services:
            finder.add_service(key, as_mapping(services[key]))
        else:
            finder.other |= {ALL_VARIABLES, *stored}
        finder.other |= {*_FILE_SELECTORS, *finder.list_file_keys(project.variable_files)} - {DOTENV_KEY}
        finder.other |= list_sources(finder.other.union(*(use.keys for use in finder.settings)))
        uses[f"{project.model.name}_{key}"] = ServiceUses(
            settings=tuple(finder.settings),
            build=tuple(sorted(finder.build | list_sources(finder.build))),
            other=tuple(sorted(finder.other)),
            env_overrides=None if finder.overrides is None else tuple(sorted(finder.overrides)),
        )
    return uses


def find_future_uses(project: Project, read: Callable[[str], bytes]) -> dict[str, ServiceUses]:
    """Return the uses of a project without stored values, so that its first ones can be applied."""
    files = _LoadedFiles(project, read)
    options = ProjectOptions(files=tuple(files.sources), name=project.model.name)
    try:
        tree = read_merged_files(options, files=files, env=project.environment, cwd=project.directory)
        return find_service_uses(project, tree, files.read, {})
    except StackError, InterpolationError:  # as when a variable selects the file to include
        return {}


class _LoadedFiles:
    """Serves a project's files again. Standard input and pipes can be read only once."""

    def __init__(self, project: Project, read: Callable[[str], bytes]) -> None:
        self.sources = {
            os.path.normpath(os.path.join(project.directory, name)): data
            for name, data in project.sources.items()
        }
        self._contents = {**dict.fromkeys(project.variable_files, b""), **self.sources}
        self._read = read

    def read(self, path: str) -> bytes:
        return self._contents[path] if path in self._contents else self._read(path)

    def is_file(self, path: str) -> bool:
        return path in self.sources


class _Finder:
    """Collects the uses of one service."""

    def __init__(
        self,
        project: Project,
        model: Model,
        tree: Mapping[str, Value],
        read: Callable[[str], bytes],
        stored: Mapping[str, bytes],
        *,
        defaults: Mapping[str, str],
    ) -> None:
        """`defaults` are the variables of the project's env files, including those of included projects."""
        self._project, self._tree, self._read, self._stored = project, tree, read, stored
        self._environment = chain_env(project.environment, defaults)
        self._model = model
        self.settings: list[ValueUse] = []
        self.build, self.other = set[str](), set[str]()
        self.overrides: set[str] | None = None

    def add_service(self, key: str, source: Mapping[str, Value]) -> None:
        service, model = self._project.model.services[key], self._model
        self._add_references(
            [value for name, value in source.items() if name not in ("environment", "build")]
        )
        self._add_references(self._tree.get("x-shoal"))
        self._add_environment(key, source)
        mounted = [mount.source for mount in service.volumes]
        for section, names in (("networks", service.networks), ("volumes", mounted)):
            self._add_references([as_mapping(self._tree.get(section)).get(name) for name in names])
        binds = (mount.source for mount in service.volumes if mount.type == "bind")
        self._add_files((*binds, *service.label_file))
        for path in service.label_file:
            with suppress(OSError):
                self.other.update(find_used_variables(self._read(path).decode(errors="replace"), {}))
        for name in dict.fromkeys(mount.source for mount in service.secrets):
            self._add_data("secret", name, model.secrets[name])
        for name in dict.fromkeys(mount.source for mount in service.configs):
            self._add_data("config", name, model.configs[name])
        if service.build:
            arguments = _list_entries(as_mapping(source.get("build")).get("args"))
            secrets = [model.secrets[item.source] for item in service.build.secrets]
            self.build.update(
                (use.name for use in iter_variable_uses(source.get("build"))),
                (name for name, text in arguments.items() if text is None),
                (secret.environment for secret in secrets if secret.environment),
                self.list_file_keys(secret.file for secret in secrets if secret.file),
            )
            if DOTENV_KEY in self.build:
                self.build.add(ALL_VARIABLES)

    def list_file_keys(self, paths: Iterable[str]) -> Iterator[str]:
        """A path outside the project is left out unless it is stored, as its key differs by checkout."""
        for path in paths:
            key = make_file_key(os.path.relpath(path, self._project.directory))
            if key in self._stored or (key.isprintable() and not key.startswith("./..")):
                yield key

    def _add_files(self, paths: Iterable[str]) -> None:
        self.other.update(ALL_VARIABLES if key == DOTENV_KEY else key for key in self.list_file_keys(paths))

    def _add_references(self, source: Value) -> None:
        self.other.update(use.name for use in iter_variable_uses(source))

    def _add_environment(self, key: str, source: Mapping[str, Value]) -> None:
        project, inline = self._project, _list_entries(source.get("environment"))
        self._add_references([*inline])
        marked = {
            name: _mark(name) if text is None else _mark_variables(text) for name, text in inline.items()
        }
        referenced = set[str]()

        def look_up(name: str) -> str | None:
            referenced.add(name)
            return _mark(name) if name in project.environment else marked.get(name)

        from_files: dict[str, str] = {}
        for file in project.service_env_files.get(key, ()):
            from_files = _parse(file, self._read, look_up, from_files)
            with suppress(OSError):
                self.other.update(_ALTERNATIVE.findall(self._read(file.path).decode(errors="replace")))
            if [*self.list_file_keys([file.path])] == [DOTENV_KEY]:
                self.overrides = {*inline}
                continue
            self._add_files([file.path])
            if self.overrides is not None:
                self.overrides.update(_parse(file, self._read, look_up, {}))
        self.other |= {name for name in referenced - marked.keys() if name not in project.environment}
        for name, text in sorted((from_files | marked).items()):
            loaded = project.model.services[key].environment.get(name)
            self._add_setting("env", name, text, loaded or "", inline.get(name) or "")

    def _add_data(self, kind: Literal["secret", "config"], key: str, item: Secret | Config) -> None:
        source = as_mapping(as_mapping(self._tree.get(f"{kind}s")).get(key))
        self._add_references({**source, "content": None})
        if isinstance(content := source.get("content"), str) and isinstance(item, Config):
            self._add_setting(kind, item.name, _mark_variables(content), item.content, content)
            return
        keys = [item.environment] if item.environment else self.list_file_keys(filter(None, [item.file]))
        for name in () if item.external else keys:
            if name == DOTENV_KEY:
                self.other.add(ALL_VARIABLES)
            else:
                self.settings.append(ValueUse(kind=kind, name=item.name, parts=("", name, "")))

    def _add_setting(
        self, kind: Literal["env", "secret", "config"], name: str, marked: str, loaded: str, source: str
    ) -> None:
        """`marked` is the setting with markers, and `source` its text in a Compose file, if any."""
        use, environment = ValueUse(kind=kind, name=name, parts=tuple(marked.split(_MARK))), self._environment
        texts = {key: environment.get(key, "") for key in use.keys}
        for expression in iter_variable_uses(source):
            self._add_references(expression.operand)
            if expression.operator == "+":
                self.other.add(expression.name)
            elif expression.operator == "-" and not texts.get(expression.name, "set"):
                with suppress(ValueError):  # then the default was not needed
                    texts[expression.name] = substitute(expression.operand, environment.get, lambda _: None)
        with suppress(UnicodeEncodeError):  # the shell's variables need not be text
            if use.keys and use.fill({key: text.encode() for key, text in texts.items()}) == loaded.encode():
                defaults = {key: text for key, text in texts.items() if not self._stored.get(key)}
                self.settings.append(replace(use, defaults=defaults if len(texts) > 1 else {}))
                return
        self.other.update(use.keys)


def _mark(key: str) -> str:
    return f"{_MARK}{key}{_MARK}"


def _mark_variables(text: str) -> str:
    return substitute(text.replace(_MARK, ""), _mark, lambda _: None)


def _list_entries(source: Value) -> dict[str, str | None]:
    """Return a list of NAME=value, or a mapping, as text by name. A bare name has None."""
    if isinstance(source, list):
        entries = (str(entry).partition("=") for entry in source)
        return {name: text if equals else None for name, equals, text in entries}
    return {name: None if value is None else str(value) for name, value in as_mapping(source).items()}


def _parse(
    file: EnvFile, read: Callable[[str], bytes], look_up: Lookup, earlier: Mapping[str, str]
) -> dict[str, str]:
    """Return the variables of an env file, merged over those of the earlier ones."""
    with suppress(OSError, ValueError):  # it may be optional
        data = read(file.path)
        if file.format != "raw":
            return parse_dotenv(data, look_up, earlier, lambda *_: None, SizeBudget())
        bare = {name: _mark(name) for name in re.findall(r"(?m)^[^\S\n]*([\w.-]+)\r?$", decode_text(data))}
        return {**earlier, **dict(envfile.parse_env_file(data, bare))}
    return dict(earlier)
