"""Matching of file changes against a Compose project's `develop.watch` rules.

Each rule has a path and an action:

    sync            copy the files into the containers
    sync+exec       sync, then run a command in the containers
    sync+restart    sync, then restart the service
    restart         restart the service
    rebuild         rebuild the image

If several of a service's rules match a change, the strongest action subsumes the others.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import NamedTuple

from shoal.client.builder.dockerignore import IgnoreMatcher
from shoal.client.errors import CliError
from shoal_common.api.storage.sticky_paths import is_subpath
from stack_specs.compose.model import Hook, Model, Watch

_SYNC_ACTIONS = ("sync", "sync+exec", "sync+restart")
_RESTART_ACTIONS = ("restart", "sync+restart")
_TEMPORARY_FILES = IgnoreMatcher(
    (
        *("**/.git", "**/.DS_Store", "**/*~", "**/.#*", "**/#*#", "**/*.sw[a-p]", "**/*.swx", "**/4913"),
        *("**/*___jb_tmp___", "**/*___jb_old___"),
    )
)
"""Version control metadata and editors' temporary files."""


class WatchRule(NamedTuple):
    """An entry in `develop.watch`."""

    service: str
    watch: Watch
    ignored: IgnoreMatcher
    """Patterns relative to the rule's path."""
    included: IgnoreMatcher | None
    """If set, only files that match these patterns are watched."""
    context: str
    """Build context directory, or "" if the service has no build."""
    dockerignore: IgnoreMatcher
    """Patterns from .dockerignore, relative to the build context."""

    def matches(self, path: str) -> bool:
        """Return True if a change to the path triggers this rule."""
        if not is_subpath(path, self.watch.path):
            return False
        relative_path = os.path.relpath(path, self.watch.path)
        if _TEMPORARY_FILES.is_excluded(path.lstrip("/")) or self.ignored.is_excluded(relative_path):
            return False
        # Files excluded from the image are not synced either.
        if self.context and is_subpath(path, self.context):
            context_path = os.path.relpath(path, self.context)
            if self.dockerignore.is_excluded(context_path):
                return False
        # Directories always match, because they may contain included files.
        return self.included is None or self.included.is_excluded(relative_path) or os.path.isdir(path)

    def to_container_path(self, path: str) -> str:
        relative_path = os.path.relpath(path, self.watch.path)
        return os.path.normpath(os.path.join("/", self.watch.target, relative_path))


class WatchActions(NamedTuple):
    """The actions that a batch of file changes triggers for one service."""

    files: Mapping[str, str]
    """Local paths to sync, keyed by container path."""
    commands: tuple[Hook, ...] = ()
    restart: bool = False
    rebuild: bool = False


def build_watch_rules(model: Model, dockerignores: Mapping[str, IgnoreMatcher]) -> list[WatchRule]:
    """Return the watch rules of all services. `dockerignores` is keyed by build context.

    Raises CliError if a pattern is invalid.
    """
    rules = []
    for name, service in model.services.items():
        context = service.build.context if service.build is not None else ""
        for watch in service.develop.watch if service.develop is not None else ():
            try:
                ignored = IgnoreMatcher(watch.ignore)
                included = IgnoreMatcher(watch.include) if watch.include else None
            except ValueError as error:
                raise CliError(f"services.{name}.develop.watch: {error}") from error
            if watch.action == "rebuild" and service.build is None:
                raise CliError(
                    f"services.{name}.develop.watch: the rebuild action requires a `build:` section"
                )
            dockerignore = dockerignores.get(context, IgnoreMatcher(()))
            rules.append(WatchRule(name, watch, ignored, included, context, dockerignore))
    return rules


def plan_watch_actions(rules: Iterable[WatchRule], paths: Iterable[str]) -> dict[str, WatchActions]:
    """Return the actions that the changed paths trigger, keyed by service."""
    changed = sorted(paths)
    actions_by_service: dict[str, WatchActions] = {}
    for rule in rules:
        matched = [path for path in changed if rule.matches(path)]
        if rule.watch.action != "sync" or rule.included is not None:  # wait for the directory's files
            matched = [path for path in matched if os.path.islink(path) or not os.path.isdir(path)]
        if not matched:
            continue
        previous = actions_by_service.get(rule.service, WatchActions({}))
        files = (
            {rule.to_container_path(path): path for path in matched}
            if rule.watch.action in _SYNC_ACTIONS
            else {}
        )
        commands = (rule.watch.exec,) if rule.watch.action == "sync+exec" else ()
        actions_by_service[rule.service] = WatchActions(
            files={**previous.files, **files},
            commands=(*previous.commands, *commands),
            restart=previous.restart or rule.watch.action in _RESTART_ACTIONS,
            rebuild=previous.rebuild or rule.watch.action == "rebuild",
        )
    return actions_by_service


def find_initial_sync_files(rules: Iterable[WatchRule]) -> Iterator[str]:
    """Yield the files covered by rules with `initial_sync`."""
    for rule in rules:
        is_initial = rule.watch.initial_sync or rule.watch.extensions.get("x-initialSync") is True
        # Syncing a missing path would delete the image's files.
        if is_initial and rule.watch.action in _SYNC_ACTIONS and os.path.lexists(rule.watch.path):
            yield from find_matching_files([rule], rule.watch.path)


def find_matching_files(
    rules: Collection[WatchRule], path: str, *, with_empty: bool = False
) -> Iterator[str]:
    """Yield `path` if it is a file, or else the files under it that match any rule.

    `with_empty` adds empty directories, which no file would create.
    """
    if not os.path.isdir(path) or os.path.islink(path):
        yield path
        return
    for directory, subdirectories, names in os.walk(path):
        if with_empty and not subdirectories and not names:
            yield directory
        # Prune unmatched directories. Some, such as node_modules, are huge.
        subdirectories[:] = [
            name for name in subdirectories if _matches_any_rule(rules, os.path.join(directory, name))
        ]
        yield from (
            file_path
            for name in names
            if _matches_any_rule(rules, file_path := os.path.join(directory, name))
        )


def _matches_any_rule(rules: Iterable[WatchRule], path: str) -> bool:
    return any(rule.matches(path) for rule in rules)
