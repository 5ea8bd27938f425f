"""Predicts what a project's containers see. Pure, and independent of Shoal's own code.

The rules are those of docs/guides/compose.md. A file in a volume counts as changed by a container if it
differs from its last upload. Where the rules allow several results, a function returns all of them, and the
player keeps those that agree with the containers.
"""

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field, replace
from itertools import combinations
from typing import Literal, NamedTuple

from integration.week.application import (
    DB_PASSWORD,
    DB_USERS,
    MAIN,
    RELEASED,
    SERVICES,
    Application,
    Mount,
    is_within,
    with_dependencies,
)
from integration.week.steps import Command

Files = Mapping[str, str]
Status = Literal["tracked", "untracked", "ignored"]
BUILT, RELEASE = "/srv/built", "RELEASE"


class File(NamedTuple):
    content: str
    status: Status
    checkout: str


class Source(NamedTuple):
    """The contents of a checkout when a command starts."""

    checkout: str
    files: Mapping[str, File]
    release: str
    main_mode: int
    """A build copies the mode, so another umask gives another image."""
    password: str
    edited_at: Mapping[str, float]
    """The times of `.env` and of the secret's file, unless Git tracks them."""
    read_at: float


class Change(NamedTuple):
    """The last deployment that changed the value in one of those files."""

    value: str
    checkout: str
    at: float


class Spec(NamedTuple):
    release: str = ""
    built: str = ""
    built_mode: int = 0
    password: str = ""


class Revision(NamedTuple):
    """What a rollback brings back."""

    code: Mapping[str, File]
    copies: Mapping[Mount, Files]
    specs: Mapping[str, Spec]

    @property
    def contents(self) -> object:
        return {path: file.content for path, file in self.code.items()}, self.copies, self.specs


class Backup(NamedTuple):
    files: Files
    uploads: Mapping[str, File]


@dataclass(frozen=True)
class State:
    app: Application
    files: Files = field(default_factory=dict)
    """The contents of the volumes, by their paths in a checkout."""
    uploads: Mapping[str, File] = field(default_factory=dict)
    copies: Mapping[Mount, Files] = field(default_factory=dict)
    """Secrets, configs, and read-only sources outside the volumes."""
    specs: Mapping[str, Spec] = field(default_factory=dict)
    rolled_back: frozenset[str] = frozenset()
    """The services whose last change was a rollback."""
    perhaps_rolled_back: frozenset[str] = frozenset()
    revisions: Mapping[int, Revision] = field(default_factory=dict)
    undo: Revision | None = None
    """What a rollback must bring back. If None, it may select any revision."""
    follows_run: bool = False
    """True if `run` may have made the latest revision, to which no rollback returns."""
    backups: Mapping[str, Backup] = field(default_factory=dict)
    changes: Mapping[str, Change] = field(default_factory=dict)
    lost: frozenset[tuple[str, str]] = frozenset()
    """The paths and contents of replaced uploads that a container had overwritten, so no copy was made."""

    @property
    def revision(self) -> Revision:
        code = {path: file for path, file in self.uploads.items() if file.status != "ignored"}
        return Revision(code, self.copies, self.specs)

    def is_changed_by_container(self, path: str) -> bool:
        return self.files.get(path) != _get_content(self.uploads, path)

    def predict(self, service: str) -> dict[str, str]:
        """Return the files that the service's containers report."""
        spec = self.specs.get(service, Spec())
        seen = {RELEASE: spec.release, DB_PASSWORD: spec.password} | (
            {BUILT: spec.built} if spec.built else {}
        )
        for mount in self.app.list_mounts(service):
            files = self.files if self.app.is_in_volume(mount) else self.copies.get(mount, {})
            seen |= {
                mount.locate(path): text for path, text in files.items() if is_within(path, mount.source)
            }
        return seen

    def get_definition(self, service: str) -> object:
        """Return everything whose change allows `up` to replace the service's containers."""
        return self.specs.get(service), [*map(self.copies.get, self.app.list_copied_mounts([service]))]


class Outcome(NamedTuple):
    state: State
    exit_code: int = 0
    conflicts: Collection[str] = ()
    unconfirmed: Collection[str] = ()
    """The running services that the command would have reached without naming them."""
    stale: Collection[str] = ()
    """The files that would have undone another checkout's later change."""


def _get_content(files: Mapping[str, File], path: str) -> str | None:
    return files[path].content if path in files else None


def _list_changed(before: State, after: State) -> frozenset[str]:
    return frozenset(name for name in SERVICES if before.predict(name) != after.predict(name))


