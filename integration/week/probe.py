"""Asks a project's containers what they see, without involving Shoal.

The engines list the containers. Each one answers a connection to its loopback interface with a report.
"""

import socket
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from integration.week.application import IMAGE, MAIN, SERVICES, SYNTAX_ERROR
from shoal_common.kernel.netns import enter_netns
from testkit.api_client import filtered, get
from testkit.cluster_rig import Daemon
from testkit.images import busybox_archive, saved_image
from testkit.waits import wait_until

_SERVICE_LABEL = "com.docker.swarm.service.name"
_PROGRAMS = {
    "report": """
        echo "file RELEASE:$RELEASE"
        echo "file DB_PASSWORD:$DB_PASSWORD"
        find /srv /run/secrets -name .git -prune -o -type f -exec grep -H '' {} + | sed 's/^/file /'
        find /srv /run/secrets -mindepth 1 -exec stat -c 'mode %n:%a %u' {} +
        test -e /srv/app/.git && echo 'file /srv/app/.git:uploaded'
        sed -n 's/^file/loaded/p' /tmp/loaded
        true
    """,
    "serve": f"""
        grep -qs '{SYNTAX_ERROR}' /srv/app/{MAIN} && exit 1
        report >/tmp/report && mv /tmp/report /tmp/loaded
        exec nc -ll -p 80 -e report
    """,
}


class Report(NamedTuple):
    files: Mapping[str, str]
    modes: Mapping[str, str]
    """The mode and owner of each file and directory."""
    loaded: Mapping[str, str]
    """The files when the container started. An application that reads its code once still runs these."""


Observation = Mapping[str, Mapping[str, Report]]
"""The reports of the running services, by service and container ID."""


def install_image(daemons: Iterable[Daemon], directory: Path) -> None:
    for name, script in _PROGRAMS.items():
        (directory / name).write_text(f"#!/bin/sh\nexec 2>/dev/null\n{script}")
    archive = busybox_archive(directory, {name: directory / name for name in _PROGRAMS})
    for daemon in daemons:
        daemon.import_image(IMAGE, archive, "ENV PATH=/bin")


def build_release_image(installed: Path, directory: Path, name: str) -> Path:
    """`installed` is the directory of `install_image`. Only the image knows its release."""
    config = {"Env": ["PATH=/bin", f"RELEASE={name.partition(':')[2]}"], "Labels": {"name": name}}
    return saved_image(directory, name, config, base=installed / "image.tar")


def parse_report(text: str) -> Report:
    sections: dict[str, dict[str, str]] = {"file": {}, "mode": {}, "loaded": {}}
    for line in text.splitlines():
        kind, _, rest = line.partition(" ")
        path, _, value = rest.partition(":")
        section = sections[kind]
        section[path] = f"{section[path]}\n{value}" if path in section else value
    return Report(*sections.values())


def observe(daemons: Iterable[Daemon], project: str) -> Observation:
    names = {f"{project}_{service}": service for service in SERVICES}
    query = filtered("/containers/json", label=[f"com.docker.stack.namespace={project}"], status=["running"])
    observation: dict[str, dict[str, Report]] = {}
    for daemon in daemons:
        for row in get(daemon.engine_socket, query):
            service = names.get(row["Labels"].get(_SERVICE_LABEL))
            if service and (report := _ask(daemon, row["Id"])):
                observation.setdefault(service, {})[row["Id"][:12]] = report
    return observation


def _ask(daemon: Daemon, container: str) -> Report | None:
    """Return None if the container has ended. One that has just started may not listen yet."""

    def attempt() -> tuple[Report | None]:
        pid = 0
        with suppress(OSError):
            pid = get(daemon.engine_socket, f"/containers/{container}/json")["State"]["Pid"]
        if not pid:
            return (None,)
        with enter_netns(Path(f"/proc/{pid}/ns/net")):
            connection = socket.create_connection(("127.0.0.1", 80), timeout=60)
        with connection, connection.makefile(errors="replace") as stream:
            return (parse_report(stream.read()),)

    return wait_until(attempt, what=f"container {container[:12]} answers")[0]
