"""Short names: in the directory of project `notes`, `web` means `notes_web`, and no stack means `notes`.

Names are resolved before the command starts, so it runs only once. An object that has the name as typed
wins, unless it is another stack's container. It is looked up first, because reading the Compose file takes
longer. If a lookup fails, the command runs as typed and reports its own error.

Each command's `names` field selects an action:

    resolve  run the `project` command if it accepts the command line, or else substitute the full name
    confirm  substitute the full name, but first ask if the deployed project seems to be a different one
    forward  run the `project` command, but never for the whole project: an empty `$(...)` leaves no names
    advise   fail, and name the command that works; for every command that deletes or kills

Outside a project, a command makes no additional request unless it has failed.
"""

import posixpath
import re
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from functools import cached_property

from shoal.cli.framework.command import Command, CommandGroup, Invocation, NameKind, Names, resolve_command
from shoal.cli.project_directory import find_project_name, is_in_project
from shoal.cli.session import Session
from shoal.client.errors import (
    ApiError,
    CliError,
    ConvergenceError,
    DaemonUnavailable,
    SilentExit,
    UsageError,
)
from shoal.client.flags.parser import Flags, ParsedArguments, UnknownFlag
from shoal_common.text.escape import escape_control_chars
from shoal_common.text.suggestion import Suggestion
lazy from shoal.cli.commands.inspect import OBJECT_KINDS
lazy from shoal.cli.commands.projects.project import confirm_project, try_load_project
lazy from shoal.cli.containers.resolve_target import find_compose_target
lazy from shoal.cli.framework.suggestions import find_accepting_command, suggest_words
lazy from shoal.client.all_nodes import query_all_nodes
lazy from shoal.client.connection.client import Json, encode_filters, get_or_none
lazy from shoal.deploy.deployed import fetch_deployed_project
lazy from shoal.deploy.summary import label_volume, select_volumes
lazy from stack_specs.compose.project import Project
lazy from stack_specs.names import NAMESPACE_LABEL

_NOT_FOUND_STATUSES = (400, 403, 404, 406, 409, 501, 503)
"""Includes those for an ambiguous ID prefix, another team's object, and a node that is not a manager."""
_MIN_ID_PREFIX = 6
"""A shorter name that matches the start of an ID, such as `db`, does so by chance."""
_REPLICA = r"(.+?)(?:[.-](\d+)|\.([^.]+)|(-primary|-replicas))"
_VOLUME_KINDS = ("volume", "backed-up volume")


def run_with_short_names(session: Session, root: CommandGroup, call: Invocation, rule: Names) -> None:
    """Run a command once: as typed, with full names, or as its `project` counterpart."""
    assert isinstance(call.command, Command)
    resolver = _Resolver(session, root, call.command, call, rule)
    try:
        command, path, parsed = resolver.resolve()
        if rule.kind in _VOLUME_KINDS and rule.action != "advise":
            # The daemon would report that such a volume has no backups, or that no task has used it.
            for name in filter(_is_relative_path, parsed.args[: rule.limit]):
                raise CliError(
                    f"cannot tell which volume {name} is. Use its full name from "
                    f"`{Suggestion('volume ls --long')}`"
                )
        command.execute(session, path, parsed)
    except SilentExit, DaemonUnavailable, ConvergenceError:
        raise
    except CliError as error:
        with suppress(CliError):  # never hide the command's error
            if advice := resolver.advise(error):
                error.message += f"\n{advice}"
        raise


