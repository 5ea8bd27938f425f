"""Runs the steps of a sequence with one program, and observes what a user could see after each.

Observations use the program's own `ps` and `exec`. Only the order of starts and stops comes from the
engines' events, whose timestamps are comparable because all engines share this machine's clock.
"""

import hashlib
import json
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple

from integration.apps.rig import Project
from integration.apps.sequences import DEPENDENCIES, MAX_WORKERS, SERVICES, Step
from testkit.netlab import run_parallel, terminate_process

_STORES = {
    "db": (
        "until pg_isready -q -h 127.0.0.1; do sleep 0.1; done",
        "psql -U postgres -qAt -c 'create table if not exists marks (n int)' -c 'select n from marks order by n'",
        'psql -U postgres -qc "insert into marks values ($1)"',
    ),
    "cache": (
        'until [ "$(redis-cli ping)" = PONG ]; do sleep 0.1; done',
        "redis-cli lrange marks 0 -1",
        "redis-cli rpush marks $1 > /dev/null",
    ),
    "app": (":", "cat /data/marks", "echo $1 >> /data/marks"),
    "worker": (":", "cat /data/marks", "echo $1 >> /data/marks"),
}
"""Shell commands for each service's data: wait until it is available, print the marks, and add a mark."""


class Key(NamedTuple):
    aspect: str
    subject: str = ""


Observations = dict[Key, object]


class Event(NamedTuple):
    time: int
    action: str
    service: str
    container: str


@contextmanager
def record_events(engines: Sequence[str], directory: Path) -> Iterator[None]:
    """Record the container events of these engines. An engine remembers too few to query later.

    Each engine gets its own file, because `docker events` writes an event and its newline separately.
    """
    directory.mkdir()
    filters = [f"--filter=event={action}" for action in ("start", "kill", "die")]
    with ExitStack() as stack:
        for number, url in enumerate(engines):
            file = stack.enter_context((directory / f"{number}.jsonl").open("wb"))
            command = ("docker", "-H", url, "events", "--format", "{{json .}}", *filters)
            stack.callback(
                terminate_process, subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=file)
            )
        yield


class Observer:
    def __init__(self, project: Project, name: str, event_directory: Path) -> None:
        self._project, self._name, self._event_directory = project, name, event_directory
        self._events_before: set[Event] = set()
        self.output = ""
        """What the last command printed, for the report of a failure."""

    def run(self, step: Step, *extra: str) -> Observations:
        """Run the step's command, and return its result."""
        self._project.write(step.file)
        self._events_before = self._read_events()
        done = self._project.run(*step.arguments, *extra, stdin=step.stdin)
        self.output = (done.stdout[-1000:] + done.stderr[-2000:]).decode(errors="replace")
        result: Observations = {Key("exit code"): done.returncode}
        if step.command in ("run", "exec"):
            result[Key("stdout")] = (len(done.stdout), hashlib.sha256(done.stdout).hexdigest()[:12])
            # Both programs print their own progress on stderr, in different words.
            result[Key("stderr")] = done.stderr.count(b"err\376\0")
        return result

    def observe_order(self) -> Observations:
        """Return which services have started and stopped since the last command began, and in which order."""
        events = self._read_events() - self._events_before

        def times(service: str, action: str) -> list[int]:
            return [event.time for event in events if (event.service, event.action) == (service, action)]

        seen: Observations = {}
        for service, dependencies in DEPENDENCIES.items():
            seen[Key("starts", service)] = len(times(service, "start"))
            seen[Key("stops", service)] = len(times(service, "die"))
            for dependency in dependencies:
                if (first := times(dependency, "start")) and (then := times(service, "start")):
                    seen[Key("start order", f"{dependency} before {service}")] = max(first) < min(then)
                if (first := times(service, "die")) and (then := times(dependency, "kill")):
                    seen[Key("stop order", f"{service} before {dependency}")] = max(first) < min(then)
        return seen

    def _read_events(self) -> set[Event]:
        events = set()
        logs = [log.read_text() for log in self._event_directory.iterdir()]
        for line in (line for log in logs for line in log.split("\n")[:-1]):
            event = json.loads(line)
            labels = event["Actor"]["Attributes"]
            if swarm_service := labels.get("com.docker.swarm.service.name"):
                service = swarm_service.removeprefix(f"{self._name}_")
            elif labels.get("com.docker.compose.oneoff") == "False":
                service = labels["com.docker.compose.service"]
            else:
                continue
            events.add(Event(event["timeNano"], event["Action"], service, event["Actor"]["ID"]))
        return events

    def observe_containers(self, mark: int) -> Observations:
        """Return the running containers with their data, and add this mark to the data."""
        containers = self._list_containers()

        def read_and_mark(container: tuple[str, str]) -> Observations:
            name, service = container
            wait, read, write = _STORES[service]
            script = f"{wait}; echo $({read}); echo $(cat /mark); echo $1 > /mark; {write}"
            data, file = self._exec(name, service, script, str(mark)).split("\n")[:2]
            return {Key("data", name): [*map(int, data.split())], Key("file outside volumes", name): file}

        seen: Observations = {Key("running containers"): sorted(containers)}
        for part in run_parallel(read_and_mark, containers.items()):
            seen |= part
        return seen

    def observe_names(self) -> Observations:
        """Return which names resolve in the last running container, and whether they lead to the servers."""
        containers = self._list_containers()
        if not containers:
            return {}
        replicas = [f"{self._name}-worker-{number}" for number in range(1, MAX_WORKERS + 1)]
        names = (
            *SERVICES,
            *("api", "backend", "cache-host", "$HOSTNAME", "absent"),
            *(f"{self._name}-db-1", f"{self._name}-redis", f"db.{self._name}_default", *replicas),
        )
        ports = ("db/5432", f"{self._name}-db-1/5432", "cache/6379", "cache-host/6379")
        checks = {
            **{Key("name", name): f"getent ahostsv4 {name}" for name in names},
            **{Key("connection", port): f"timeout 5 bash -c ': < /dev/tcp/{port}'" for port in ports},
        }
        script = "export RES_OPTIONS='timeout:2 attempts:1'\n" + "".join(
            f"{check} > /dev/null && echo {number} &\n" for number, check in enumerate(checks.values())
        )
        client = max(containers)
        passed = self._exec(client, containers[client], script + "wait").split()
        return {key: str(number) in passed for number, key in enumerate(checks)}

    def _list_containers(self) -> dict[str, str]:
        """Return the service of each running container, by the container's name."""
        rows = self._project.check("ps", "--status", "running", "--format", "{{.Name}} {{.Service}}")
        return dict(row.split() for row in rows.splitlines())

    def _exec(self, container: str, service: str, script: str, *arguments: str) -> str:
        index = container.rpartition("-")[2]
        flags = ("--index", index) if index.isdecimal() else ()
        done = self._project.run("exec", "-T", *flags, service, "bash", "-c", script, "-", *arguments)
        assert done.returncode == 0, f"exec in {container} failed: {done.stderr!r}"
        return done.stdout.decode()