# -- deployments ---------------------------------------------------------------------------------------------
def deploy(state: State, command: Command, source: Source, running: Collection[str]) -> Iterator[Outcome]:
    """Yield the permitted outcomes of `up`, `restart`, `start` or `run`."""
    named = command.selection
    if command.verb in ("up", "run"):
        yield _deploy(state, command, source, running, named)
        return
    # `start` may skip the services that already run.
    optional = named & (state.perhaps_rolled_back | {*(running if command.verb == "start" else ())})
    for count in range(len(optional) + 1):
        for skipped in combinations(sorted(optional), count):
            yield _deploy(state, command, source, running, named - state.rolled_back - {*skipped})


def _deploy(
    state: State, command: Command, source: Source, running: Collection[str], services: frozenset[str]
) -> Outcome:
    is_confirmed = "--yes" in command.flags
    discarded = state
    for path in command.overwritten:
        discarded = write(discarded, path, _get_content(state.uploads, path))
    after, conflicts = _upload(discarded, source, services, is_confirmed=is_confirmed)
    if command.verb in ("up", "run"):
        after = _define(after, source, services)
    if conflicts:
        return Outcome(state, 1, conflicts)
    changed = _list_changed(state, after)
    after, stale = _record_changes(state, after, source)
    if not is_confirmed and ((others := changed.intersection(running) - command.selection) or stale):
        return Outcome(state, 1, unconfirmed=others, stale=stale)

    lost = {
        (path, file.content)
        for path, file in state.uploads.items()
        if state.is_changed_by_container(path) and _get_content(after.uploads, path) != file.content
    }
    after = replace(after, lost=state.lost | lost)
    if after.revision.contents != state.revision.contents:
        latest = state.revisions[max(state.revisions)] if state.revisions else None
        is_recorded = latest is not None and latest.contents == state.revision.contents
        undo = state.revision if is_recorded and not (state.follows_run or command.verb == "run") else None
    else:
        # Even this can be a revision, for example if the Compose file differs.
        undo = state.undo if after == state and command.verb in ("restart", "start") else None
    touched, deployed = changed | services, changed & services
    return Outcome(
        replace(
            after,
            undo=undo,
            follows_run=command.verb == "run" or (state.follows_run and command.verb != "up"),
            rolled_back=state.rolled_back - touched,
            perhaps_rolled_back=(state.perhaps_rolled_back | state.rolled_back & touched) - deployed,
        )
    )


def _record_changes(before: State, after: State, source: Source) -> tuple[State, list[str]]:
    """Note who changes the passwords. Also return the files that are older than another checkout's change."""
    (secret,) = before.app.list_copied_mounts(["db"])
    values = {}
    if after.copies.get(secret) != before.copies.get(secret):
        values[secret.source] = source.files[secret.source].content
    if any(spec.password != before.specs.get(name, Spec()).password for name, spec in after.specs.items()):
        values[".env"] = source.password
    changes, stale = {**before.changes}, []
    for path, value in values.items():
        if (last := changes.get(path)) is None or last.value != value:
            changes[path] = Change(value, source.checkout, source.read_at)
            if last and last.checkout != source.checkout and source.edited_at.get(path, last.at) < last.at:
                stale.append(path)
    return replace(after, changes=changes), stale


def _define(state: State, source: Source, services: Collection[str]) -> State:
    specs = {name: Spec(source.release if name in RELEASED else "") for name in services}
    if "web" in specs:
        specs["web"] = Spec(source.release, source.files[MAIN].content, source.main_mode)
    specs |= {name: specs[name]._replace(password=source.password) for name in specs.keys() & DB_USERS}
    return replace(state, specs={**state.specs, **specs})


def _upload(
    state: State, source: Source, services: Collection[str], *, is_confirmed: bool
) -> tuple[State, list[str]]:
    """Deliver the services' files. Also return the tracked files that both sides have changed."""
    copies = {**state.copies}
    for mount in state.app.list_copied_mounts(services):
        if local := {path: f.content for path, f in source.files.items() if is_within(path, mount.source)}:
            copies[mount] = local

    files, uploads, conflicts = {**state.files}, {**state.uploads}, []
    mounts = state.app.list_volume_mounts(services)
    for path in sorted(source.files.keys() | state.uploads.keys()):
        if not any(is_within(path, mount.source) for mount in mounts):
            continue
        new, old = source.files.get(path), state.uploads.get(path)
        if old is not None and not _may_replace(old, new, source.checkout, is_confirmed=is_confirmed):
            continue
        content = _get_content(source.files, path)
        if content == _get_content(state.uploads, path):
            uploads[path] = new if new.status != old.status else old
        elif state.is_changed_by_container(path) and files.get(path) != content:
            conflicts += [path] * ((new or old).status == "tracked")
        elif new is None:
            files.pop(path, None)
            del uploads[path]
        else:
            files[path], uploads[path] = new.content, new
    return replace(state, files=files, uploads=uploads, copies=copies), conflicts


def _may_replace(old: File, new: File | None, checkout: str, *, is_confirmed: bool) -> bool:
    if old.status == "ignored":
        return new is not None and (is_confirmed or old.checkout == checkout)
    return new is not None or old.status == "tracked" or old.checkout == checkout


