"""The ways to roll out a release, and to go back. Each step waits for its outcome and returns an exit code."""

import os
import shlex
import time
from collections.abc import Mapping
from contextlib import ExitStack
from subprocess import CompletedProcess
from typing import TYPE_CHECKING, ClassVar

from integration.rollouts.releases import (
    IMAGE,
    MAX_ERROR_RATE,
    ON_MANAGER,
    RELEASES,
    UNPUSHED_IMAGE,
    Release,
    Version,
)
from testkit.forked_cli import shoal
from testkit.git_server import Repository, serve_repository
from testkit.waits import scale_for_load, wait_until

if TYPE_CHECKING:  # a unit test reads the table, and needs no browser
    from integration.rollouts.rig import Rig

FILE = "compose.yaml"
DEADLINE = 15
SUCCESS, REJECTED, FAILED = 0, 1, 2
NO_ERROR_LIMIT = {"hangs_with_limit": "only an update checks the error rate"}


class EntryPoint:
    """One application, which goes from the working version `old` to the version `new` and back."""

    commands: tuple[str, ...] = ()
    """The entries of the CLI's command table that this row covers. It runs the first one."""
    impossible: ClassVar[Mapping[str, str]] = {}
    """Why a release can't be rolled out in this way, by its name."""
    own_nodes: int = 0
    """The size of the row's own cluster, if its command affects a whole node. Its cells then run in turn."""
    overhead: float = 0
    """The seconds that the command needs before it starts a task, on an idle machine."""
    is_stack = False
    changes_spec = True
    """If it doesn't, there is no revision or update, and repeating the command restarts the tasks again."""
    reverts = False
    """A failed release is rolled back automatically."""
    monitors = True
    """The command watches new tasks for longer than three seconds."""
    awaits_responses = False
    """The command also waits for the report of the release's first responses."""
    has_safeguards = False
    """The service gets the web defaults, so a release that never starts must not fail any request."""
    has_reserve = False
    shares_deadline = False
    """The working version has the release's short progress deadline too, and must start within it."""
    rejects_repeat = False
    checks_image = False
    """A missing image is rejected before anything changes."""
    reports_rejection = False
    """`status` reports a rejected release, because nobody may have seen the command's output."""
    side_effects: tuple[str, ...] = ()
    """The codes of problems about what the command leaves behind, which need a decision of their own."""

    def __init__(self, rig: Rig, app: str, release: Release, cleanup: ExitStack) -> None:
        self.rig, self.app, self.cleanup = rig, app, cleanup
        self.service = f"{app}_web" if self.is_stack else app
        self.old = Version(app, 1, release.repair())
        deadline = round(min(60, scale_for_load(DEADLINE))) if self.shares_deadline else DEADLINE
        self.new = Version(app, 2, release, deadline if release.stalls else 0)
        self.directory = rig.directory / app
        self.directory.mkdir()
        self.log: list[tuple[float, str]] = []

    @property
    def responses(self) -> set[str]:
        """What visitors see if the release works."""
        return {self.new.response}

    @property
    def restored(self) -> Version:
        return self.old

    @property
    def addresses(self) -> list[str]:
        """The nodes that visitors connect to."""
        return [daemon.address for daemon in self.rig.cluster.daemons.values()]

    @property
    def undoes_release(self) -> bool:
        """The old version returns without a person, even if the release fails after the command has ended."""
        release = self.new.release
        is_noticed = not release.works and (release.has_error_limit or not release.hangs)
        may_go_back = self.has_safeguards and (self.has_reserve or not release.fails_late)
        return is_noticed and (self.reverts or may_go_back)

    @property
    def is_rejected(self) -> bool:
        return self.checks_image and self.new.release.image != IMAGE

    def prepare(self) -> None:
        assert self.deploy(self.old) == SUCCESS

    def deploy(self, version: Version) -> int:
        raise NotImplementedError

    def roll_out(self) -> int:
        return self.deploy(self.new)

    def roll_back(self) -> int:
        if self.is_rejected or (self.reverts and self.undoes_release):
            return self.deploy(self.restored)  # only the user's own copy is left to revert
        return self.run_rollback()

    def run_rollback(self) -> int:
        return self.run("stack" if self.is_stack else "service", "rollback", self.app)

    def remove(self) -> None:
        self.query("stack" if self.is_stack else "service", "rm", self.app)

    def record(self, text: str) -> None:
        self.log.append((time.monotonic(), text))

    def query(self, *arguments: str, stdin: str = "") -> CompletedProcess[bytes]:
        env = {**os.environ, "HOME": str(self.directory)}
        return shoal(
            "-H", self.rig.manager.url, *arguments, stdin=stdin.encode(), env=env, cwd=self.directory
        )

    def run(self, *arguments: str, stdin: str = "") -> int:
        self.record(f"$ shoal {shlex.join(arguments)}")
        done = self.query(*arguments, stdin=stdin)
        output = (done.stdout + done.stderr).decode()
        self.record("\n".join((f"exit {done.returncode}", *output.splitlines()[-8:])))
        assert "Traceback" not in output
        return done.returncode


