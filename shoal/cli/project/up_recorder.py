"""Records a run of `up -d` that changes nothing, for `shoal.cli.up_cache` to replay.

The output of a run that changes something differs from that of the next one. Such a run is therefore followed
by a silent rehearsal of the next, which stops before it would change anything or prompt.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Any, BinaryIO, TextIO, cast

from shoal.cli import up_cache
from shoal.cli.session import CommandLine, Session
from shoal.client import inputs
from shoal.client.connection.docker_config import config_path
from shoal.client.errors import CliError
from shoal.client.flags.parser import Flags, ParsedArguments
from shoal.client.waiting import WaitLimit
from shoal.deploy.plan import Plan
from shoal.deploy.project.build import get_buildable_services
from stack_specs.compose.project import Project

_CACHEABLE_FLAGS = frozenset(
    {
        *("env-file", "file", "profile", "project-directory", "project-name"),
        *("detach", "wait", "wait-timeout", "yes", "remove-orphans", "rollback-on-failure"),
        *("no-deps", "no-recreate", "scale", "pull", "build", "no-build"),
        *("ansi", "parallel", "progress", "quiet-build", "quiet-pull", "no-color"),
    }
)
"""Flags with which an unchanged project stays unchanged. Any other flag disables the cache."""


class UpObserver:
    """Receives the stages of a run. This base class ignores them."""

    def on_loaded(self, project: Project) -> None:
        """Called before the state of the cluster is read."""

    def on_planned(self, plan: Plan) -> None:
        """Called before the deployment is applied."""

    def on_running(self) -> None:
        """Called once all services are running."""


UpFunction = Callable[[Session, ParsedArguments, UpObserver], None]


def run_and_record(session: Session, parsed: ParsedArguments, up: UpFunction) -> None:
    """Run `up`, and cache the result if possible. A problem with the cache never fails the command."""
    command_line = session.command_line
    if command_line is None or not _is_cacheable(parsed.flags):
        up(session, parsed, UpObserver())
        return
    first = _Recording(session, command_line, session.out, session.err)
    first.run(up, parsed)
    if first.save() or not first.can_rehearse:
        return
    with suppress(CliError, OSError, inputs.UntrackedInput), open(os.devnull, "w", encoding="utf-8") as null:
        rehearsal = _Recording(session, command_line, null, null, is_rehearsal=True)
        rehearsal.run(up, parsed)
        rehearsal.save()


def _is_cacheable(flags: Flags) -> bool:
    is_detached = flags.is_enabled("detach") or flags.is_enabled("wait")
    if not is_detached or not _CACHEABLE_FLAGS.issuperset(flags.names()) or flags.text("pull") == "always":
        return False
    try:
        up_cache.prepare_directory()
    except OSError:
        return False
    return True


def _is_repeatable(plan: Plan) -> bool:
    """Return True if the plan changes nothing, and depends on nothing that the fingerprint omits."""
    placement = plan.placement
    changes = plan.has_changes or plan.is_file_changed or placement.volumes or placement.directories
    needs_attention = (
        plan.rejection or plan.follows_failure or plan.confirmations or plan.orphans or placement.notes
    )
    # `digests` has the responses of registries.
    return not (changes or placement.seeds or needs_attention or plan.digests)


class _Recording(UpObserver):
    """One run, with its inputs and output."""

    def __init__(
        self,
        session: Session,
        command_line: CommandLine,
        out: TextIO,
        err: TextIO,
        *,
        is_rehearsal: bool = False,
    ) -> None:
        self._parent, self._command_line = session, command_line
        self._inputs = inputs.Inputs(strict=is_rehearsal)
        self._output: list[tuple[bool, str]] = []
        self._session = session.clone(
            out=cast("TextIO", _RecordedStream(out, session.out, self._output, is_error=False)),
            err=cast("TextIO", _RecordedStream(err, session.err, self._output, is_error=True)),
            stdin=cast("BinaryIO", _UntrackedStdin(self._inputs)),
        )
        self._session.env = inputs.TrackedEnvironment(session.env, self._inputs)
        if is_rehearsal:  # it must not wait for a service that has failed in the meantime
            self._session.wait_limit = WaitLimit(0)
        self._stack = self._fingerprint = ""
        self._is_running = self._was_trackable = False

    def run(self, up: UpFunction, parsed: ParsedArguments) -> None:
        try:
            with inputs.recording(self._inputs):
                inputs.track(inputs.CONTENT, config_path(self._session.config_dir))
                up(self._session, parsed, self)
        finally:
            self._parent.is_partial |= self._session.is_partial
            self._session.close()

    def on_loaded(self, project: Project) -> None:
        # Only the builder knows what a build depends on.
        if get_buildable_services(project.model):
            self._inputs.mark_untracked()
        self._stack, self._was_trackable = project.model.name, self._inputs.is_complete
        if self._inputs.is_complete:
            self._fingerprint = up_cache.fetch_fingerprint(self._session, self._stack)
        if not self._fingerprint:
            self._inputs.mark_untracked()

    def on_planned(self, plan: Plan) -> None:
        if not _is_repeatable(plan):
            self._inputs.mark_untracked()

    def on_running(self) -> None:
        self._is_running = True

    @property
    def can_rehearse(self) -> bool:
        return self._is_running and self._was_trackable

    def save(self) -> bool:
        """Cache the run and return True, unless it changed something or anything changed while it ran."""
        if not self._is_running or not self._inputs.is_complete or self._parent.is_partial:
            return False
        with suppress(OSError, CliError, inputs.UntrackedInput):
            is_same = all(inputs.describe(*key) == value for key, value in self._inputs.files.items())
            if is_same and up_cache.fetch_fingerprint(self._parent, self._stack) == self._fingerprint:
                up_cache.store(
                    self._parent,
                    self._command_line,
                    self._inputs,
                    stack=self._stack,
                    fingerprint=self._fingerprint,
                    output=self._output,
                )
                return True
        return False


class _RecordedStream:
    """Writes to `target` and to a list, and reports whether the user's `original` stream is a terminal."""

    def __init__(
        self, target: TextIO, original: TextIO, output: list[tuple[bool, str]], *, is_error: bool
    ) -> None:
        self._target, self._output, self._is_error = target, output, is_error
        self.isatty, self.flush = original.isatty, target.flush

    def write(self, text: str) -> int:
        self._output.append((self._is_error, text))
        return self._target.write(text)

    def __getattr__(self, name: str) -> Any:
        inputs.mark_untracked()  # output that bypasses `write` is not recorded
        return getattr(self._target, name)


class _UntrackedStdin:
    """Standard input. A run that reads it, for a prompt or a Compose file, cannot be replayed."""

    def __init__(self, used: inputs.Inputs) -> None:
        self._inputs = used

    def __getattr__(self, name: str) -> Any:
        self._inputs.mark_untracked()
        return getattr(sys.stdin.buffer, name)
