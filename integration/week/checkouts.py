"""The team's Git repository and its clones. Each clone has its own owner, umask and ignored files.

Bob has no login for the registry. Carol's clone is on exFAT, and she never renews her token.
"""

import json
import os
import random
import stat
import subprocess
import time
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

from integration.week.application import DB_PASSWORD, MAIN, Application, is_within
from integration.week.model import File, Source
from integration.week.site import Site
from integration.week.steps import Credentials, EditKind
from testkit.commands import output
from testkit.exfat import mount_exfat
from testkit.git_server import Repository, serve_repository
from testkit.registry import REGISTRY, log_in

# The tests run as root, and Git distrusts the repositories of other users.
_GIT_CONFIG = (
    "[safe]\ndirectory = *\n[user]\nname = Team\nemail = team@example.org\n[maintenance]\nauto = false\n"
)


@dataclass(frozen=True)
class Clone:
    app: Application
    home: Path
    uid: int
    umask: int
    is_on_exfat: bool = False

    @property
    def name(self) -> str:
        return self.home.name

    @property
    def directory(self) -> Path:
        return self.home / "shop"

    @property
    def environment(self) -> dict[str, str]:
        return {"HOME": str(self.home), "PATH": os.environ["PATH"]}

    def create(self, origin: Path) -> Clone:
        self.directory.mkdir(parents=True, exist_ok=True)
        self.directory.chmod(0o777 & ~self.umask)
        (self.home / ".gitconfig").write_text(_GIT_CONFIG)
        self.git("clone", "--template=", str(origin), ".")
        self.write(self._list_live_keys())
        return self

    def _list_live_keys(self) -> Mapping[str, str]:
        return {} if self.app.is_synced else {self.app.password_file: "live"}

    def set_password(self, password: str) -> None:
        if self.is_on_exfat:
            time.sleep(1)  # it rounds times down, which could date this edit before the last deployment
        self.write({".env": f"{DB_PASSWORD}={password}"})

    def log_in(self, token: str) -> None:
        log_in(self.home / ".docker", {REGISTRY: token})

    @contextmanager
    def misspell(self) -> Iterator[None]:
        """Change a directory's case, but only for one command, because FUSE caches each spelling separately."""

        def rename(old: str, new: str) -> None:
            if self.is_on_exfat:
                (self.directory / old).rename(self.directory / "renamed").rename(self.directory / new)

        rename("src/migrations", "src/Migrations")
        try:
            yield
        finally:
            rename("src/Migrations", "src/migrations")

    def git(self, *arguments: str) -> str:
        command = ("git", "-C", str(self.directory), *arguments)
        return output(
            subprocess.run(command, env=self.environment, umask=self.umask, capture_output=True, check=False)
        )

    def write(self, files: Mapping[str, str | None]) -> None:
        """Write or delete files, and make the user own everything."""
        for name, content in files.items():
            path = Path(os.path.normpath(self.directory / name))
            if content is None:
                path.unlink(missing_ok=True)
                continue
            for parent in reversed(path.parents):
                if not parent.exists():
                    parent.mkdir()
                    parent.chmod(0o777 & ~self.umask)
            path.write_text(f"{content}\n")
            path.chmod(0o666 & ~self.umask)
        for path in (self.directory, *self.directory.rglob("*"), *self.home.glob("keys/*")):
            os.lchown(path, self.uid, self.uid)

    def read(self) -> Source:
        tracked = {*self.git("ls-files").splitlines()}
        untracked = {*self.git("ls-files", "--others", "--exclude-standard").splitlines()}
        files = {}
        for path in (*self.directory.rglob("*"), *self.home.glob("keys/*")):
            name = os.path.relpath(path, self.directory)
            if path.is_file() and not is_within(name, ".git"):
                status = "tracked" if name in tracked else "untracked" if name in untracked else "ignored"
                files[name] = File(path.read_text().removesuffix("\n"), status, self.name)
        release = json.loads(files["compose.yaml"].content)["x-release"]
        edited_at = {
            name: (self.directory / name).stat().st_mtime
            for name in {".env", self.app.password_file} - tracked
        }
        mode, password = (
            stat.S_IMODE((self.directory / MAIN).stat().st_mode),
            files[".env"].content.partition("=")[2],
        )
        return Source(self.name, files, release, mode, password, edited_at, time.time())

    def edit(self, kind: EditKind, version: str, rng: random.Random) -> str:
        """Make an edit, and describe it. `version` is a word that no earlier edit has used."""
        if kind == "commit":
            self.git("add", "--all")
            self.git("commit", "--allow-empty", "--message", version)
            self.git("push", "--force", "origin", "HEAD:main")
        elif kind == "pull":
            self.git("fetch")
            self.git("reset", "--hard", "origin/main")
        files = {} if kind == "commit" else self._plan_edit(kind, version, rng)
        self.write(files)
        return " ".join((f"{kind}:", *files, f"({version})"))

    def _plan_edit(self, kind: EditKind, version: str, rng: random.Random) -> Mapping[str, str | None]:
        library = (path for path in self.directory.glob("src/lib/**/*") if path.is_file())
        existing = sorted(str(path.relative_to(self.directory)) for path in library)
        if kind == "pull":  # also return to the secret that CI has, or most deployments would restart db
            return self._list_live_keys()
        if kind == "delete":
            return {rng.choice(existing): None} if existing else {}
        if kind == "release":
            return {"compose.yaml": self.app.format_compose_file(version)}
        candidates = {
            "main": [MAIN],
            "code": existing or [f"src/lib/{version}"],
            "add": [f"src/{directory}/{version}" for directory in ("lib", f"lib/in-{version}", "migrations")],
            "settings": ["src/settings"],
            "static": ["src/static/index", f"src/static/{version}"],
            "schema": ["data/db/schema"],
            "conf": ["conf/site.conf", "conf/banner"],
            "secret": [self.app.password_file],
            "env": ["src/.env"],
            "test data": [f"src/uploads/{version}.jpg"],
            # The other checkouts never have these read-only sources.
            "dist": ["dist/bundle", self.app.key_file] if self.name == "ann" else [],
        }[kind]
        return {rng.choice(candidates): version} if candidates else {}


