"""Resolves a project's relative paths against the directory of the file that declares them."""

from posixpath import normpath
from typing import NamedTuple

from stack_specs import paths
from stack_specs.compose.path_rules import (
    RuleTree,
    Transform,
    apply_transforms,
    build_rule_tree,
    on_mapping,
    on_string,
)
from stack_specs.syntax.yaml_scalars import Value, as_mapping

_REMOTE_CONTEXT_PREFIXES = ("https://", "http://", "git://", "ssh://", "github.com/", "git@", "service:")
"""Prefixes of build contexts that are not local directories."""


class BaseDirectory(NamedTuple):
    """Directory against which relative paths are resolved."""

    path: str
    home: str
    """The user's home directory, used to expand `~`."""

    def absolute(self, path: str) -> str:
        """Expand `~` and make the path absolute."""
        if path.startswith("~"):
            return paths.resolve_path(path[1:].lstrip("/"), self.home)
        if paths.is_absolute(path):
            return path
        return paths.resolve_path(path, self.path)

    def join(self, path: str) -> BaseDirectory:
        """Return a new base directory at `path`, resolved against this one."""
        return self._replace(path=self.absolute(path))


def resolve_paths(project: Value, base_dir: BaseDirectory, relative_binds: dict[str, str]) -> Value:
    """Return the project with all host paths made absolute.

    The bind mount sources that were not yet absolute are added to `relative_binds`.
    """
    resolver = _PathResolver(base_dir, relative_binds)
    rules: RuleTree[Transform] = build_rule_tree(
        {
            "services.*.build.additional_contexts.*": on_string(resolver.resolve_context),
            "services.*.build.context": on_string(resolver.resolve_context),
            "services.*.build.ssh.*": on_string(resolver.resolve_path),
            "services.*.develop.watch.*.path": on_string(resolver.resolve_path),
            "services.*.env_file.*.path": on_string(resolver.resolve_path),
            "services.*.extends.file": on_string(resolver.resolve_path),
            "services.*.label_file.*": on_string(resolver.resolve_path),
            "services.*.volumes.*": on_mapping(resolver.resolve_mount),
            "volumes.*": on_mapping(resolver.resolve_volume),
            "configs.*.file": on_string(resolver.resolve_path),
            "secrets.*.file": on_string(resolver.resolve_path),
        }
    )
    return apply_transforms(project, rules)


class _PathResolver:
    """Transforms for the keys that contain host paths."""

    def __init__(self, base_dir: BaseDirectory, relative_binds: dict[str, str]) -> None:
        self._base_dir, self._relative_binds = base_dir, relative_binds

    def resolve_path(self, path: str) -> Value:
        """Make a path absolute. An empty path stays empty."""
        return path and self._base_dir.absolute(path)

    def resolve_context(self, context: str) -> Value:
        """Resolve a build context, unless it refers to a Git repository, an image or a service."""
        # "://" also matches image contexts such as docker-image://alpine.
        is_remote = context.startswith(_REMOTE_CONTEXT_PREFIXES) or "://" in context
        if is_remote:
            return context
        return self.resolve_path(context)

    def resolve_mount(self, mount: dict[str, Value]) -> Value:
        """Resolve the source of a bind mount. Other mounts are unchanged."""
        if mount.get("type") != "bind":
            return mount
        if "source" not in mount:
            raise ValueError("bind mount requires a host path; add `source:`")
        return {**mount, "source": on_string(self._resolve_bind_source)(mount["source"])}

    def _resolve_bind_source(self, written: str) -> Value:
        source = self.resolve_path(written)
        if source != written:
            in_home = normpath(f"~/{written[1:]}") if written.startswith("~") else ""
            self._relative_binds[normpath(str(source))] = in_home if in_home.startswith("~") else ""
        return source

    def resolve_volume(self, volume: dict[str, Value]) -> Value:
        """Resolve the `device` option of a local volume with `o: bind`."""
        options = as_mapping(volume.get("driver_opts"))
        if volume.get("driver") != "local" or options.get("o") != "bind" or "device" not in options:
            return volume
        return {
            **volume,
            "driver_opts": {**options, "device": on_string(self._resolve_bind_source)(options["device"])},
        }
