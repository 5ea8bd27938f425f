"""The team's Git repository and its clones. Each clone has its own owner, umask and ignored files."""

import json
import os
import random
import stat
import subprocess
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from integration.week.application import MAIN, PASSWORD, TLS_KEY, Application, is_within
from integration.week.model import File, Source
from integration.week.steps import EditKind
from testkit.commands import output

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

    @property
    def name(self) -> str:
        return self.home.name

    @property
    def directory(self) -> Path:
        return self.home / "shop"

    @property
    def environment(self) -> dict[str, str]:
        return {"HOME": str(self.home), "PATH": os.environ["PATH"]}

    def create(self, origin: Path) -> "Clone":
        self.directory.mkdir(parents=True)
        self.directory.chmod(0o777 & ~self.umask)
        (self.home / ".gitconfig").write_text(_GIT_CONFIG)
        if not origin.exists():
            self.git("init", "--bare", "--template=", "--initial-branch=main", str(origin))
        self.git("clone", "--template=", str(origin), ".")
        self.write({PASSWORD: "live"})
        return self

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
        return Source(self.name, files, release, stat.S_IMODE((self.directory / MAIN).stat().st_mode))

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
            return {PASSWORD: "live"}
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
            "secret": [PASSWORD],
            "env": ["src/.env"],
            "test data": [f"src/uploads/{version}.jpg"],
            # The other checkouts never have these read-only sources.
            "dist": ["dist/bundle", TLS_KEY] if self.name == "ann" else [],
        }[kind]
        return {rng.choice(candidates): version} if candidates else {}


class Team:
    def __init__(self, app: Application, directory: Path, rng: random.Random) -> None:
        self._app, self._directory, self._jobs = app, directory, 0
        self._origin = directory / "origin.git"
        ann = Clone(app, directory / "ann", 1000, 0o022).create(self._origin)
        ann.write(app.list_first_commit() | dict.fromkeys(("src/.env", "dist/bundle", TLS_KEY), "production"))
        ann.edit("commit", "first", rng)
        bob = Clone(app, directory / "bob", 501, rng.choice((0o077, 0o077, 0o027, 0o002))).create(
            self._origin
        )
        bob.write({"src/.env": "development"})
        self._developers = {"ann": ann, "bob": bob}

    def check_out(self, who: str) -> Clone:
        """Return a developer's clone. CI gets a new one each time, with the mode of `mktemp -d`."""
        if who in self._developers:
            return self._developers[who]
        self._jobs += 1
        clone = Clone(self._app, self._directory / f"ci{self._jobs}", 1001, 0o022).create(self._origin)
        clone.directory.chmod(0o700)
        return clone