class _Resolver:
    """Resolves the names of one command line."""

    def __init__(
        self, session: Session, root: CommandGroup, command: Command, call: Invocation, rule: Names
    ) -> None:
        self._session, self._root, self._command, self._rule = session, root, command, rule
        self._path, self._words = call.path, call.args
        self._parsed = ParsedArguments(Flags({}), ())
        self._is_in_project = is_in_project(session)
        self._project = _ProjectNames(session)
        self._is_parsed = self._is_resolved = False

    def resolve(self) -> tuple[Command, str, ParsedArguments]:
        """Return the command to run, its path and its arguments."""
        command, rule = self._command, self._rule
        try:
            self._parsed = parsed = command.parse(self._words)
            self._is_parsed = True
            self._session.is_pinned |= command.names_own_node(parsed)
            if not self._is_in_project or parsed.flags.is_enabled("help"):
                return command, self._path, parsed
            if rule.kind == "stack" and not parsed.args and rule.action != "advise":
                parsed = parsed._replace(args=(self._project.name,) if self._project.name else ())
                self._is_resolved = bool(parsed.args)
            command.arity.check(len(parsed.args), self._path)
        except UsageError:
            # Reading logs changes nothing, so -p may select any project.
            logs = self._counterpart if rule.counterpart == "project logs" else None
            if logs and "project-name" in logs[2].flags:
                self._is_resolved = True
                return logs
            # The `project` command has other flags, and may take any number of services.
            if self._is_in_project and (forwarded := self._forward(needs_names=False)):
                return forwarded
            raise
        if rule.kind not in ("stack", "image", "nothing") and (full_names := self._full_names):
            if forwarded := self._forward(needs_names=True):
                return forwarded
            if rule.action in ("resolve", "confirm"):
                parsed, self._is_resolved = self._substitute(full_names), True
            elif taken := [name for name in full_names if self._project.is_id_prefix(rule.kind, name)]:
                raise CliError(f"No such {rule.kind}: {', '.join(taken)}")
            elif parsed.flags.is_enabled("force") and rule.force_skips_missing:
                self._session.warn(self._advise_in_project())
                self._is_resolved = True
            elif full_names.keys() == {*self._list_names(parsed)}:
                raise CliError(f"No such {rule.kind}: {', '.join(full_names)}")
        elif rule.kind in _VOLUME_KINDS and rule.action != "advise" and "backup" not in parsed.flags:
            parsed = self._resolve_services(parsed)
        if rule.pulls:
            self._warn_before_pull(parsed.args[0])
        if self._is_resolved and rule.action == "confirm":
            self._session.assume_yes = parsed.flags.is_enabled("yes")
            confirm_project(self._session, Flags({}))
        return command, self._path, parsed._replace(flags=self._resolve_flags(parsed.flags))

    # -- arguments -------------------------------------------------------------------------------------------
    def _list_names(self, parsed: ParsedArguments) -> list[str]:
        """Return the names in the arguments, without the rest of `web=3` or `web:/path`."""
        arguments = parsed.args[: self._rule.limit]
        if self._rule.has_paths:
            return [text.partition(":")[0] for text in arguments if re.match(r"[^/.:][^:]*:", text)]
        return [text.partition("=")[0] for text in arguments]

    @cached_property
    def _full_names(self) -> dict[str, str]:
        """The full name for each short name among the arguments."""
        flags = self._parsed.flags
        # This restores any backup under a new name.
        if self._rule.kind == "backed-up volume" and "node" in flags and "backup" in flags:
            return {}
        return self._project.expand(self._rule.kind, self._list_names(self._parsed), flags.text("type"))

    def _substitute(self, full_names: Mapping[str, str]) -> ParsedArguments:
        args, positions = [*self._parsed.args], slice(self._rule.limit)
        pattern = r"^[^:]+(?=:)" if self._rule.has_paths else r"^[^=]+"
        args[positions] = [
            re.sub(pattern, lambda match: full_names.get(match[0], match[0]), text)
            for text in args[positions]
        ]
        return self._parsed._replace(args=tuple(args))

    def _resolve_services(self, parsed: ParsedArguments) -> ParsedArguments:
        """Handle a service's name in place of a volume's."""
        for name in self._list_names(parsed):
            if not (volumes := self._project.list_service_volumes(self._rule.kind, name)):
                continue
            users = {frozenset(task["Name"] for task in volume["Tasks"]) for volume in volumes}
            if self._rule.takes_service and (len(volumes) == 1 or frozenset.intersection(*users)):
                self._is_resolved = True
                return self._substitute({name: volumes[0]["Name"]})
            names = ", ".join(volume["Name"] for volume in volumes)
            raise CliError(f"{name} is a service. Name one of its volumes: {escape_control_chars(names)}")
        return parsed

    def _resolve_flags(self, flags: Flags) -> Flags:
        """Resolve `--filter service=web`, and warn about other flags that have a short name.

        Those are stored in a service, and may refer to a service that will be created later.
        """
        for flag in self._command.flags:
            if flag.complete == "service" and flag.name in flags:
                values = flags.get_list(flag.name) if flag.kind.repeatable else [flags.text(flag.name)]
                names = [re.split("[:=,]", value)[0] for value in values if value]
                for name, full_name in self._project.expand("service", names).items():
                    self._session.warn(
                        f"WARNING: there is no service {name}. For the one in project {self._project.name}, "
                        f"use --{flag.name} {full_name}"
                    )
        if "filter" not in flags or self._rule.kind not in ("service", "stack"):
            return flags
        filters = flags.get_list("filter")
        full_names = self._project.expand("service", [name for key, name in filters if key == "service"])
        return flags.with_value(
            "filter",
            [(key, full_names.get(name, name) if key == "service" else name) for key, name in filters],
        )

    # -- the `project` command -------------------------------------------------------------------------------
    @cached_property
    def _counterpart(self) -> tuple[Command, str, ParsedArguments] | None:
        """The counterpart with the same arguments, or None if it does not accept them."""
        command, path, _ = resolve_command(self._root, self._root.name, self._rule.counterpart.split())
        if not isinstance(command, Command):
            return None
        try:
            parsed = command.parse(self._words)
            command.arity.check(len(parsed.args), path)
        except UsageError:
            return None
        return command, path, parsed

    def _forward(self, *, needs_names: bool) -> tuple[Command, str, ParsedArguments] | None:
        """Return the counterpart if the command line is valid for it and has only short names."""
        if self._rule.action not in ("resolve", "forward") or self._counterpart is None:
            return None
        parsed = self._counterpart[2]
        names = self._list_names(parsed)
        # With such a flag, the names would belong to another project.
        if parsed.flags.has_any("file", "project-name", "project-directory", "env-file"):
            return None
        if not names and (self._rule.action == "forward" or not self._project.name):
            return None
        full_names = self._full_names if needs_names else self._project.expand("container", names)
        if full_names.keys() != {*names}:
            return None
        self._is_resolved = True
        return self._counterpart

    # -- advice ----------------------------------------------------------------------------------------------
    def advise(self, error: CliError) -> str:
        """Return the command that would work, or "" if the error is not about a name."""
        if self._is_resolved or (
            isinstance(error, ApiError) and error.status not in (400, 403, 404, 500, 503)
        ):
            return ""
        if isinstance(error, UnknownFlag) and find_accepting_command(
            self._root, Invocation(self._command, self._path, self._words)
        ):
            return ""  # `shoal.cli.main` names it
        if self._is_in_project and (
            advice := self._advise_in_project(is_usage=isinstance(error, UsageError))
        ):
            return advice
        if self._rule.kind != "service" or isinstance(error, UsageError):
            return ""
        if isinstance(error, ApiError) and error.status != 404:
            return ""
        return _advise_full_names(self._session, self._list_names(self._parsed))

    def _warn_before_pull(self, image: str) -> None:
        """Advise now if a service's name is about to be pulled as an image. The command still runs."""
        with suppress(CliError):  # the command reports its own errors
            if self._project.is_service_without_image(image) and (
                advice := self._advise_counterpart(is_usage=False)
            ):
                self._session.warn(advice)
                self._is_resolved = True

    def _advise_in_project(self, *, is_usage: bool = False) -> str:
        rule, project = self._rule, self._project
        if rule.kind == "stack":
            if not self._is_parsed or self._parsed.args or rule.action != "advise" or not project.name:
                return ""
            words = rule.counterpart.split() or [*self._path.split()[1:], *self._words, project.name]
            return f"For the project in this directory, run {self._format(words)}"
        if is_usage and rule.without_names and not self._words:
            return f"For the project in this directory, run {self._format(rule.without_names.split())}"
        if is_usage or rule.kind == "image":
            return self._advise_counterpart(is_usage=is_usage)
        if not (full_names := self._full_names):
            undeployed = [name for name in self._list_names(self._parsed) if project.is_undeployed(name)]
            if rule.kind in _VOLUME_KINDS or not undeployed:
                return ""
            return f"Service {undeployed[0]} is not deployed. Run {self._format(('up', '-d'))}"
        if rule.counterpart.startswith("project"):
            is_same = self._counterpart is not None and full_names.keys() == {*self._list_names(self._parsed)}
            words = [*rule.counterpart.split(), *(self._words if is_same else full_names)]
        elif rule.counterpart:
            words = [*rule.counterpart.split(), *[*full_names.values()][:1]]
        else:
            words = [*self._path.split()[1:], *(full_names.get(word, word) for word in self._words)]
        kind = "volume" if rule.kind in _VOLUME_KINDS else "service"
        return f"For the {kind} of project {project.name}, run {self._format(words)}"

    def _advise_counterpart(self, *, is_usage: bool) -> str:
        """Advise on a command line that is invalid or names no image, but may suit the `project` command."""
        counterpart, project = self._rule.counterpart, self._project
        if not counterpart.startswith(("project", "up")) or not project.name:
            return ""
        target = resolve_command(self._root, "", counterpart.split()).command
        assert isinstance(target, Command)
        runs_command = self._rule.pulls and "COMMAND" in target.arguments
        if self._counterpart:
            names, words = self._list_names(self._counterpart[2]), self._words
        elif self._is_parsed:
            names = self._list_names(self._parsed)
            words = self._parsed.args if runs_command else tuple(names)
        else:  # with an unknown flag, any word may be a name
            names = [word for word in self._words if not word.startswith("-")]
            names = [name for name in names if name in project.defined_services] or names
            words = tuple(names)
        if {*names} <= project.defined_services and (names or is_usage):
            words = words if target.arguments else ()
            return f"For project {project.name}, run {self._format([*counterpart.split(), *words])}"
        # On other platforms, `run` takes only the command.
        if runs_command and not is_usage and re.fullmatch(r"[\w-]+", names[0]):
            words = ("project", "run", "SERVICE", *self._parsed.args)
            return f"To run a command in a service of project {project.name}, run {self._format(words)}"
        return ""

    def _format(self, words: Sequence[str]) -> str:
        """Format a command for the same cluster."""
        return f"`{suggest_words(self._root, words)}`"


