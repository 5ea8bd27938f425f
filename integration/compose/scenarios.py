"""Sequences of commands for the comparison with Docker Compose.

tests/unit/test_compose_differences.py fails if a project command or flag appears in none of them.
"""

import signal
from collections.abc import Iterator, Mapping, Sequence
from random import Random

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from integration.compose.steps import IMAGE, LINES, MARKS, Interruption, Step, define, job, service
from shoal.cli.commands.stacks.stack_gitops import GITOPS_FLAGS
from testkit.registry import REGISTRY

OWN_COMMANDS = {"backup", "env", "history", "port-forward", "restore", "rollback", "status"}
OWN_FLAGS = {
    "logs": {"grep"},
    "up": {
        "build-timeout",
        "overwrite",
        "primary-node",
        "rollback-on-failure",
        *(flag.name for flag in GITOPS_FLAGS),
    },
    "commit": {"no-pause"},
    "config": {"stored"},
    "cp": {"quiet"},
    "wait": {"yes", "wait-timeout"},
    **{name: {"yes"} for name in ("kill", "pause", "start", "unpause")},
    **{name: {"yes", "wait-timeout"} for name in ("down", "restart", "rm", "run", "scale", "stop", "watch")},
    "create": {"wait-timeout"},
}
"""What Compose lacks, and so cannot be compared. test_flags.py checks this against its help."""

_DB, _WEB = service("db"), service("web", depends_on=["db"])
_SHOP = define(_DB, _WEB)
_MONITOR = define(service("mon"), file="mon.yaml")
_LAYERED = define(_DB, _WEB, service("tool", profiles=["tools"])) | _MONITOR
_MIGRATED = {"migrate": {"condition": "service_completed_successfully"}}
_MIGRATE = job("migrate", "sleep 1; echo run >> /data/migrate")
_DOCKERFILE = {
    "app/Dockerfile": f"FROM {REGISTRY}/box:1\nARG REL=dev\nENV V_BUILT=$REL\nCOPY code /in/\n",
    "app/code": "1",
}
_SSH_KEY = Ed25519PrivateKey.generate().private_bytes(Encoding.PEM, PrivateFormat.OpenSSH, NoEncryption())
_OWN_IMAGE = "${REGISTRY}/${COMPOSE_PROJECT_NAME}"
_FAILURE = {"code": 1, "difference": "Service failure during `up`", "shoal": {"exit code": 2}}
_UNCREATED = {"difference": "`create` and `up --no-start`", "shoal": {"volumes": []}}
_INTERRUPTED = {"code": 130, "difference": "Ctrl+C", "shoal": {"exit code": 0}}
_STATES = "ps --all --format '{{.Service}} {{.State}}'"

