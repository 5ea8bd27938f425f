"""A repeated `up -d` changes nothing, unless an input has changed.

The CLI runs in this process, against a real manager with simulated nodes.
"""

import asyncio
import os
import shutil
import threading
from concurrent.futures import Future
from contextlib import suppress
from pathlib import Path

import pytest

from node_agent.docker_api.http.messages import json_response
from node_agent.docker_api.http.routing import Route
from shoal.cli import main
from shoal.client.connection.contexts import Context, ContextStore
from shoal_common.rpc import loop
from testkit.api_client import send_request
from testkit.fakes import fake_swarm

PASSWORD, DIGEST = "correct-horse-battery", "sha256:" + "a" * 64
FILES = {
    "compose.yaml": """
        include: [extra/compose.yaml]
        services:
          web:
            extends: {file: base.yaml, service: base}
            environment: {LEVEL: "${LEVEL:-info}", COLOR: "${COLOR}", NOTE: "${UNSET_NOTE}", INHERITED: null}
            env_file: [web.env, {path: optional.env, required: false}]
            label_file: web.labels
            volumes: ["data:/data"]
            configs: [banner]
            secrets: [password, token]
          debug: {image: debug, profiles: [debug]}
        volumes: {data: {}}
        configs: {banner: {file: banner.txt}}
        secrets: {password: {file: password.txt}, token: {environment: TOKEN}}
    """,
    "base.yaml": "services: {base: {image: web, user: a}}",
    "extra/compose.yaml": "services: {worker: {image: worker, user: a}}",
    ".env": "COLOR=a",
    "web.env": "A=a\nB=${FROM_ENV_FILE:-b}",
    "web.labels": "a=a",
    "banner.txt": "a",
    "password.txt": PASSWORD,
}
UP = ("up", "-d", "--yes", "--remove-orphans")


class Swarm(fake_swarm.FakeSwarm):
    """Adds the routes of the engine and the nodes."""

    async def logs(self, request):
        """The simulated logs never end, so a failed `up` could not print them."""
        for chunk in ():
            yield chunk

    def routes(self):
        async def distribution(_):
            return json_response({"Descriptor": {"digest": DIGEST}, "Platforms": []})

        async def image(_):
            return json_response({"Id": DIGEST, "Metadata": {"LastTagTime": ""}})

        async def data(_):
            snapshot = self.local_snapshot()
            nodes = [
                {"ID": node_id, "Name": snapshot.hostname_of(node_id), "IsFree": True, "Fits": ["web"]}
                for node_id in sorted(snapshot.nodes, key=lambda node_id: node_id != self.node_id)
            ]
            nodes[0] |= {"Volumes": ["shop_data"], "Homes": [*snapshot.volumes]}
            return json_response(nodes)

        return (
            *super().routes(),
            Route("GET", "/distribution/{name:*}/json", distribution),
            Route("GET", "/images/{name:*}/json", image),
            Route("POST", "/shoal/data", data),
        )


@pytest.fixture(scope="module")
def swarm(tmp_path_factory):
    started, stop = Future(), Future()

    async def serve():
        directory = tmp_path_factory.mktemp("swarm")
        with suppress(asyncio.CancelledError):  # only cancellation ends the simulated tasks
            async with fake_swarm.run_fake_swarm(
                directory, ["m1", "w1"], pace=0, swarm_type=Swarm
            ) as running:
                started.set_result(running)
                await asyncio.wrap_future(stop)

    thread = threading.Thread(target=lambda: loop.run(serve()), daemon=True)
    thread.start()
    yield started.result(timeout=60)
    stop.cancel()
    thread.join(timeout=30)


class Shop:
    """The project, as the user in its directory sees it."""

    def __init__(self, swarm, monkeypatch, capsys):
        self.swarm, self.patch, self._capsys = swarm, monkeypatch, capsys

    def run(self, *args):
        code = main.run_and_report(args)
        return code, *self._capsys.readouterr()

    def up(self):
        code, output, errors = self.run(*UP)
        assert code == 0, errors
        return output

    def api(self, method, path, body=None):
        response = send_request(self.swarm.socket, method, path, body)
        assert response.status < 300, response.body
        return response.body


@pytest.fixture
def shop(swarm, tmp_path, monkeypatch, capsys):
    for name, text in FILES.items():
        path = tmp_path / "shop" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        os.utime(path, (1, 1))
    monkeypatch.chdir(tmp_path / "shop")
    variables = {
        "PWD": str(tmp_path / "shop"),
        "XDG_CACHE_HOME": str(tmp_path / "cache"),
        "DOCKER_CONFIG": str(tmp_path / "docker"),
        "SHOAL_HOST": f"unix://{swarm.socket}",
        "COMPOSE_PROJECT_NAME": "shop",
        "TOKEN": f"{PASSWORD}-token",
    }
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    shop = Shop(swarm, monkeypatch, capsys)
    shop.up()
    return shop


@pytest.mark.slow
@pytest.mark.parametrize("name", ["base.yaml", ".env", "web.env", "banner.txt", "password.txt"])
def test_an_edit_that_keeps_size_and_time_is_deployed_once(shop, name):
    Path(name).write_text("b".join(Path(name).read_text().rsplit("a", 1)))
    os.utime(name, (1, 1))
    assert "~ service" in shop.up()
    assert "~ service" not in shop.up()


def test_up_follows_the_context_of_the_compose_file(shop, tmp_path):
    contexts = ContextStore(tmp_path / "docker")
    contexts.save(Context("prod", f"unix://{shop.swarm.socket}"), {})
    contexts.save(Context("other", f"unix://{tmp_path}/other.sock"), {})
    shop.patch.delenv("SHOAL_HOST")
    contexts.use("prod")
    shop.up()
    tasks = {task["ID"] for task in shop.api("GET", "/tasks")}
    Path("compose.override.yaml").write_text("x-shoal: {context: '${TARGET:-prod}'}")
    contexts.use("other")
    shop.up()
    assert {task["ID"] for task in shop.api("GET", "/tasks")} <= tasks
    shop.patch.setenv("TARGET", "other")
    assert "other.sock" in shop.run(*UP)[2]


@pytest.mark.parametrize("change", ["name", "directory", "flag", "copy"])
def test_up_warns_if_the_project_is_deployed_under_another_name(shop, tmp_path, change):
    Path("banner.txt").write_text(change)  # only a new revision records the directory
    assert "already deployed" not in shop.run(*UP)[2]
    shop.patch.setenv("COMPOSE_PROJECT_NAME", "store")
    if change in ("directory", "copy"):
        (shutil.move if change == "directory" else shutil.copytree)(tmp_path / "shop", tmp_path / "store")
        shop.patch.chdir(tmp_path / "store")
        shop.patch.setenv("PWD", str(tmp_path / "store"))
    errors = shop.run(*(("-p", "store") if change == "flag" else ()), *UP, "--dry-run")[2]
    assert "Planning store" in errors
    assert ("-p shop" in errors) == (change in ("name", "directory"))