def _is_relative_path(name: str) -> bool:
    return name.partition("/")[0] in (".", "..")


def _advise_full_names(session: Session, names: Sequence[str]) -> str:
    """Name the services of any project that have one of these short names."""
    specs = [service["Spec"] for service in session.client.list("/services")] if names else []
    missing = {*names} - {spec["Name"] for spec in specs}
    matches = sorted(
        spec["Name"]
        for spec in specs
        if spec["Name"].removeprefix(f"{(spec.get('Labels') or {}).get(NAMESPACE_LABEL)}_") in missing
    )
    if not matches:
        return ""
    return f"Did you mean {' or '.join(matches[:5])}?\nShort names need the project's Compose file"


class _ProjectNames:
    """The names in the working directory's project. Everything is loaded on first use."""

    def __init__(self, session: Session) -> None:
        self._session = session

    @cached_property
    def name(self) -> str:
        return find_project_name(self._session)

    @cached_property
    def _definition(self) -> Project | None:
        return try_load_project(self._session, Flags({}))

    @property
    def defined_services(self) -> set[str]:
        project = self._definition
        return {*project.model.services, *project.disabled} if project else set()

    @cached_property
    def _deployed_services(self) -> Mapping[str, Json]:
        return fetch_deployed_project(self._session, self.name).services if self.name else {}

    def is_service_without_image(self, name: str) -> bool:
        """Return True if the name is a service's, and the node has no image of that name."""
        is_plain = re.fullmatch(r"\w[\w.-]*", name) is not None
        return is_plain and not self._has("/images/{}/json", name) and name in self.defined_services

    def is_undeployed(self, name: str) -> bool:
        if self._exists("container", name):
            return False
        return name in self.defined_services and name not in self._deployed_services

    def is_id_prefix(self, kind: NameKind, name: str) -> bool:
        """Return True if the daemon would take a short name, such as `db`, for the start of an ID."""
        if kind in _VOLUME_KINDS:
            return False
        paths = ["/services/{}", *(["/containers/{}/json"] if kind == "container" else [])]
        return any(self._get(path.format(name)) for path in paths)

    def expand(self, kind: NameKind, names: Iterable[str], object_type: str = "") -> dict[str, str]:
        """Return the full name for each name that belongs to the project and to nothing else."""
        full_names = {}
        for name in dict.fromkeys(names):
            try:
                if kind in _VOLUME_KINDS and _is_relative_path(name):
                    if full_name := self._expand_path(name):
                        full_names[name] = full_name
                    continue
                if self._exists(kind, name, object_type) or not self.name:
                    continue
                full_name = (
                    "" if kind in _VOLUME_KINDS or object_type == "volume" else self._expand_service(name)
                )
                if not full_name and kind in (*_VOLUME_KINDS, "object"):
                    full_name = self._expand_volume(name)
                if full_name and not self._exists_elsewhere(kind, name):
                    full_names[name] = full_name
            except DaemonUnavailable:
                raise
            except CliError:
                continue
        return full_names

    def list_service_volumes(self, kind: NameKind, name: str) -> list[Json]:
        """Return the sticky volumes of the service with this name, unless a volume has the name too."""
        with suppress(ApiError):
            if self._exists(kind, name):
                return []
            service = self._deployed_services.get(name.removeprefix(f"{self.name}_"))
            if service is not None and not self._exists_elsewhere(kind, name):
                return [
                    one
                    for one in select_volumes(service, self._get("/shoal/volumes") or ())
                    if one.get("Home")
                ]
        return []

    def _expand_service(self, name: str) -> str:
        if name in self._deployed_services:
            return f"{self.name}_{name}"
        match = re.fullmatch(_REPLICA, name)
        if match is None or match[1] not in self._deployed_services:
            return ""
        return f"{self.name}_{match[1]}{match[4] or f'.{match[2] or match[3]}'}"

    def _expand_volume(self, name: str) -> str:
        """A volume can have any `name:`, and each replica of a stateful service adds its number."""
        volumes = self._definition.model.volumes if self._definition else {}
        for key, volume in volumes.items():
            if re.fullmatch(rf"{re.escape(key)}(\.\d+)?", name):
                return "" if volume.name == key else volume.name + name.removeprefix(key)
        full_name = f"{self.name}_{name}"
        return full_name if self._exists("volume", full_name) else ""

    def _expand_path(self, path: str) -> str:
        """Return the volume that `shoal status` lists under a path of the project, or "" unless it is one."""
        records = [
            record
            for record in (self._get("/shoal/volumes") or () if self.name else ())
            if _is_relative_path(label := label_volume(self.name, record))
            and posixpath.normpath(label) == posixpath.normpath(path)
        ]
        names = {record["Name"] for record in records}
        if len(names) > 1:  # the project has been in several directories
            names &= {
                mount.get("Source")
                for service in self._deployed_services.values()
                for mount in service["Spec"]["TaskTemplate"].get("ContainerSpec", {}).get("Mounts") or ()
            }
        return str(names.pop()) if len(names) == 1 else ""

    def _exists(self, kind: NameKind, name: str, object_type: str = "") -> bool:
        """Return True if the command would find something by this name."""
        if not re.fullmatch(r"\w[\w.-]*", name):  # no service or volume of a project has such a name
            return True
        if kind in _VOLUME_KINDS:
            records = self._get("/shoal/volumes") or ()
            return any(record["Name"] == name for record in records) or self._has("/volumes/{}", name)
        if kind == "object":
            paths = [item.path for key, item in OBJECT_KINDS.items() if object_type in ("", key)]
        else:
            paths = ["/services/{}", *(["/containers/{}/json"] if kind == "container" else [])]
            paths += ["/tasks/{}"] if len(name) >= _MIN_ID_PREFIX else []
        if any(self._has(path, name) for path in paths):
            return True
        match = re.fullmatch(_REPLICA, name)
        return match is not None and self._has("/services/{}", match[1])

    def _exists_elsewhere(self, kind: NameKind, name: str) -> bool:
        """The rest of `_exists`, which takes longer than reading the Compose file."""
        if kind in ("container", "object"):
            with suppress(ApiError):  # raised for a short name
                target = find_compose_target(self._session.client, name)
                own = {f"{self.name}_{key}" for key in self._deployed_services} if target else set()
                return not own.isdisjoint((target, target.rpartition(".")[0]))
        if kind not in _VOLUME_KINDS:
            return False
        # A node that is down is no reason for a warning here.
        fork = self._session.fork()
        try:
            with suppress(ApiError):  # team members cannot list the volumes of nodes
                for _, response in query_all_nodes(fork, "/volumes", encode_filters({"name": [name]})):
                    if any(volume["Name"] == name for volume in (response or {}).get("Volumes") or ()):
                        return True
        finally:
            fork.close()
        if kind == "volume":
            return False
        # If the repository fails, a lost volume of this name must not be taken for the project's.
        query = {"volume": name}
        return bool(get_or_none(self._session.client, "/shoal/backups", query, not_found_statuses=(403, 404)))

    def _has(self, path: str, name: str) -> bool:
        found = self._get(path.format(name))
        if not found:
            return False
        labels = (found.get("Config") or {}).get("Labels") or {}
        task_name = labels.get("com.docker.swarm.task.name")
        # Anyone who deploys another stack could give its container the name of this project's service.
        is_alias = task_name and name != task_name and not str(found.get("Id")).startswith(name)
        if is_alias and self.name not in ("", labels.get("com.docker.stack.namespace")):
            return False
        is_chance = len(name) < _MIN_ID_PREFIX and str(found.get("ID") or found.get("Id")).removeprefix(
            "sha256:"
        ).startswith(name)
        # The daemon also resolves hostnames, and another stack can have a replica named `db-1`.
        is_hostname = "-" in name and (found.get("Config") or {}).get("Hostname") == name
        return not (is_chance or is_hostname) or (found.get("Spec") or found).get("Name") in (
            name,
            f"/{name}",
        )

    def _get(self, path: str) -> Json:
        return get_or_none(self._session.client, path, not_found_statuses=_NOT_FOUND_STATUSES)
