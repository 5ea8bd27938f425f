"""Turns a seed into a week's steps. Pure.

A week is a shuffled list of episodes, such as "deploy, then roll back". The short week has all the
essential ones, and the other weeks have four of each kind. They also have a Git sync, a password rotation or an
expired token, and some have a fault. Most of their time goes into starting containers.

tests/unit/testkit/test_week.py checks that each command of the CLI is either played or listed in EXCUSED.
"""

import random
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import zip_longest
from typing import Literal, NamedTuple, get_args

from integration.week.application import SERVICES, Application, with_dependencies

CYCLE = 10
"""This many consecutive seeds play each optional episode and each fault."""
SHORT_SEED = 0
"""The seed of `make soak`. It has only the essential episodes."""
DEVELOPERS = ("ann", "bob", "carol")
TEAM = (*DEVELOPERS, "ci")
LOGGED_IN = ("ann", "ci")
"""Those who can deploy the private image when the project has no saved login."""

_GITOPS = "only decides when a Git sync runs"
_STACK_FILE = "reads stack files, not Compose projects"
_REGISTRY = "only exchanges images with a registry"
_BLOCKS = "changes nothing, and runs until it is interrupted or a container exits"
_READS_CONTAINER = "only reads a container's file system"
EXCUSED = {
    "project attach": _BLOCKS,
    "project backup": "needs a backup repository. See storage/test_project_restore.py",
    "project commit": _READS_CONTAINER,
    "project create": "is `up` with stopped services, which report no files. See integration/compose/",
    "project events": _BLOCKS,
    "project export": _READS_CONTAINER,
    "project port": "changes nothing, and needs a published port",
    "project port-forward": _BLOCKS,
    "project pull": _REGISTRY,
    "project push": _REGISTRY,
    "project restore": "needs a backup repository. See storage/test_project_restore.py",
    "project wait": _BLOCKS,
    "project watch": "copies files without a plan, which is its purpose. See test_project_watch.py",
    "stack config": _STACK_FILE,
    "stack deploy": _STACK_FILE,
    "stack diff": _STACK_FILE,
    "stack pause": _GITOPS,
    "stack restore": "needs a backup repository. See recovery/test_copy_backups.py",
    "stack unpause": _GITOPS,
}
VIEWS = {
    **dict.fromkeys(("project config", "project images", "project logs", "project ls", "project ps"), ()),
    **dict.fromkeys(("project status", "project top", "project version", "project volumes"), ()),
    **dict.fromkeys(("stack history", "stack logs", "stack ls", "stack ps", "stack services"), ()),
    "project history": (),
    "project stats": ("--no-stream",),
    "stack status": (),
}
"""The commands that must change nothing, with their flags."""

EditKind = Literal[
    "main", "code", "add", "delete", "settings", "static", "schema", "conf", "release",
    "secret", "env", "test data", "dist", "commit", "pull",
]  # fmt: skip
WriteKind = Literal["upload", "row", "settings", "install", "code", "env"]
Fault = Literal["leader change", "drain", "reboot"]


class Edit(NamedTuple):
    """A developer changes their checkout."""

    who: str
    kind: EditKind


class Command(NamedTuple):
    who: str
    name: str
    services: tuple[str, ...] = ()
    flags: tuple[str, ...] = ()
    insists: bool = False
    """If the command is rejected, the user resolves the conflicts or adds --yes, and repeats it."""
    overwritten: tuple[str, ...] = ()
    """The paths for --overwrite."""

    @property
    def verb(self) -> str:
        return self.name.split()[-1]

    @property
    def selection(self) -> frozenset[str]:
        """The services that the command may change without a confirmation."""
        named = frozenset(self.services or SERVICES)
        if self.verb in ("up", "start", "run") and "--no-deps" not in self.flags:
            return with_dependencies(named) - (named if self.verb == "run" else frozenset())
        return frozenset() if self.verb == "run" else named


class Write(NamedTuple):
    """A container changes a file."""

    command: Command
    kind: WriteKind


class VolumeOperation(NamedTuple):
    command: Command
    volume: str


class BadRelease(NamedTuple):
    """A deployment with a syntax error, and its rollback."""

    up: Command
    rollback: Command | None
    """None if the cluster rolls back by itself."""