SCENARIOS: Mapping[str, Sequence[Step]] = {
    "essentials": (
        Step(
            "up --no-start",
            files=define(service("web", volumes=["/anon"], pre_stop=[{"command": "test ! -e /tmp/busy"}])),
            **_UNCREATED,
        ),
        Step("up -d --no-recreate --scale web=2"),
        Step("up -d --no-recreate", env={"WEB": "2"}),
        Step("up -d -V"),
        Step("exec web touch /tmp/busy"),
        Step(
            "down -t 0",
            code=1,
            difference="Failed `pre_stop` hook",
            shoal={"running": [], "web-1": None, "data": ..., "services with containers": ...},
        ),
    ),
    "recreation": (
        Step(
            "up --detach --quiet-pull --menu=false --timeout 9 --yes",
            files=define(
                service("db", volumes=["/anon"]),
                service("web", image="${REGISTRY}/volume:1", depends_on=["db"]),
            ),
        ),
        Step("up -d --dry-run", env={"WEB": "2"}),
        Step("up -d --force-recreate web"),
        Step("up -d --always-recreate-deps --force-recreate web"),
        Step("up -d --always-recreate-deps web"),
        Step("up -d --renew-anon-volumes --yes web"),
        Step("up -d --no-deps web", env={"DB": "2", "WEB": "2"}),
        Step("stop"),
        Step("up --wait --wait-timeout 200 --no-recreate"),
        Step("up -d --force-recreate --no-recreate", code=1),
        Step("up -d -V --no-recreate", code=1),
        Step("up -d --pull alway", code=1),
        Step("down"),
        Step("up -d -V --yes"),
        Step("rm --stop --force --volumes web"),
        Step("up -d"),
    ),
    "creation": (
        Step(
            "create --dry-run",
            files=define(
                _DB,
                _MIGRATE,
                service("web", depends_on=_MIGRATED, pre_start=[{"command": "touch /data/hook"}]),
            ),
        ),
        Step("create --pull missing --quiet-pull --yes --scale db=2", **_UNCREATED),
        Step("ps --status created --services", LINES, **_UNCREATED),
        Step("start --wait --wait-timeout 200 db"),
        Step("start"),
        Step("create"),
        Step("create --no-recreate db", env={"DB": "2"}),
        Step("create db", env={"DB": "2"}),
        Step("start db"),
        Step("create --force-recreate --remove-orphans", files=define(_DB)),
        Step("up -d"),
    ),
    "jobs": (
        Step(
            "create",
            files=define(
                job("migrate", "echo run >> /anon/log; cp /anon/log /data/runs", volumes=["/anon"]),
                service("web", depends_on=_MIGRATED),
            ),
            **_UNCREATED,
        ),
        Step("up -d"),
        Step("up -d --force-recreate"),
        Step("up -d -V"),
    ),
    "lifecycle": (
        Step("pause web", files=_SHOP),
        Step("up -d"),
        Step("scale web=2"),
        Step("kill --signal USR1 web"),
        Step("pause web"),
        Step(_STATES, LINES),
        Step("pause web", code=1, difference="`pause` of a paused container", shoal={"exit code": 0}),
        Step("unpause web"),
        Step("scale --no-deps web=0"),
        Step("restart --no-deps --timeout 9 db"),
        Step("kill", is_async=True),
        Step("start db"),
        Step("stop --timeout 9"),
        Step("rm -f --all"),
        Step("restart db", difference="`restart` of a service that isn't deployed", shoal={"exit code": 1}),
        Step("stop absent", code=1),
        Step("down --timeout 9 --volumes"),
    ),
    "selection": (
        Step("--file compose.yaml -f mon.yaml --profile tools up -d", files=_LAYERED),
        Step("ps --orphans=false --services", LINES),
        Step("kill --remove-orphans -s USR1"),
        Step("stop"),
        Step("--project-name PROJECT start"),
        Step("-f mon.yaml restart"),
        Step("--env-file other.env --project-directory . up -d", files={"other.env": "WEB=7"}),
        Step("up -d --remove-orphans=false", files={".env": "COMPOSE_REMOVE_ORPHANS=true"}),
        Step("--ansi never --progress plain --parallel 2 up -d"),
        Step("-f mon.yaml up -d", files={".env": ""}),
        Step("--profile tools down web"),
        Step("--profile tools down"),
        Step("down --remove-orphans"),
        Step("--compatibility --no-ansi --verbose up -d db"),
    ),
    "attached": (
        Step(
            "up --attach-dependencies --no-color once",
            MARKS + "|exited with code 0",
            files=define(
                _DB, job("once", "sleep 1; echo '<once>'", depends_on=["db"]), job("other", "echo '<other>'")
            ),
        ),
        Step("up --no-attach other --no-log-prefix once other", f"(?m)^{MARKS}"),
        Step("up --attach other --timestamps once other", rf"\d\d:\d\d\S* ({MARKS})"),
        Step("up --attach absent", code=1),
        Step(
            "up other",
            MARKS,
            files=define(_DB, job("other", 'for n in $$(seq 50); do echo "<$$n>"; done; exit 3')),
            difference="Service failure during `up`",
            shoal={"exit code": 2},
        ),
        Step(
            "up --force-recreate db",
            MARKS,
            interruption=Interruption("<db-2>"),
            code=130,
            difference="Ctrl+C",
            shoal={"exit code": 0, "running": ["db-1"], "db-1": ..., "data": {"db": ["TERM"]}},
        ),
    ),
    "tests": (
        Step(
            "up --exit-code-from tests tests",
            MARKS,
            code=7,
            files=define(
                _MIGRATE, job("tests", 'echo "<$$(wc -l < /data/migrate)>"; exit 7', depends_on=_MIGRATED)
            ),
        ),
        Step("up --exit-code-from tests tests", MARKS, code=7),
        Step("down -v"),
        Step(
            "up --abort-on-container-exit",
            MARKS,
            files=define(_DB, job("tests", "sleep 2", depends_on=["db"])),
        ),
        Step(
            "up --abort-on-container-failure",
            code=3,
            files=define(_DB, job("tests", "sleep 2; exit 3", depends_on=["db"])),
        ),
        Step(
            "up --exit-code-from tests tests",
            files=define(_DB, service("tests", command=["absent"])),
            **_FAILURE,
        ),
        Step(
            "up -d",
            files=define(
                _DB,
                job("tests", "touch /tmp/ready; until [ -e /data/go ]; do sleep 1; done; sleep 8; exit 4"),
            ),
        ),
        Step("exec db touch /data/go"),
        Step("wait --down-project tests", code=4),
    ),
    "views": (
        Step(
            "up -d --scale db=2",
            files=define(
                _DB,
                job(
                    "web",
                    "touch /tmp/ready; exec httpd -f",
                    init=True,
                    ports=["8101:80", "8102:80/udp"],
                    labels={"tier": "front"},
                ),
            ),
        ),
        Step(
            "ps --no-trunc --format '{{.Names}} {{.Project}} {{.Label \"tier\"}} {{.Image}} {{.Mounts}} {{.Networks}}'",
            LINES,
        ),
        Step("ps", LINES, files={".docker/config.json": '{"psFormat": "{{.Name}}"}'}),
        Step("ps --quiet --filter status=running", "(?m)^[0-9a-f]{64}()$"),
        Step("-f compose.yaml ls --all --quiet --filter name=PROJECT", LINES),
        Step("ls --format json --filter name=PROJECT", r'"Status":"[^"]*"'),
        Step("port --index 1 --protocol udp web 80", LINES),
        Step("images --format json", r'"ContainerName":"[^"]*"'),
        Step("images --quiet", "[0-9a-f]{64}()"),
        Step("volumes --quiet", LINES),
        Step("volumes --format '{{.Driver}} {{.Name}}'", LINES),
        Step("top db", "(?m)sleep 9999 *$()"),
        Step("stats --all --no-stream --no-trunc --format '{{.ID}}' db", "[0-9a-f]{64}()"),
        Step("version --short", r"(?m)^\S+$()"),
        Step("version --format json", '"version"'),
        Step("logs --no-color --index 2 --tail 1 db", rf"(db-\d) +\| ({MARKS})"),
        Step("logs --no-log-prefix --timestamps --since 1h --until 0s db", rf"(?m)^\d\S+ ({MARKS})"),
        Step(
            "logs --follow",
            MARKS,
            files=define(_DB, service("late")),
            interruption=Interruption("<db-2>", Step("up -d late"), "<late-2>"),
            **_INTERRUPTED,
        ),
    ),
    "containers": (
        Step(
            "up -d --scale db=2",
            files=define(
                service(
                    "db", stdin_open=True, deploy={"placement": {"constraints": ["node.role == manager"]}}
                )
            )
            | {"note": "text"},
        ),
        Step(
            "exec --no-tty --interactive --env A=1 --user 1000 --workdir /tmp db sh -c 'cat; id -u; pwd; echo $A; exit 5'",
            LINES,
            code=5,
            stdin=b"input\n",
        ),
        Step("exec --privileged --tty=false db grep CapEff /proc/self/status", LINES),
        Step(
            "exec --detach --index 2 db sh -c 'mkdir /in; echo second > /in/file; ln -s /in/file /tmp/link'"
        ),
        Step("cp --index 2 --follow-link db:/tmp/link out/copy"),
        Step("cp --archive --all note db:/anon/note"),
        Step("export --index 2 --output archive.tar db"),
        Step(
            "commit --index 2 --author me --message why --pause=false --change 'ENV V_COMMITTED=1' db localhost/PROJECT:saved"
        ),
        Step(
            "-f saved.yaml run --rm saved sh -c 'cat /in/file; echo $V_COMMITTED'",
            LINES + r"(?<=second)|^1$",
            files=define(
                service("saved", image="localhost/${COMPOSE_PROJECT_NAME}:saved"), file="saved.yaml"
            ),
        ),
        Step("pause db"),  # at least a tick before `events`, whose --until omits the current second
        Step(
            "-f tick.yaml up -d",
            files=define(
                job("tick", "touch /tmp/ready; trap 'exit 6' TERM; while sleep 1; do echo '<tick>'; done"),
                file="tick.yaml",
            ),
        ),
        Step(
            "-f tick.yaml attach --index 1 --no-stdin --sig-proxy=false --detach-keys ctrl-x tick",
            interruption=Interruption("<tick>", signal=signal.SIGKILL),
            code=-9,
        ),
        Step(
            "events --json --since 1m --until 0s db",
            '(?i:"action"):"(pause)"',
            code=1,
            difference="`events`",
            shoal={"exit code": 0},
        ),
        Step("unpause db"),
    ),
    "oneoffs": (
        Step(
            "run --rm --no-deps --no-tty --quiet --quiet-pull --env TOKEN --env-from-file vars --user 1000 --workdir /tmp web sh -c 'echo \"<$TOKEN $A $B $(id -u) $PWD>\"; exit 9'",
            MARKS,
            code=9,
            files=define(_DB, service("web", depends_on=["db"], ports=["8103:80"]))
            | _MONITOR
            | {".env": "TOKEN=abc", "vars": 'A="x y"\nexport B=2\n', "conf/file": "<mounted>"},
        ),
        Step("run --rm --pull always --entrypoint \"printf '<%s>' '/a b'\" web", MARKS),
        Step(
            "run --rm --interactive --tty=false --volume ./conf:/in:ro db cat /in/file -",
            MARKS,
            stdin=b"<input>",
        ),
        Step("run --rm --cap-add NET_ADMIN --cap-drop CHOWN db grep CapEff /proc/self/status", "CapEff.*"),
        Step(
            "run --rm --use-aliases --service-ports web sh -c 'until nslookup -type=a web. | grep -q ^Name; do sleep 1; done'"
        ),
        Step("-f mon.yaml up -d"),
        Step(
            "run --rm --remove-orphans db true",
            difference="`run --remove-orphans`",
            shoal={"running": ["db-1", "mon-1"], "mon-1": ..., "data": {}},
        ),
        Step("up -d --remove-orphans db"),
        Step("run --detach --name PROJECT-once --label tier=once --publish 8104:80 web"),
        Step("ps -a --format '{{.Name}} {{.Label \"tier\"}} {{.Ports}}' web", r"\S+-once once|0:8104->80"),
        Step("down --remove-orphans"),
    ),
    "builds": (
        Step(
            "build --build-arg REL=4.2 --builder default --no-cache --pull --quiet --provenance=false --sbom=false",
            files=define(service("app", image="", build="app"), service("web", depends_on=["app"]))
            | _DOCKERFILE,
        ),
        Step("up -d --no-build app"),
        Step("build --with-dependencies --build-arg REL web", env={"REL": "4.3"}),
        Step("up -d app"),
        Step("up -d --build --quiet-build app", files={"app/code": "2"}),
        Step("run --rm --build --quiet-build app cat /in/code", MARKS, files={"app/code": "<3>"}),
        Step("create --build app"),
        Step("create --no-build app"),
        Step("start app"),
        Step("build --ssh key=key", files={"key": _SSH_KEY.decode()}),
        Step("down --rmi local"),
        Step("up -d --no-build app", code=1),
    ),
    "registry": (
        Step(
            "build --push --parallel --compress --force-rm --no-rm --memory 1g",
            files=define(
                service("app", image=f"{_OWN_IMAGE}-$PROGRAM:1", build="app"),
                service("web", image=f"{_OWN_IMAGE}:1", depends_on=["app"]),
            )
            | _DOCKERFILE,
        ),
        Step("push --quiet --include-deps --ignore-push-failures web"),
        Step("pull --quiet --include-deps --ignore-buildable --policy missing web"),
        Step("up -d --pull never"),
        Step("down --rmi all"),
        Step("up -d --pull always --no-build"),
        Step("down --rmi all web"),
        Step(
            "-f absent.yaml pull",
            code=1,
            files=define(service("db", image=f"{IMAGE}-absent"), file="absent.yaml"),
        ),
        Step("-f absent.yaml pull --no-parallel --ignore-pull-failures"),
    ),
    "shared": (
        Step("up -d", files=define(service("web", image=f"{_OWN_IMAGE}:1"))),
        Step(
            "-f other.yaml create", files=define(service("other", image=f"{_OWN_IMAGE}:1"), file="other.yaml")
        ),
        Step(
            "down --rmi all",
            difference="`create` and `up --no-start`",
            shoal={"services with containers": []},
        ),
        Step("-f other.yaml down --rmi all"),
    ),
    "config": (
        Step(
            "config --quiet",
            files=define(
                _DB,
                service("web", networks=["default"], env_file="vars"),
                service("tool", profiles=["tools"]),
            )
            | {"vars": "V_FILE=1"},
        ),
        Step("config --images", LINES),
        Step("config --networks", LINES),
        Step("config --profiles", LINES),
        Step("config --services", LINES),
        Step("config --volumes", LINES),
        Step("config --environment", "(?m)^WEB=.*", env={"WEB": "2"}),
        Step("config --variables", r"\S+"),
        Step("config --format json", r'"V_\w+": "\w*"'),
        Step("config --no-interpolate", r"\$\{[^}]*\}"),
        Step("config --no-env-resolution", "V_[A-Z]+:|env_file"),
        Step("config --hash '*'", r"(\w+) [0-9a-f]{64}"),
        Step("config --models"),
        Step("config --output resolved.yaml"),
        Step("-f resolved.yaml config --images", LINES),
        Step("config --no-consistency --services", LINES, files=define(service("web", image=""))),
        Step("config", code=1),
    ),
    "watching": (
        Step(
            "up --watch",
            files=define(
                service(
                    "app",
                    image="",
                    build="app",
                    develop={"watch": [{"action": "sync", "path": "app", "target": "/in"}]},
                    command=["sh", "-c", "touch /tmp/ready; while sleep 1; do cat /in/code; echo; done"],
                    init=True,
                )
            )
            | _DOCKERFILE,
            interruption=Interruption("Watch", Step("", files={"app/code": "<2>"}), "<2>", signal.SIGKILL),
            code=-9,
        ),
        Step(
            "watch --no-up --prune=false --quiet",
            interruption=Interruption(
                "Watch",
                Step("exec app sh -c 'until grep 3 /in/code; do sleep 1; done'", files={"app/code": "<3>"}),
                signal=signal.SIGKILL,
            ),
            code=-9,
        ),
    ),
    "sidecars": (
        Step(
            "up -d --no-deps side",
            code=1,
            files=define(_DB, service("side", network_mode="service:db")),
            **_UNCREATED,
        ),
        Step("up -d"),
        Step("up -d --no-deps side"),
        Step("down"),
        Step(
            "up -d",
            code=1,
            files=define(*(service(name, container_name="${COMPOSE_PROJECT_NAME}-x") for name in ("a", "b"))),
        ),
        Step("up -d b"),
        Step("down -v"),
    ),
}


def generate_steps(seed: int, length: int) -> Iterator[Step]:
    """Yield random commands for a project with two files, a profile and a service that finishes."""
    random, releases = Random(seed), dict[str, str]()
    once = define(job("once", "echo '<once>'; echo run >> /data/once"), file="once.yaml")
    yield Step("-f compose.yaml -f mon.yaml --profile tools up -d", files=_LAYERED | once)
    lines = (
        *("up -d", "up -d --no-recreate", "up -d --force-recreate", "up -d --no-deps", "up --no-start"),
        *("stop", "start", "restart", "kill -s USR1", "create --force-recreate", "once"),
    )
    for line in random.sample(lines * 2, length):
        releases = {**releases, random.choice(("DB", "WEB", "TOOL", "MON")): str(random.randrange(3))}
        form = random.choice(("{}", "{} db", "{} web", "{} tool", "--profile tools {}", "-f mon.yaml {}"))
        yield Step("-f once.yaml up", MARKS) if line == "once" else Step(form.format(line), env=releases)