# -- services ------------------------------------------------------------------------------------------------
class ServiceUpdate(EntryPoint):
    commands: tuple[str, ...] = ("service update",)
    flags: tuple[str, ...] = ()

    def create(self, version: Version, *flags: str, script: str = "", image: str = "") -> int:
        command = (image or version.release.image, "sh", "-c", script or version.script)
        return self.run("service", "create", *version.build_flags(), *self.flags, *flags, *command)

    def prepare(self) -> None:
        assert self.create(self.old) == SUCCESS

    def deploy(self, version: Version) -> int:
        flags = version.build_flags(is_update=True)
        if self.new.release.constraint and not version.release.constraint:
            flags += ["--constraint-rm", self.new.release.constraint]
        return self.run("service", "update", *flags, self.app)


class ServiceAutoRollback(ServiceUpdate):
    flags = ("--update-failure-action", "rollback")
    reverts = True

    @property
    def restored(self) -> Version:
        """`status` reports an automatic rollback until the service is updated with a fix."""
        return self.old._replace(number=3) if self.undoes_release else self.old


class ServiceCreate(ServiceUpdate):
    commands = ("service create",)
    impossible = NO_ERROR_LIMIT
    shares_deadline = True
    rejects_repeat = True  # the name is taken

    def prepare(self) -> None:
        self.old = self.old._replace(number=3)

    def roll_out(self) -> int:
        return self.create(self.new)

    def roll_back(self) -> int:
        """There is no previous version, so the way back is an update."""
        assert super().roll_back() == REJECTED
        return self.deploy(self.old)


class ServiceScale(ServiceUpdate):
    """Adds a second replica, which behaves like the release."""

    commands = ("service scale",)
    shares_deadline = True
    impossible: ClassVar = {"failing_migration": "scaling runs no migration", **NO_ERROR_LIMIT}

    @property
    def responses(self) -> set[str]:
        return {self.old.response, self.new.response}

    def prepare(self) -> None:
        code = self.create(
            self.old._replace(deadline=self.new.deadline),
            *("--env", "SLOT={{.Task.Slot}}", "--replicas-max-per-node", "1"),
            *(("--constraint", ON_MANAGER) if self.new.release.constraint else ()),
            script=f'if [ "$SLOT" = 1 ]; then {self.old.script}; else {self.new.script}; fi',
            image=IMAGE if self.new.release.image == IMAGE else UNPUSHED_IMAGE,
        )
        assert code == SUCCESS

    def roll_out(self) -> int:
        return self.run("service", "scale", f"{self.app}=2")


class SecretUpdate(ServiceUpdate):
    """The secret contains the script that the service runs."""

    commands: tuple[str, ...] = ("secret update",)
    kind = "secret"
    shares_deadline = True
    impossible: ClassVar = {
        "missing_image": "a file doesn't select the image",
        "unschedulable": "a file doesn't affect placement",
        "failing_migration": "replacing a file runs no migration",
    }

    def prepare(self) -> None:
        assert self.run(self.kind, "create", self.app, "-", stdin=self.old.script) == SUCCESS
        version = self.old._replace(deadline=self.new.deadline)
        flags = [f"--{self.kind}", f"source={self.app},target=/script"]
        if self.new.release.has_error_limit:
            flags += ["--update-max-error-rate", MAX_ERROR_RATE]
        assert self.create(version, *flags, script=". /script") == SUCCESS

    def roll_out(self) -> int:
        return self.run(self.kind, "update", self.app, "-", stdin=self.new.script)

    def roll_back(self) -> int:
        return self.run(self.kind, "update", "--to", "1", self.app)


class ConfigUpdate(SecretUpdate):
    commands = ("config update",)
    kind = "config"


class ServiceRollback(ServiceUpdate):
    """Returns to the release from a later version."""

    commands = ("service rollback",)
    impossible = NO_ERROR_LIMIT
    shares_deadline = True

    def prepare(self) -> None:
        _put_release_first(self)
        assert self.create(self.new, f"--detach={not self.new.migration}") == SUCCESS
        assert self.deploy(self.old) == SUCCESS
        history = self.query("service", "history", "--format", "{{.Version}}", self.app)
        self._target = min(history.stdout.decode().split(), key=int)

    def roll_out(self) -> int:
        return self.run("service", "rollback", "--to", self._target, self.app)


def _put_release_first(entry: EntryPoint) -> None:
    """Make the release precede the working version. Its migration then fails only if it is run again."""
    entry.old = entry.old._replace(number=3)
    if entry.new.release == RELEASES["failing_migration"]:
        entry.new = entry.new._replace(release=entry.old.release)


