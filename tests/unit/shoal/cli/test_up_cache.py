"""`up -d` is replayed from the cache only while its files, variables and cluster state are unchanged.

The CLI runs in this process, against a real manager with simulated nodes.
"""

import asyncio
import base64
import hashlib
import io
import os
import stat
import subprocess
import sys
import threading
from concurrent.futures import Future
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace

import pytest

from node_agent.docker_api.http.messages import json_response
from node_agent.docker_api.http.routing import Route
from shoal.cli import main, up_cache
from shoal.cli.commands.projects.up import up
from shoal.client import inputs
from shoal.client.connection.contexts import Context, ContextStore
from shoal_common.api.errors import NotFound
from shoal_common.rpc import loop
from testkit import fake_swarm
from testkit.api_client import send_request
from testkit.waits import wait_until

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
            volumes: ["./web.conf:/etc/web.conf:ro", "./site:/site:ro", "data:/data"]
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
    "web.conf": "a",
    "banner.txt": "a",
    "password.txt": PASSWORD,
    "site/pages/index.html": "a",
}
UP = ("up", "-d", "--yes", "--remove-orphans")


class Swarm(fake_swarm.FakeSwarm):
    """Adds the routes of the engine and the nodes, with state that a test can change."""

    pulled_at, has_directory_image, has_other_copy = "", True, False

    async def logs(self, request):
        """The simulated logs never end, so a failed `up` could not print them."""
        for chunk in ():
            yield chunk

    def routes(self):
        async def distribution(_):
            return json_response({"Descriptor": {"digest": DIGEST}, "Platforms": []})

        async def image(request):
            if ":" in request.params["name"] and not self.has_directory_image:
                raise NotFound("no such image")
            return json_response({"Id": DIGEST, "Metadata": {"LastTagTime": self.pulled_at}})

        async def data(_):
            snapshot = self.local_snapshot()
            nodes = [
                {"ID": node_id, "Name": snapshot.hostname_of(node_id), "IsFree": True, "Fits": ["web"]}
                for node_id in sorted(snapshot.nodes, key=lambda node_id: node_id != self.node_id)
            ]
            nodes[0] |= {"Volumes": ["shop_data"], "Homes": [*snapshot.volumes]}
            if self.has_other_copy:
                found = {"Kind": "folder", "Size": 1, "Changed": 9}
                nodes[1] |= {"Found": {"shop_data": found}, "Decided": {"shop_data": 1}}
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

    def __init__(self, swarm, cache, monkeypatch, capsys):
        self.swarm, self.cache, self.patch, self._capsys = swarm, cache, monkeypatch, capsys

    def run(self, *args):
        code = main.run_and_report(args)
        return code, *self._capsys.readouterr()

    def replay(self, *args):
        """Return the result of the fast path, or None if the command takes the full path."""
        is_replayed = up_cache.replay(args or UP, main.create_session)
        output = self._capsys.readouterr()
        assert is_replayed or output == ("", "")
        return (0, *output) if is_replayed else None

    def settle(self, *args):
        """Deploy until the result is cached. Tasks of an earlier test may still be changing."""

        def is_cached():
            code, _, errors = self.run(*(args or UP))
            assert code == 0, errors
            return self.replay(*args)

        wait_until(is_cached, what="the run is cached")

    def api(self, method, path, body=None):
        response = send_request(self.swarm.socket, method, path, body)
        assert response.status < 300, response.body
        return response.body

    def update(self, path, change):
        current = self.api("GET", path)
        change(current["Spec"])
        self.api("POST", f"{path}/update?version={current['Version']['Index']}", current["Spec"])

    def fingerprint(self):
        return self.api("GET", "/shoal/stacks/shop/fingerprint")["Fingerprint"]

    @property
    def entry(self):
        (path,) = (path for path in self.cache.iterdir() if path.name != "key")
        return path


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
    shop = Shop(swarm, tmp_path / "cache" / "shoal" / "up", monkeypatch, capsys)
    shop.settle()
    return shop


def write(name, text="b"):
    def change(_):
        Path(name).parent.mkdir(exist_ok=True)
        Path(name).write_text(text)

    return change


def edit(name):
    """Change the last `a`, and preserve the size and the modification time."""

    def change(_):
        before = os.stat(name)
        Path(name).write_text("b".join(Path(name).read_text().rsplit("a", 1)))
        os.utime(name, ns=(before.st_atime_ns, before.st_mtime_ns))

    return change


def setenv(name, value="b"):
    return lambda shop: shop.patch.setenv(name, value)


def set_engine(name, value):
    return lambda shop: shop.patch.setattr(shop.swarm, name, value)


def replace_file_with_directory(_):
    os.remove("web.conf")
    os.mkdir("web.conf")


def move_directory_behind_link(_):
    os.rename("site", "../site")
    os.symlink("../site", "site")


