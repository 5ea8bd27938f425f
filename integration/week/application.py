"""The team's project: its services, their mounts and the first commit."""

import json
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Literal, NamedTuple

from testkit.registry import REGISTRY

IMAGE = "localhost/week"
SERVICES = ("web", "db", "proxy", "cache")
RELEASED = ("web", "cache")
"""The services that report the Compose file's release. For `cache`, it is the tag of a private image."""
DB_PASSWORD, DB_USERS = "DB_PASSWORD", ("web", "db")
"""The variable in the ignored `.env`, and the services that get it."""
MAIN = "src/main"
"""The file that `web` has both in its image and in its mount. It exits if the mounted one has an error."""
SYNTAX_ERROR = "syntax error"


class Mount(NamedTuple):
    source: str
    target: str
    kind: Literal["writable", "read-only", "secret", "config"]

    def locate(self, path: str) -> str:
        """Return the container's path for a path of the checkout."""
        return f"{self.target}/{path}" if self.source == "." else self.target + path.removeprefix(self.source)


def is_within(path: str, directory: str) -> bool:
    if directory == ".":
        return not path.startswith("../")
    return path == directory or path.startswith(f"{directory}/")


def with_dependencies(services: Iterable[str]) -> frozenset[str]:
    named = frozenset(services)
    return named | {"db"} if "web" in named else named


@dataclass(frozen=True)
class Application:
    name: str
    code: Literal[".", "src"]
    """What `web` mounts. With ".", most of the other mounts are parts of the same volume."""
    migrations: int
    is_synced: bool = False
    """A sync cannot read files outside the repository, so such a project commits its keys."""

    @property
    def password_file(self) -> str:
        return "conf/password" if self.is_synced else "../keys/password"

    @property
    def key_file(self) -> str:
        return "conf/tls.key" if self.is_synced else "../keys/tls.key"

    def name_image(self, release: str) -> str:
        return f"private/{self.name}:{release}"

    @property
    def volumes(self) -> tuple[str, ...]:
        return (".",) if self.code == "." else ("src", "data/db")

    def list_mounts(self, service: str) -> tuple[Mount, ...]:
        password = Mount(self.password_file, "/run/secrets/password", "secret")
        return {
            "web": (
                Mount(self.code, "/srv/app" if self.code == "." else "/srv/app/src", "writable"),
                password,
            ),
            "db": (Mount("data/db", "/srv/data", "writable"), password),
            "proxy": (
                Mount("src/static", "/srv/static", "read-only"),
                Mount("conf/site.conf", "/srv/site.conf", "read-only"),
                Mount("dist", "/srv/dist", "read-only"),
                Mount(self.key_file, "/srv/tls.key", "read-only"),
                Mount("conf/banner", "/srv/banner", "config"),
            ),
            "cache": (),
        }[service]

    def is_in_volume(self, mount: Mount) -> bool:
        """Return False if the service gets a copy that no container can change."""
        is_bind = mount.kind in ("writable", "read-only")
        return is_bind and any(is_within(mount.source, volume) for volume in self.volumes)

    def list_volume_mounts(self, services: Iterable[str]) -> list[Mount]:
        return [mount for name in services for mount in self.list_mounts(name) if self.is_in_volume(mount)]

    def list_copied_mounts(self, services: Iterable[str]) -> list[Mount]:
        return [
            mount for name in services for mount in self.list_mounts(name) if not self.is_in_volume(mount)
        ]

    def list_users(self, volume: str) -> Iterator[str]:
        for service in SERVICES:
            if any(is_within(mount.source, volume) for mount in self.list_volume_mounts([service])):
                yield service

    def locate(self, service: str, path: str) -> str:
        """Return the container's path for a path in the service's writable mount."""
        return self.list_mounts(service)[0].locate(path)

    def format_compose_file(self, release: str) -> str:
        services: dict[str, dict[str, object]] = {}
        for name in SERVICES:
            mounts = self.list_mounts(name)
            image = f"{REGISTRY}/{self.name_image(release)}" if name == "cache" else IMAGE
            environment = {DB_PASSWORD: f"${{{DB_PASSWORD}}}"} if name in DB_USERS else {}
            services[name] = {
                **({"build": ".", "depends_on": ["db"]} if name == "web" else {"image": image}),
                "command": "serve",
                "environment": environment | ({"RELEASE": release} if name == "web" else {}),
                "restart": "unless-stopped",
                "network_mode": "none",
                "stop_grace_period": "0s",
                "deploy": {"update_config": {"monitor": "1s"}, "rollback_config": {"monitor": "1s"}},
                "volumes": [
                    f"{'./' * (source[0] != '.')}{source}:{target}{':ro' * (kind == 'read-only')}"
                    for source, target, kind in mounts
                    if kind in ("writable", "read-only")
                ],
                "secrets": ["password" for mount in mounts if mount.kind == "secret"],
                "configs": [{"source": "banner", "target": m.target} for m in mounts if m.kind == "config"],
            }
        files = {
            "secrets": {"password": {"file": self.password_file}},
            "configs": {"banner": {"file": "conf/banner"}},
        }
        return json.dumps({"name": self.name, "x-release": release, "services": services, **files})

    def list_first_commit(self) -> dict[str, str]:
        paths = (
            *(MAIN, "src/settings", "src/install", "src/lib/a", "src/lib/b", "src/lib/old/c"),
            *("src/static/index", "src/uploads/.gitkeep", "data/db/schema", "conf/site.conf", "conf/banner"),
            *(f"src/migrations/{number}" for number in range(self.migrations)),
        )
        return dict.fromkeys(paths, "first") | {
            "compose.yaml": self.format_compose_file("first"),
            "Dockerfile": f"FROM {IMAGE}\nCOPY {MAIN} /srv/built",
            ".dockerignore": f"*\n!{MAIN}",
            ".gitignore": ".env\n/dist\n/src/uploads/*\n/data/db/*\n!.gitkeep\n!schema",
        }