class Race(NamedTuple):
    """Two commands at the same time."""

    first: Command
    second: Command


class Credentials(NamedTuple):
    who: str
    action: Literal["changes the password", "learns the password", "replaces the expired token"]


class Sync(NamedTuple):
    """The cluster deploys the latest commit, for `up --git` or `stack sync`."""

    command: Command


class Interruption(NamedTuple):
    """A fault while a node is writing the files of a deployment."""

    up: Command
    fault: Fault


class Staging(NamedTuple):
    """A command for a second project in the same checkouts. It runs only `db`, and stores its password."""

    command: Command
    contradicts: bool = False
    """True if the command is also given production's `.env`."""


Step = (
    Staging | Credentials | Sync | Interruption | Edit | Command | Write | VolumeOperation | BadRelease | Race
)


def list_commands(step: Step) -> list[Command]:
    return [step] if isinstance(step, Command) else [part for part in step if isinstance(part, Command)]


def generate_week(seed: int) -> tuple[Application, list[Step]]:
    app = Application(
        f"week{seed}",
        "src" if seed % 2 else ".",
        migrations=300 if seed % 5 == 1 else 1,
        is_synced=seed % 3 == 1,
    )
    episodes = _Episodes(random.Random(seed), app)
    chosen = [*episodes.essential]
    if seed != SHORT_SEED:
        chosen = episodes.rng.sample(chosen, 4)
        # In turn, so that a few seeds cover all of them.
        chosen += [episodes.optional[(seed * 4 + n) % len(episodes.optional)] for n in range(4)]
        chosen.append(episodes.surroundings[seed % 3])
        if fault := dict(zip((2, 5, 9), get_args(Fault), strict=True)).get(seed % 10):
            chosen.append(partial(episodes.interrupt, fault))
    episodes.rng.shuffle(chosen)
    steps = [Command("ann", "up"), Write(Command("ann", "project exec"), "row")]
    staging = _plan_staging(random.Random(seed)) if seed % 2 == 0 else []
    for episode, others in zip_longest(chosen, staging):
        steps += (*(others or ()), *episode())
    return app, [*steps, Command("ci", "up", insists=True)]


def _plan_staging(rng: random.Random) -> list[list[Staging]]:
    """Return the groups of steps that go between production's episodes."""

    def plan(*names: str) -> list[Staging]:
        return [Staging(Command(rng.choice(TEAM), name)) for name in names]

    groups = [
        plan("project env set", "project restart", "up", "project rollback", "project env ls"),
        [Staging(Command(rng.choice(TEAM), "up"), contradicts=True)],
        plan("project env unset", "up", "project env set"),
        plan("project env set", "project env apply", "project env export", "project rollback"),
        plan("down", "up"),
    ]
    return [plan("project env import", "up"), *rng.sample(groups, 3)]