def add_orphan(shop):
    labels, template = {"com.docker.stack.namespace": "shop"}, {"ContainerSpec": {"Image": "old"}}
    shop.api("POST", "/services/create", {"Name": "shop_old", "Labels": labels, "TaskTemplate": template})


def deploy_from_elsewhere(shop):
    with shop.patch.context() as patch:
        patch.setenv("LEVEL", "debug")
        assert shop.run("up", "--wait")[0] == 0


def set_label(path):
    value = os.urandom(4).hex()
    return lambda shop: shop.update(path, lambda spec: spec.setdefault("Labels", {}).update(changed=value))


def scale_to_zero(shop):
    shop.update("/services/shop_worker", lambda spec: spec["Mode"]["Replicated"].update(Replicas=0))


def change_entry(change):
    return lambda shop: shop.entry.write_bytes(change(shop.entry.read_bytes()))


CHANGES = {
    **{f"edit {name}": edit(name) for name in FILES},
    **{f"remove {name}": lambda _, name=name: os.remove(name) for name in (".env", "site/pages/index.html")},
    **{
        f"create {name}": write(name)
        for name in ("compose.override.yaml", "compose.yml", "optional.env", "extra/.env", "site/new")
    },
    "log in": write("../docker/config.json", '{"auths": {}}'),
    "chmod an embedded file": lambda _: os.chmod("web.conf", 0o600),
    "chmod an uploaded file": lambda _: os.chmod("site/pages/index.html", 0o600),
    "touch an uploaded file": lambda _: os.utime("site/pages/index.html"),
    "replace a file with a directory": replace_file_with_directory,
    "move a directory behind a link": move_directory_behind_link,
    "change to another directory": lambda shop: shop.patch.chdir("extra"),
    **{
        f"set {name}": setenv(name)
        for name in (
            *("LEVEL", "COLOR", "UNSET_NOTE", "INHERITED", "FROM_ENV_FILE", "TOKEN", "DOCKER_AUTH_CONFIG"),
            *("COMPOSE_PROJECT_NAME", "COMPOSE_PROFILES", "COMPOSE_FILE", "COMPOSE_ENV_FILES", "USER"),
        )
    },
    "set an empty variable": setenv("INHERITED", ""),
    "send other headers": setenv("DOCKER_CUSTOM_HEADERS", "Authorization=other"),
    "use a terminal": lambda shop: shop.patch.setattr(sys.stdout, "isatty", lambda: True),
    "upgrade the client": lambda shop: shop.patch.setattr(up_cache, "VERSION", "99"),
    "truncate the entry": change_entry(lambda data: data[:-9]),
    "empty the entry": change_entry(lambda _: b""),
    "change the entry's format": change_entry(lambda _: b'x\n{"flags": 1}'),
    "change the cached output": change_entry(lambda data: data.replace(b"running", b"rubbish")),
    "damage the key": lambda shop: (shop.cache / "key").write_bytes(b"x" * 32),
    "make the cache public": lambda shop: shop.cache.chmod(0o777),
    "pull an image": set_engine("pulled_at", "2030-01-01T00:00:00Z"),
    "prune a directory image": set_engine("has_directory_image", False),
    "write to another copy of a volume": set_engine("has_other_copy", True),
    "lose the leader": set_engine("no_leader_reason", "no quorum"),
    "label a node": lambda shop: set_label(f"/nodes/{shop.swarm.node_id}")(shop),
    "label a config": set_label("/configs/shop_banner"),
    "label a secret": set_label("/secrets/shop_password"),
    "label a service": set_label("/services/shop_web"),
    "scale a service": scale_to_zero,
    "remove a service": lambda shop: shop.api("DELETE", "/services/shop_worker"),
    "add an orphan": add_orphan,
    "deploy another revision": deploy_from_elsewhere,
}


@pytest.mark.slow
@pytest.mark.parametrize("change", CHANGES)
def test_any_change_takes_the_full_path(shop, change):
    CHANGES[change](shop)
    assert shop.replay() is None


def test_unrelated_changes_keep_the_fast_path(shop):
    shop.patch.setenv("SSH_CONNECTION", "another session")
    Path("README.md").write_text("notes")
    os.utime("compose.yaml")
    assert shop.replay()


@pytest.mark.slow
@pytest.mark.parametrize("is_terminal", [False, True])
def test_the_run_after_a_deployment_prints_the_same_as_the_full_path(shop, is_terminal):
    shop.patch.setattr(sys.stdout, "isatty", lambda: is_terminal)
    shop.patch.setenv("LEVEL", f"terminal-{is_terminal}")
    assert "~ service" in shop.run(*UP)[1]
    replayed = shop.replay()
    shop.entry.unlink()
    assert replayed == shop.run(*UP)
    assert "running" in replayed[1]
    assert "UNSET_NOTE" in replayed[2]
    assert ("\x1b[" in replayed[1]) == is_terminal