def predict_one_off(state: State, source: Source, service: str) -> tuple[Files, Collection[str]]:
    """Return the files that `project run` shows, and the paths for which either version will do."""
    in_volume = state.app.list_volume_mounts([service])
    hidden = {
        path
        for path, file in source.files.items()
        if file.status == "ignored" and any(is_within(path, mount.source) for mount in in_volume)
    }
    code = source._replace(files={path: file for path, file in source.files.items() if path not in hidden})
    after, _ = _upload(state, code, [service], is_confirmed=False)
    contested = [
        mount.locate(path)
        for mount in in_volume
        for path in state.revision.code
        if is_within(path, mount.source) and state.is_changed_by_container(path)
    ]
    return _define(after, source, with_dependencies([service])).predict(service), contested


# -- rollbacks -----------------------------------------------------------------------------------------------
def roll_back(state: State, target: Revision, missing: Collection[str] = ()) -> Iterator[State]:
    """Yield the permitted results. They differ in which upload a container's version is compared with.

    `missing` are the paths of which the rollback has said that their earlier content is gone.
    """
    files, uploads, contested = {**state.files}, {**state.uploads}, {}
    for path in state.revision.code.keys() | target.code.keys():
        if _get_content(target.code, path) == _get_content(state.uploads, path):
            continue
        if path in missing and (path, _get_content(target.code, path)) in state.lost:
            continue
        if state.is_changed_by_container(path) and files.get(path) != _get_content(target.code, path):
            contested[path] = target.code.get(path)
        elif path in target.code:
            files[path], uploads[path] = target.code[path].content, target.code[path]
        else:
            files.pop(path, None)
            del uploads[path]
    after = replace(state, files=files, uploads=uploads, copies=target.copies, specs=target.specs, undo=None)
    changed = _list_changed(state, after)
    # The rollback may also reach a service in ways that its containers do not show.
    touched = {name for name in SERVICES if state.get_definition(name) != after.get_definition(name)}
    touched |= {"cache", *(("web",) if contested else ())}
    after = replace(
        after,
        rolled_back=state.rolled_back | changed,
        perhaps_rolled_back=(state.perhaps_rolled_back | touched) - changed,
    )
    # A file that has since been committed may count as untracked again, so other checkouts don't delete it.
    uncommitted = {
        path: file
        for path, file in target.code.items()
        if file.status == "untracked" and uploads.get(path, file).status == "tracked"
        if uploads[path].content == file.content
    }
    for records in (uploads, *[uploads | uncommitted] * bool(uncommitted)):
        yield replace(after, uploads=records)
        if contested:
            yield replace(after, uploads={path: file for path, file in (records | contested).items() if file})


def record(state: State, revisions: Mapping[int, Revision]) -> State:
    return replace(state, revisions={**state.revisions, **revisions})


# -- stored variables ----------------------------------------------------------------------------------------
class StagingPasswords(NamedTuple):
    """No checkout's `.env` appears here, because it is production's."""

    stored: str = ""
    deployed: tuple[str, ...] = ()
    """Of each revision. The last one runs."""

    def after(self, verb: str, new: str) -> StagingPasswords:
        if verb in ("import", "set", "unset"):
            return self._replace(stored="" if verb == "unset" else new)
        released = (*self.deployed, self.stored)
        history = {"up": released, "apply": released, "rollback": self.deployed[:-1], "down": ()}
        return self._replace(deployed=history.get(verb, self.deployed))


# -- other changes -------------------------------------------------------------------------------------------
def write(state: State, path: str, content: str | None) -> State:
    """A container writes a file, or deletes it if `content` is None."""
    files = {name: text for name, text in {**state.files, path: content}.items() if text is not None}
    return replace(state, files=files)


def remove(state: State, services: Collection[str]) -> State:
    """Remove services. Their volumes stay, and the history ends with the last one."""
    specs = {name: spec for name, spec in state.specs.items() if name not in services}
    used = state.app.list_copied_mounts(specs)
    return replace(
        state,
        specs=specs,
        copies={mount: files for mount, files in state.copies.items() if mount in used},
        rolled_back=state.rolled_back - {*services},
        perhaps_rolled_back=state.perhaps_rolled_back - {*services},
        revisions=state.revisions if specs else {},
        changes=state.changes if specs else {},
        undo=None,
    )


def back_up(state: State, volume: str) -> State:
    return replace(state, backups={**state.backups, volume: Backup(state.files, state.uploads)})


def restore(state: State, volume: str) -> State:
    def combine(current: Mapping, saved: Mapping) -> dict:
        others = {path: value for path, value in current.items() if not is_within(path, volume)}
        return others | {path: value for path, value in saved.items() if is_within(path, volume)}

    backup = state.backups[volume]
    return replace(
        state, files=combine(state.files, backup.files), uploads=combine(state.uploads, backup.uploads)
    )