class _Episodes:
    def __init__(self, rng: random.Random, app: Application) -> None:
        self.rng, self._app = rng, app
        self.essential: Sequence[Callable[[], Iterator[Step]]] = (
            self._restart_another_service, self._run_with_local_secret, self._move, self._restore,
            self._release_syntax_error, self._roll_back, self._race,
        )  # fmt: skip
        self.optional: Sequence[Callable[[], Iterator[Step]]] = (
            self._deploy_some, self._stop_and_start, self._run, self._conflict, self._take_down, self._look,
            self._deploy_some, self._remove_service, self._roll_back_further, self._operate, self._run,
        )  # fmt: skip
        self.surroundings = (self._rotate_password, self._sync, self._expire_token)

    # -- parts -----------------------------------------------------------------------------------------------
    def _maybe(self, *items: str, chance: float = 0.5) -> tuple[str, ...]:
        return items if self.rng.random() < chance else ()

    def _work(self, who: str, *kinds: EditKind) -> Iterator[Step]:
        """Make these edits and some random ones. CI gets them from a developer's commit."""
        author = self.rng.choice(DEVELOPERS) if who == "ci" else who
        edits = (*self._maybe("pull", chance=0.4), *self.rng.sample(get_args(EditKind), 2), *kinds)
        for kind in (*edits, *self._maybe("commit", chance=1 if who == "ci" else 0.3)):
            yield Edit(author, kind)

    def _write(self, *kinds: WriteKind) -> Write:
        kind = self.rng.choice(kinds or ("upload", "row", "upload", "row", *get_args(WriteKind)))
        name = "project cp" if kind == "upload" and self.rng.random() < 0.5 else "project exec"
        return Write(Command(self.rng.choice(DEVELOPERS), name), kind)

    def _up(self, who: str) -> Command:
        name = self.rng.choice(("up", "project up"))
        return Command(who, name, flags=self._maybe("--yes", chance=0.25), insists=True)

    def _select(self, who: str, name: str) -> Command:
        services = tuple(self.rng.sample(SERVICES, self.rng.choice((1, 1, 2))))
        flags = (*self._maybe("--yes", chance=0.3), *self._maybe("--no-deps", chance=0.4))
        return Command(who, name, services, flags, insists=self.rng.random() < 0.5)

    def _operate_volume(self, verb: str, volume: str) -> VolumeOperation:
        return VolumeOperation(Command(self.rng.choice(DEVELOPERS), f"volume {verb}"), volume)

    # -- essential episodes ----------------------------------------------------------------------------------
    def _restart_another_service(self) -> Iterator[Step]:
        who = self.rng.choice(DEVELOPERS)
        yield from self._work(who, "code", "delete")
        yield Command(who, "project restart", (self.rng.choice(("cache", "db", "proxy")),))

    def _run_with_local_secret(self) -> Iterator[Step]:
        who = self.rng.choice(DEVELOPERS)
        yield from self._work(who, "secret", "code", "add")
        yield Command(who, "project run", ("web",), ("--no-deps",))

    def _move(self) -> Iterator[Step]:
        who = self.rng.choice(TEAM)
        yield self._write()
        yield self._operate_volume("move", self._app.code)
        yield from self._work(who, "delete", "add")
        yield self._up(who)

    def _restore(self) -> Iterator[Step]:
        volume, who = self.rng.choice((self._app.code, *self._app.volumes)), self.rng.choice(TEAM)
        yield self._operate_volume("backup", volume)
        yield from self._work(who, "add", "delete", "schema")
        yield self._up(who)
        yield self._operate_volume("restore", volume)
        if self.rng.random() < 0.3:
            yield Command(who, "stack rollback")
        yield self._up(self.rng.choice((who, *TEAM)))

    def _release_syntax_error(self) -> Iterator[Step]:
        who = self.rng.choice(TEAM)
        yield from self._work(who, "add", "delete")
        if self.rng.random() < 0.6:
            yield BadRelease(Command(who, "up", flags=("--rollback-on-failure",)), None)
        else:
            yield BadRelease(Command(who, "up"), Command(self.rng.choice(TEAM), "project rollback"))

    def _roll_back(self) -> Iterator[Step]:
        yield from self._work("bob", "code", "add", "delete", "env", *self._maybe("secret", "settings"))
        yield Command("bob", "up", insists=True)
        yield self._write()
        if self.rng.random() < 0.2:
            yield self._operate_volume("move", self.rng.choice(self._app.volumes))
        yield Command(self.rng.choice(TEAM), "stack rollback")
        if self.rng.random() < 0.5:
            yield Command("bob", "project restart", ("web",))

    def _race(self) -> Iterator[Step]:
        first, second = self.rng.sample(TEAM, 2)
        for who in (first, second):
            yield from self._work(who, "code", *self._maybe("main", "release"))
        other = self._up(second) if self.rng.random() < 0.7 else self._select(second, "up")
        yield Race(self._up(first), other)

    # -- surroundings ----------------------------------------------------------------------------------------
    def _rotate_password(self) -> Iterator[Step]:
        who, *others = self.rng.sample(DEVELOPERS, 3)
        yield Credentials(who, "changes the password")
        yield self._up(self.rng.choice((who, who, "ci")))
        yield from self._work(others[0], "code")
        yield Command(others[0], "up", ("cache",))
        yield Command(others[0], "up")
        yield from (Credentials(other, "learns the password") for other in others)
        yield self._up(others[0])

    def _sync(self) -> Iterator[Step]:
        yield from self._work("ann", "code", "commit")
        yield self._up("ann")
        yield Sync(Command("ann", "up"))
        yield self._write()
        yield from self._work("ci", "add", "delete", *self._maybe("main", "release"))
        yield Sync(Command("bob", "stack sync"))
        yield Command("ann", "stack unfollow")

    def _expire_token(self) -> Iterator[Step]:
        yield Credentials("ann", "replaces the expired token")
        yield Command("bob", "project restart", ("cache",))
        yield self._up("ann")
        for who in ("carol", "bob"):
            yield Edit(who, "release")
            yield Command(who, "up", ("cache",))

    def interrupt(self, fault: Fault) -> Iterator[Step]:
        who = self.rng.choice(DEVELOPERS)
        yield self._write()
        yield from self._work(who, "main", "delete")
        yield Interruption(Command(who, "up", flags=("--yes",), insists=True), fault)
        yield Command(self.rng.choice(TEAM), "stack rollback")

    # -- optional episodes -----------------------------------------------------------------------------------
    def _deploy_some(self) -> Iterator[Step]:
        who = self.rng.choice(TEAM)
        yield from self._work(
            who, *self.rng.sample(("secret", "static", "schema", "conf", "main", "release"), 3)
        )
        yield self._select(who, self.rng.choice(("up", "project restart")))

    def _stop_and_start(self) -> Iterator[Step]:
        who, services = self.rng.choice(TEAM), self._maybe(self.rng.choice(SERVICES), chance=0.8)
        yield Command(self.rng.choice(TEAM), "project stop", services)
        if services and services != ("db",):  # without db, a new container of web would wait
            yield from self._deploy_some()
        yield from self._work(who, "main", "static", "schema")
        yield Command(who, "project start", services, insists=True)

    def _run(self) -> Iterator[Step]:
        who, service = self.rng.choice(TEAM), self.rng.choice(("web", "web", "db", "proxy"))
        yield from self._work(who, "conf", "main", "delete", *self._maybe("schema"), *self._maybe("secret"))
        flags = (*self._maybe("--yes", chance=0.4), *(self._maybe("--build") if service == "web" else ()))
        yield Command(who, "project run", (service,), flags)

    def _conflict(self) -> Iterator[Step]:
        who = self.rng.choice(TEAM)
        yield self._write("settings")
        yield self._write("code", "env", "install")
        yield from self._work(who, "settings", "env", "code")
        yield self._up(who)

    def _take_down(self) -> Iterator[Step]:
        who = self.rng.choice(LOGGED_IN)
        yield self._write()
        yield Command(self.rng.choice(TEAM), self.rng.choice(("down", "project down", "stack rm")))
        yield from self._work(who, "delete")
        yield self._up(who)

    def _remove_service(self) -> Iterator[Step]:
        name, flags = self.rng.choice((("down", ()), ("project rm", ("--stop", "--force"))))
        yield Command(self.rng.choice(TEAM), name, (self.rng.choice(("web", "proxy", "cache")),), flags)
        yield self._up(self.rng.choice(LOGGED_IN))

    def _roll_back_further(self) -> Iterator[Step]:
        who = self.rng.choice(TEAM)
        yield Command(who, "stack rollback", flags=self._maybe("--to", chance=0.7))
        yield from self._work(who, "main")
        yield self._select(who, "project restart")
        yield Command(who, "project run", ("web",), ("--no-deps",))
        yield self._up(who)

    def _look(self) -> Iterator[Step]:
        who = self.rng.choice(DEVELOPERS)
        yield from self._work(who, "main", "secret", "delete")
        yield Command(who, "up", flags=("--dry-run",))
        yield Command(who, "project build")
        for name in sorted(VIEWS):
            yield Command(who, name, flags=VIEWS[name])

    def _operate(self) -> Iterator[Step]:
        who, service = self.rng.choice(DEVELOPERS), (self.rng.choice(SERVICES),)
        yield from self._work(who, "code", "secret", "release")
        yield Command(who, "project scale", ("cache",))
        yield Command(who, "project kill", service, ("--signal", "SIGHUP"))
        yield Command(who, "project pause", service)
        yield Command(who, "project unpause", service)