def test_the_fast_path_imports_no_loader(shop):
    script = f"import sys, shoal.cli.main; code = shoal.cli.main.run({UP!r}); print(code, *sys.modules)"
    output = subprocess.run(
        (sys.executable, "-c", script), env=os.environ, capture_output=True, text=True, check=True
    ).stdout
    code, *modules = output.splitlines()[-1].split()
    assert code == "0"
    assert set(modules).isdisjoint({"msgspec", "yaml", "stack_specs", "shoal.deploy"})


@pytest.mark.slow
@pytest.mark.parametrize(
    "flags", [("--pull", "always"), ("--force-recreate",), ("--dry-run",), ("--file", "-")], ids=" ".join
)
def test_some_flags_always_take_the_full_path(shop, flags):
    for _ in range(2):
        stdin = SimpleNamespace(buffer=io.BytesIO(FILES["compose.yaml"].encode()))
        shop.patch.setattr(sys, "stdin", stdin)
        assert shop.run(*UP, *flags)[0] == 0
        assert shop.replay(*UP, *flags) is None


def test_flags_before_the_command_are_cached(shop):
    shop.patch.delenv("SHOAL_HOST")
    shop.settle("-H", f"unix://{shop.swarm.socket}", "-f", "compose.yaml", *UP)


def test_no_flag_has_a_default_outside_the_command_line():
    """Such defaults are applied before the recording starts."""
    assert not [flag.name for flag in up.flags if flag.env_var or flag.config_key]


def test_a_failed_deployment_has_no_fingerprint(shop):
    assert shop.fingerprint()
    Path("extra/compose.yaml").write_text("services: {worker: {image: broken}}")
    assert shop.run(*UP)[0] == 2
    assert (shop.fingerprint(), shop.replay()) == ("", None)


def test_an_orphan_is_reported_on_the_full_path(shop):
    add_orphan(shop)
    wait_until(shop.fingerprint, what="the orphan is running")
    assert "--remove-orphans" in shop.run("up", "-d")[1]
    assert shop.replay("up", "-d") is None


def test_a_file_that_is_edited_during_a_run_is_not_cached_as_deployed(shop):
    shop.entry.unlink()
    write_output = sys.stdout.write

    def edit_and_write(text):
        if "running" in text:
            Path("web.env").write_text("A=edited")
        return write_output(text)

    with shop.patch.context() as patch:
        patch.setattr(sys.stdout, "write", edit_and_write)
        assert shop.run(*UP)[0] == 0
    assert shop.replay() is None
    container = shop.api("GET", "/services/shop_web")["Spec"]["TaskTemplate"]["ContainerSpec"]
    assert "A=a" in container["Env"]


def test_the_cache_is_private_and_has_no_secrets(shop):
    secrets = [PASSWORD.encode(), f"{PASSWORD}-token".encode()]
    revealing = [
        form
        for secret in secrets
        for form in (secret, base64.b64encode(secret), hashlib.sha256(secret).hexdigest().encode())
    ]
    assert not [form for form in revealing if form in shop.entry.read_bytes()]
    modes = [stat.S_IMODE(path.stat().st_mode) for path in (shop.cache, shop.entry, shop.cache / "key")]
    assert modes == [0o700, 0o600, 0o600]


def test_an_unusable_cache_changes_nothing_else(shop):
    expected = shop.replay()
    shop.patch.setenv("XDG_CACHE_HOME", os.path.abspath("banner.txt"))
    assert (shop.run(*UP), shop.replay()) == (expected, None)


def test_a_pipe_is_neither_cached_nor_opened(tmp_path):
    os.mkfifo(tmp_path / "pipe")
    with inputs.recording(used := inputs.Inputs()):
        inputs.track(inputs.CONTENT, str(tmp_path / "pipe"))
    assert not used.is_complete


def test_replay_follows_the_context_of_the_compose_file(shop, tmp_path):
    contexts = ContextStore(tmp_path / "docker")
    contexts.save(Context("prod", f"unix://{shop.swarm.socket}"), {})
    contexts.save(Context("other", f"unix://{tmp_path}/other.sock"), {})
    shop.patch.delenv("SHOAL_HOST")
    contexts.use("prod")
    shop.settle()
    tasks = {task["ID"] for task in shop.api("GET", "/tasks")}
    Path("compose.override.yaml").write_text("x-shoal: {context: '${TARGET:-prod}'}")
    contexts.use("other")
    shop.settle()
    assert {task["ID"] for task in shop.api("GET", "/tasks")} <= tasks
    shop.patch.setenv("TARGET", "other")
    assert shop.replay() is None
    assert "other.sock" in shop.run(*UP)[2]
    shop.patch.delenv("TARGET")
    assert shop.replay()
    contexts.remove("prod")
    assert shop.replay() is None
