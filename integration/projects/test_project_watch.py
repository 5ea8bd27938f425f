"""`up --watch` works with several built services, and an edit repairs a service that has crashed."""

import shutil
import subprocess
import sys
from contextlib import contextmanager, suppress

import pytest

from testkit.commands import CommandFailed
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine, pytest.mark.soak]


def write_project(directory, action, *, restart="no", others=""):
    (directory / "src").mkdir()
    (directory / "Dockerfile").write_text("FROM shoal-lab\nCOPY src /src\n")
    (directory / "compose.yaml").write_text(f"""
        name: watched
        services:
          web:
            build: .
            command: sh /src/main.sh
            restart: "{restart}"
            stop_grace_period: 0s
            develop: {{watch: [{{path: ./src, target: /src, action: {action}}}]}}
          {others}
    """)
    return directory / "src" / "main.sh"


@contextmanager
def watching(manager, directory):
    """Run `up --watch`. Provides functions that run a project command and return the output so far."""
    project = ("project", "--file", str(directory / "compose.yaml"))
    command = (sys.executable, "-u", "-m", "shoal.cli.main", "-H", manager.url, *project, "up", "--watch")
    log = directory.with_name(f"{directory.name}.log")
    with log.open("wb") as out, subprocess.Popen(command, stdout=out, stderr=out) as process:

        def output():
            assert process.poll() is None, log.read_text()
            return log.read_text()

        try:
            yield lambda *arguments: manager.shoal(*project, *arguments), output
            manager.shoal(*project, "down")
            assert process.wait(60) == 0, log.read_text()
        finally:
            process.kill()
            with suppress(CommandFailed):
                manager.shoal(*project, "down")


def test_one_of_two_built_services_restarts(manager, tmp_path):
    other = "other: {build: ., command: sleep 1000, stop_grace_period: 0s}"
    main = write_project(tmp_path, "sync+restart", others=other)
    main.write_text("echo first; exec sleep 1000")
    with watching(manager, tmp_path) as (project, output):
        wait_until(lambda: "| first" in output(), what="the first version runs")
        wait_until(lambda: "Watching for changes" in output(), what="it watches")
        before = project("ps", "-q", "other")
        main.write_text("echo second; exec sleep 1000")
        wait_until(lambda: "| second" in output(), what="the second version runs")
        project("up", "-d", "--no-deps", "web")
        assert project("ps", "-q", "other") == before


@pytest.mark.parametrize(("action", "restart"), [("sync+restart", "no"), ("sync", "no"), ("sync", "always")])
def test_edit_repairs_the_only_service(manager, tmp_path, action, restart):
    main = write_project(tmp_path, action, restart=restart)
    main.write_text("exit 3")
    with watching(manager, tmp_path) as (_, output):
        wait_until(lambda: "Watching for changes" in output(), what="it watches after the crash")
        main.write_text("echo repaired; exec sleep 1000")
        wait_until(lambda: "| repaired" in output(), what="the repaired version runs")


def test_directory_is_watched_whenever_it_exists(manager, tmp_path):
    rule = "{path: ./dist, target: /dist, action: sync+exec, exec: {command: cat /dist/page}}"
    other = f"other: {{build: ., command: sleep 1000, stop_grace_period: 0s, develop: {{watch: [{rule}]}}}}"
    write_project(tmp_path, "sync", others=other).write_text("exec sleep 1000")
    with watching(manager, tmp_path) as (_, output):
        wait_until(lambda: "Watching for changes" in output(), what="it watches")
        for text in ("first page", "second page"):
            shutil.rmtree(tmp_path / "dist", ignore_errors=True)
            (tmp_path / "dist").mkdir()
            (tmp_path / "dist/page").write_text(text)
            wait_until(lambda text=text: text in output(), what="the hook prints the file")