class Team:
    def __init__(
        self, app: Application, site: Site, directory: Path, rng: random.Random, stack: ExitStack
    ) -> None:
        self._app, self._site, self._directory, self._jobs = app, site, directory, 0
        self._password, self._token = "initial", f"{app.name}-first"
        (site.tokens / self._token).touch()
        site.publish(app.name_image("first"))
        self.repository = Repository(directory)
        if app.is_synced:
            stack.enter_context(serve_repository(self.repository, host=site.client))
        ann = self._set_up(Clone(app, directory / "ann", 1000, 0o022))
        private = dict.fromkeys(("src/.env", "dist/bundle", app.key_file), "production")
        ann.write(app.list_first_commit() | private | {app.password_file: "live"})
        ann.edit("commit", "first", rng)
        bob = self._set_up(Clone(app, directory / "bob", 501, rng.choice((0o077, 0o077, 0o027, 0o002))))
        bob.write({"src/.env": "development"})
        carol = Clone(app, directory / "carol", 1002, 0o022, is_on_exfat=True)
        stack.enter_context(mount_exfat(carol.directory, carol.uid))
        self._developers = {"ann": ann, "bob": bob, "carol": self._set_up(carol)}

    def _set_up(self, clone: Clone) -> Clone:
        clone.create(self.repository.bare).set_password(self._password)
        if clone.name != "bob":
            clone.log_in(self._token)
        return clone

    def check_out(self, who: str) -> Clone:
        """Return a developer's clone. CI gets a new one each time, with the mode of `mktemp -d`."""
        if who in self._developers:
            return self._developers[who]
        self._jobs += 1
        clone = self._set_up(Clone(self._app, self._directory / f"ci{self._jobs}", 1001, 0o022))
        clone.directory.chmod(0o700)
        return clone

    def change_credentials(self, step: Credentials, version: str) -> None:
        clone = self.check_out(step.who)
        if step.action == "replaces the expired token":
            (self._site.tokens / self._token).unlink()
            self._token = f"{self._app.name}-{version}"
            (self._site.tokens / self._token).touch()
            clone.log_in(self._token)
        else:
            self._password = f"pw-{version}" if step.action == "changes the password" else self._password
            clone.set_password(self._password)
