"""nginx in front of a slow API without checks keeps serving through good releases and a bad configuration."""

import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from integration.apps.rig import Project, Rig, start_rig
from integration.extensions.test_bad_releases import wait_for_version
from testkit.assertions import mentions
from testkit.traffic import HOST_NAME, Traffic
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine, pytest.mark.timeout(1200)]

SHOP = """
name: shop
services:
  web:
    image: ${REGISTRY}/nginx:1.22
    volumes: ["./nginx.conf:/etc/nginx/conf.d/default.conf:ro"]
    depends_on: [api]
    x-shoal: {web: {routes: %(host)s=80, plain: true}}
    deploy: {placement: {constraints: [node.role==manager]}, update_config: {failure_action: %(action)s}}
  api:
    image: ${REGISTRY}/nginx:1.22  # which has EXPOSE 80
    command:
      - sh
      - -c
      - |
        echo 'server { listen 80; return 200 v%(version)s; }' >/etc/nginx/conf.d/default.conf
        sleep 15
        exec nginx -g 'daemon off;'
    deploy: {placement: {constraints: [node.role==%(role)s]}, update_config: {order: start-first}}
"""
GUNICORN = """
  api:
    image: ${REGISTRY}/python:3.11
    command: [sh, -c, 'echo "$$CODE" >/tmp/app.py; exec gunicorn --chdir /tmp --bind 0.0.0.0:80 app:app']
    environment:
      CODE: |
        import time
        time.sleep(3)
        import %s
        def app(environ, respond):
            respond("200 OK", [("Content-Length", "2")])
            return [b"v%d"]
    expose: [80]
    deploy: {placement: {constraints: [node.role==manager]}, update_config: {order: start-first}}
"""
CONFIG = "server { listen 80; location /api/ { proxy_pass http://api; } location / { return 200 %s } }\n"


@pytest.fixture(scope="module")
def rig() -> Iterator[Rig]:
    with (
        tempfile.TemporaryDirectory(prefix="apps-") as name,
        start_rig("back", Path(name), ("nginx", "python"), workers=1) as rig,
    ):
        yield rig


def up(
    project: Project, version: int = 0, page: str = "one;", action: str = "rollback", code: int = 0
) -> str:
    """Deploy a release. Every second one moves the API to the other node."""
    role = ("manager", "worker")[version // 2 % 2]
    project.write(SHOP % {"host": HOST_NAME, "version": version, "role": role, "action": action})
    project.write(CONFIG % page, "nginx.conf")
    done = project.run("up", "-d")
    print(output := (done.stdout + done.stderr).decode())
    assert done.returncode == code
    return output


@contextmanager
def visit(rig: Rig, target: str, body: str) -> Iterator[Traffic]:
    """Send requests from the time that the site has this body, and check that none fails."""
    clients = {"keep_alive_clients": 1, "one_shot_clients": 1}
    with Traffic(rig.outside, [rig.manager.address], port=80, target=target, pause=0.2, **clients) as traffic:
        wait_for_version(traffic, body)
        traffic.samples.clear()
        yield traffic
    print(f"{len(traffic.failures)} of {len(traffic.samples)} requests failed")
    assert traffic.failures == []


def test_typo_in_the_mounted_configuration_fails_up_and_the_site_serves(rig: Rig, project: Project) -> None:
    up(project)
    with visit(rig, "/", "one") as traffic:
        up(project, page="two;")
        wait_for_version(traffic, "two")
        for action in ("rollback", "pause"):
            assert mentions(up(project, page="three", action=action, code=2), "default.conf")
            wait_for_version(traffic, "two")

    # The update is still paused, so the old task must restart with its own version of the file.
    def list_running() -> set[str]:
        tasks = rig.manager.get("/tasks")
        return {task["ID"] for task in tasks if task["Status"]["State"] == "running"}

    before = list_running()
    project.run("exec", "-T", "web", "nginx", "-c", "/etc/nginx/nginx.conf", "-s", "stop")
    wait_until(lambda: before - list_running(), what="the old task exits")
    with visit(rig, "/", "two") as traffic:
        up(project, page="three;")
        wait_for_version(traffic, "three")


@pytest.mark.parametrize("count", [3, pytest.param(10, marks=pytest.mark.nightly)])
def test_releases_of_a_slow_api_lose_no_request(rig: Rig, project: Project, count: int) -> None:
    up(project)
    with visit(rig, "/api/", "v0") as traffic:
        for version in range(1, count + 1):
            up(project, version)
            wait_for_version(traffic, f"v{version}")
        project.check("restart", "api")
        wait_for_version(traffic, f"v{count}")


def test_rollback_restarts_an_api_that_was_killed_during_a_paused_release(rig: Rig, project: Project) -> None:
    up(project)
    with visit(rig, "/api/", "v0"):
        text = SHOP % {"host": HOST_NAME, "version": 1, "role": "manager", "action": "rollback"}
        project.write(text.replace("sleep 15", "exit 1"))
        assert project.run("up", "-d").returncode == 2
    rig.manager.engine("kill", rig.manager.engine("ps", "-q", "--filter", "name=_api"))
    wait_until(lambda: not project.run("ps", "-q", "api").stdout.strip(), what="the API has ended")
    project.check("rollback")
    with visit(rig, "/api/", "v0") as traffic:
        wait_for_version(traffic, "v0")


def test_following_the_advice_of_the_plan_loses_no_request(rig: Rig, project: Project) -> None:
    def deploy(version: int, settings: str) -> str:
        text = SHOP % {"host": HOST_NAME, "version": version, "role": "worker", "action": "rollback"}
        text = text.replace("listen 80", "listen 3000").replace("sleep 15", "sleep 5")
        project.write(text.replace(", update_config: {order: start-first}}", settings))
        done = project.run("up", "-d")
        assert done.returncode == 0
        return (done.stdout + done.stderr).decode()

    project.write(CONFIG.replace("//api", "//api:3000") % "one;", "nginx.conf")
    deploy(0, "}")
    assert mentions(deploy(1, "}"), "start-first", "rollback_config", "expose")
    advice = ", update_config: &order {order: start-first}, rollback_config: *order}\n    expose: [3000]"
    with visit(rig, "/api/", "v1") as traffic:
        for version in (2, 3):
            deploy(version, advice)
            wait_for_version(traffic, f"v{version}")
        project.check("rollback")
        wait_for_version(traffic, "v2")


def test_import_error_behind_an_open_port_fails_up_and_the_site_serves(rig: Rig, project: Project) -> None:
    def deploy(module: str, version: int) -> int:
        web = SHOP.partition("\n  api:")[0] % {"host": HOST_NAME, "action": "rollback"}
        project.write(web + GUNICORN % (module, version))
        done = project.run("up", "-d")
        print((done.stdout + done.stderr).decode())
        return done.returncode

    project.write(CONFIG % "one;", "nginx.conf")
    assert deploy("json", 0) == 0
    with visit(rig, "/api/", "v0") as traffic:
        assert deploy("jsno", 1) == 2
        wait_for_version(traffic, "v0")
        assert deploy("json", 2) == 0
        wait_for_version(traffic, "v2")