# -- stacks and projects -------------------------------------------------------------------------------------
class StackDeploy(EntryPoint):
    commands: tuple[str, ...] = ("stack deploy",)
    is_stack = awaits_responses = True

    def deploy(self, version: Version, *, detach: bool = False) -> int:
        text = version.render_file(is_project=False)
        return self.run("stack", "deploy", f"--detach={detach}", "-c", "-", self.app, stdin=text)


class StackStatus(StackDeploy):
    commands = ("stack status",)

    def roll_out(self) -> int:
        assert self.deploy(self.new, detach=True) == SUCCESS
        return self.run("stack", "status", "--wait", self.app)


class StackRollback(StackDeploy):
    """Returns to the release from a later revision."""

    commands = ("stack rollback",)
    impossible = NO_ERROR_LIMIT
    checks_image = True

    def prepare(self) -> None:
        _put_release_first(self)
        assert self.deploy(self.new, detach=not self.new.migration) == SUCCESS
        super().prepare()

    def roll_out(self) -> int:
        return self.run("stack", "rollback", "--to", "1", self.app)

    def roll_back(self) -> int:
        return self.run("stack", "rollback", "--to", "2", self.app)


class Up(EntryPoint):
    """`project watch` and `project run` deploy services and wait for them with the same function."""

    commands: tuple[str, ...] = (
        "up",
        "project up",
        "project watch",
        "project run",
        "rollback",
        "project rollback",
    )
    is_stack = checks_image = awaits_responses = True
    has_safeguards = True
    flags: tuple[str, ...] = ()

    def deploy(self, version: Version) -> int:
        (self.directory / FILE).write_text(
            version.render_file(
                is_project=True, has_safeguards=self.has_safeguards, has_reserve=self.has_reserve
            )
        )
        return self.run("up", "-d", *self.flags)

    def run_rollback(self) -> int:
        return self.run("rollback")


class UpWithReserve(Up):
    has_reserve = True


class UpStopFirst(Up):
    has_safeguards = False


class EnvApply(Up):
    """A stored variable contains the script that the service runs."""

    commands: tuple[str, ...] = ("project env apply",)
    shares_deadline = True
    impossible: ClassVar = {
        "missing_image": "a variable doesn't select the image",
        "unschedulable": "a variable doesn't affect placement",
        "failing_migration": "applying a variable runs no migration",
    }

    def prepare(self) -> None:
        keys: dict[str, object] = {"command": ["sh", "-c", 'eval "$$SCRIPT"'], "environment": ["SCRIPT"]}
        release = self.old.release._replace(has_error_limit=self.new.release.has_error_limit)
        version = self.old._replace(deadline=self.new.deadline, release=release)  # `apply` changes no option
        (self.directory / FILE).write_text(version.render_file(is_project=True, has_safeguards=True, **keys))
        self.store(self.old)
        assert self.run("up", "-d") == SUCCESS

    def store(self, version: Version) -> None:
        assert self.run("project", "env", "set", "SCRIPT", stdin=version.script) == SUCCESS

    def deploy(self, version: Version) -> int:
        self.store(version)
        return self.run("project", "env", "apply")


class UpAutoRollback(Up):
    flags = ("--rollback-on-failure",)
    reverts = True


class Git(EntryPoint):
    commands = ("stack sync",)
    is_stack = reverts = checks_image = has_safeguards = reports_rejection = awaits_responses = True

    def prepare(self) -> None:
        self._repository, self._pushed = Repository(self.directory), None
        self.cleanup.enter_context(serve_repository(self._repository, host=self.rig.client))
        self._push(self.old)
        source = f"{self._repository.url}#main:{FILE}"
        assert self.run("up", "-d", "-p", self.app, "--every", "0s", "--git", source) == SUCCESS

    def _push(self, version: Version) -> None:
        if version != self._pushed:
            self._repository.push(version.response, **{FILE: version.render_file(is_project=True)})
            self._pushed = version

    def deploy(self, version: Version) -> int:
        self._push(version)
        return self.run("stack", "sync", self.app)


class Console(EntryPoint):
    """Sends the requests of the console's pages. The revision's outcome stands for the exit code."""

    is_stack = True

    def deploy(self, version: Version) -> int:
        return self._submit("/stacks/deploy", stack=self.app, text=version.render_file(is_project=False))

    def roll_back(self) -> int:
        return self._submit(f"/shoal/stacks/{self.app}/rollback", To=0)

    def _submit(self, path: str, **body: object) -> int:
        def fetch_outcome() -> str:
            stacks = self.rig.console.request(f"/shoal/stacks?history={self.app}")
            states = (stack["Revisions"][0]["State"] for stack in stacks if stack["Name"] == self.app)
            return next(states, "removed").replace("running", "")

        response = self.rig.console.request(path, body)
        self.record(f"POST {path}: {response}")
        if "refusal" in response:
            return REJECTED
        outcome = wait_until(fetch_outcome, what="the deployment ends", every=1)
        self.record(outcome)
        return SUCCESS if outcome == "successful" else FAILED
