"""Seeded sequences of Compose commands for one project, for the comparison with Docker Compose.

A seed chooses where the project keeps its data, and the order and arguments of the commands. Every sequence
contains every kind of command. Commands may be invalid in the project's state, such as `exec` in a stopped
service, because their failures are compared too.
"""

import json
import shlex
from collections.abc import Iterator
from dataclasses import dataclass
from random import Random
from typing import Any

DEPENDENCIES = {"db": (), "cache": (), "app": ("db", "cache"), "worker": ("app",)}
SERVICES = tuple(DEPENDENCIES)
MAX_WORKERS = 3
KINDS = ("up", "edit", "edit", "restart", "stop", "run", "run", "exec", "scale", "scale", "down")
ECHO = r'cat; printf "out\377\r\n\0"; printf "err\376\0" >&2'
# The delay makes a wrong stop order visible.
IDLE = ["bash", "-c", "trap 'sleep 0.5; exit 0' TERM; sleep infinity & wait"]


@dataclass(frozen=True)
class Step:
    file: str
    """The content of compose.yaml when the command runs."""
    arguments: tuple[str, ...]
    stdin: bytes = b""
    edit: str = ""
    """What has changed in the file since the previous step."""

    @property
    def command(self) -> str:
        return self.arguments[0]

    def __str__(self) -> str:
        edit = f"({self.edit}) " if self.edit else ""
        return edit + shlex.join(self.arguments) + (f" < {len(self.stdin)} bytes" if self.stdin else "")


def name_project(seed: int) -> str:
    return f"seed{seed}"


def generate_steps(seed: int) -> Iterator[Step]:
    random = Random(seed)
    model = _generate_project(name_project(seed), random)

    def step(*arguments: str, stdin: bytes = b"", edit: str = "") -> Step:
        return Step(json.dumps(model, indent=2), arguments, stdin, edit)

    def choose_services() -> list[str]:
        """Return some services, or none, which means all."""
        return random.sample(SERVICES, random.choice((0, 1, 1, 2)))

    yield step("up", "-d")
    for kind in random.sample(KINDS, len(KINDS)):
        match kind:
            case "up":
                flags = random.choice(((), ("--force-recreate",), ("--force-recreate", "--no-deps")))
                yield step("up", "-d", *flags, *choose_services())
            case "edit":
                yield step("up", "-d", edit=_edit_project(model, random))
            case "restart":
                yield step("restart", *choose_services())
            case "stop":
                yield step("stop", *choose_services())
                if random.random() < 0.3:
                    yield step("exec", "-T", random.choice(SERVICES), "true")
                yield step("start", *choose_services())
            case "run" | "exec":
                flags = ("--rm", *random.choice(((), ("--no-deps",)))) if kind == "run" else ()
                script = f"{ECHO}; exit {random.choice((0, 1, 42))}"
                stdin = random.randbytes(random.choice((0, 100, 300_000)))
                yield step(kind, "-T", *flags, random.choice(SERVICES), "sh", "-c", script, stdin=stdin)
            case "scale":
                yield step("scale", f"worker={random.randint(0, MAX_WORKERS)}")
            case "down":
                yield step("down", *random.choice(((), (), ("--volumes",))))
                yield step("up", "-d")


def _generate_project(name: str, random: Random) -> dict[str, Any]:
    def choose_volumes(volume: str, path: str) -> list[str]:
        """Return the image's VOLUME, an anonymous volume or a named volume."""
        return random.choice(([], [path], [f"{volume}:{path}"]))

    services: dict[str, dict[str, Any]] = {
        "db": {
            "image": "${REGISTRY}/postgres:15",
            "environment": {"POSTGRES_PASSWORD": "secret"},
            "volumes": choose_volumes("rows", "/var/lib/postgresql/data"),
            "healthcheck": {"test": ["CMD", "pg_isready", "-h", "db"], "interval": "1s", "retries": 300},
        },
        "cache": {
            "image": "${REGISTRY}/redis:7",
            "hostname": "cache-host",
            "container_name": f"{name}-redis",
            "volumes": choose_volumes("keys", "/data"),
        },
        "app": {
            "image": "${REGISTRY}/debian:12",
            "command": IDLE,
            "volumes": random.choice((["/data"], ["files:/data"])),
            "networks": {"default": {"aliases": ["api"]}},
            "depends_on": {
                "db": {"condition": "service_healthy", "restart": random.random() < 0.3},
                "cache": {"condition": "service_started"},
            },
        },
        "worker": {
            "image": "${REGISTRY}/redis:7",  # for its VOLUME, which each replica gets for itself
            "command": IDLE,
            "deploy": {"replicas": 2},
            "depends_on": ["app"],
        },
    }
    mounts = [mount for service in services.values() for mount in service.get("volumes", ())]
    return {
        "name": name,
        "services": services,
        "volumes": {mount.partition(":")[0]: {} for mount in mounts if ":" in mount},
    }


def _edit_project(model: dict[str, Any], random: Random) -> str:
    """Change the model, and describe the change."""
    services = model["services"]
    match random.choice(("environment", "environment", "environment", "alias", "replicas")):
        case "alias":
            aliases = services["app"]["networks"]["default"]["aliases"]
            aliases[0] = "backend" if aliases[0] == "api" else "api"
            return f"alias of app: {aliases[0]}"
        case "replicas":
            services["worker"]["deploy"]["replicas"] = random.randint(1, MAX_WORKERS)
            return f"replicas of worker: {services['worker']['deploy']['replicas']}"
        case _:
            names = random.sample(SERVICES, random.randint(1, 3))
            for name in names:
                services[name].setdefault("environment", {})["REVISION"] = str(random.getrandbits(32))
            return f"environment of {', '.join(names)}"
