"""The CLI, the console's API and Git deploy the same files to the same objects, with the same warnings.

Each entry point has its own cluster, with a real API and manager and simulated tasks.
"""

import base64
import json
import os
import urllib.error
import urllib.request
from contextlib import ExitStack
from pathlib import Path

import pytest
import yaml

from shoal_common.api.stacks.deployments import MAX_DEPLOY_BYTES
from testkit.api_client import get
from testkit.assertions import mentions
from testkit.console_rig import fake_swarm_console
from testkit.forked_cli import shoal
from testkit.git_server import Repository, serve_repository
from testkit.netlab import run_parallel
from testkit.stack_objects import fetch_stack_objects

FILE = "compose.yaml"
DIGEST = f"sha256:{'a' * 64}"
IMAGE = f"localhost/app:1@{DIGEST}"
SHOP_STACK = """\
services:
  web:
    image: $IMAGE
    environment: {VERSION: "$VERSION", API_PASSWORD: "$API_PASSWORD"}
    env_file: [web.env]
    networks: [front, back]
    ports: ["8080:80"]
    configs: [{source: motd, target: /etc/motd, mode: 0440}]
    container_name: ignored
    deploy: {replicas: 2}
  db:
    image: $IMAGE
    networks: [back]
    secrets: [key]
    volumes: ["data:/data"]
    deploy: {resources: {reservations: {memory: 64M}}}
networks: {front: {attachable: true}, back: {internal: true}}
volumes: {data: {}}
secrets: {key: {file: ./key, x-shoal: {rotate: true}}}
configs: {motd: {file: ./motd, x-shoal: {rotate: true}}}
"""
JOBS_STACK = """\
services:
  agent: {image: $IMAGE, deploy: {mode: global}}
  migrate: {image: localhost/oneshot@$DIGEST, command: [migrate, $VERSION], deploy: {mode: replicated-job}}
  report:
    image: $IMAGE
    environment: [TO=$UNSET]
    deploy: {mode: replicated-job}
    x-shoal: {schedule: "0 3 * * *"}
"""
SHOP_PROJECT = """\
services:
  web:
    image: $IMAGE
    env_file: [web.env]
    networks: [default, back]
    ports: ["8081:80"]
    configs: [motd, inline]
    x-shoal: {web: [shop.example=80]}
    depends_on: {db: {condition: service_started, restart: true}}
    deploy: {replicas: 2}
  db:
    image: $IMAGE
    restart: unless-stopped
    environment: {VERSION: "$VERSION", DB_PASSWORD: "$API_PASSWORD", EXTRA: "$UNSET"}
    networks: [back]
    secrets: [key]
    volumes: ["data:/data", /cache]
  proxy:
    image: $IMAGE
    container_name: proxy
    depends_on: {db: {condition: service_started, restart: true}}
  debug: {image: $IMAGE, profiles: [debug]}
networks: {back: {internal: true}}
volumes: {data: {}}
secrets: {key: {file: ./key}}
configs: {motd: {file: ./motd}, inline: {content: "version $VERSION"}}
"""
JOBS_PROJECT = """\
version: "3"
services:
  migrate: {image: localhost/oneshot@$DIGEST, command: [migrate, $VERSION]}
  app:
    image: $IMAGE
    volumes: ["files:/files"]
    depends_on: {migrate: {condition: service_completed_successfully}}
    deploy: {replicas: 2}
volumes: {files: {}}
"""


class EntryPoint:
    """A cluster, and a way to deploy to it. `deploy` returns the error message and the warnings."""

    def __init__(self, swarm, directory):
        self.swarm, self.repository = swarm, Repository(directory)
        self.socket = Path(swarm.url.removeprefix("unix://"))

    def write(self, files):
        for name, text in files.items():
            (self.repository.tree / name).write_text(text)

    def invoke(self, *arguments, variables=None):
        env = {**os.environ, **(variables or {})}
        return shoal("-H", self.swarm.url, *arguments, env=env, cwd=self.repository.tree, timeout=120)

    def run(self, *arguments, variables=None):
        done = self.invoke(*arguments, variables=variables)
        if done.returncode:
            return done.stderr.decode(), []
        lines = [line for line in done.stderr.decode().splitlines() if "shoal project wait" not in line]
        # Only the warnings of the plan are compared, without what `up` observes afterwards.
        later = ("Restarting ", "http://shop.example ")
        lines = [line for line in lines if "`shoal project wait " not in line]
        return "", [line.removeprefix("WARNING: ") for line in lines if not line.startswith(later)]

    def clear(self):
        for stack in get(self.socket, "/shoal/stacks"):
            self.swarm.shoal("stack", "rm", stack["Name"])
        for path in self.repository.tree.glob("[!.]*"):
            path.unlink()

    def fetch_result(self, name):
        """Wait for the deployment, including its dependent restarts, and return the stack's objects."""
        self.swarm.shoal("stack", "status", "--wait", name)
        return fetch_stack_objects(self.socket, name)


class Cli(EntryPoint):
    def deploy(self, name, files, variables, *, is_project):
        self.write(files)
        command = (
            ("up", "-dy", "--remove-orphans", "-p")
            if is_project
            else ("stack", "deploy", "--prune", "-c", FILE)
        )
        return self.run(*command, name, variables=variables)


class Git(EntryPoint):
    def deploy(self, name, files, variables, *, is_project):
        self.write(files)
        self.repository.push("Deploy")
        command = ("up", "--remove-orphans", "-p") if is_project else ("stack", "deploy", "--prune")
        flags = [f"--env={key}={value}" for key, value in variables.items()]
        return self.run(*command, name, "--git", f"{self.repository.url}#main:{FILE}", *flags)


class Console(EntryPoint):
    def __init__(self, swarm, directory):
        super().__init__(swarm, directory)
        self._browser = urllib.request.build_opener(
            urllib.request.ProxyHandler({}), urllib.request.HTTPCookieProcessor()
        )
        self._browser.open(swarm.address).close()

    def deploy(self, name, files, variables, *, is_project):
        uploads = {
            key: base64.b64encode(text.encode()).decode() for key, text in files.items() if key != FILE
        }
        body = {"stack": name, "text": files[FILE], "files": uploads, "variables": variables}
        origin = self.swarm.address.partition("/?")[0]
        request = urllib.request.Request(
            f"{origin}/api/stacks/deploy",
            json.dumps({**body, "isProject": is_project, "prune": True}).encode(),
            {"Origin": origin, "Content-Type": "application/json"},
        )
        try:
            with self._browser.open(request) as response:
                result = json.load(response)
        except urllib.error.HTTPError as error:
            with error:
                return json.load(error)["message"], []
        return result.get("refusal", {}).get("text", ""), result["warnings"]


@pytest.fixture(scope="module")
def running(tmp_path_factory):
    with ExitStack() as stack:
        cli, console, git = (
            kind(stack.enter_context(fake_swarm_console("m1")), tmp_path_factory.mktemp(kind.__name__))
            for kind in (Cli, Console, Git)
        )
        stack.enter_context(serve_repository(git.repository))
        yield cli, console, git


@pytest.fixture
def entry_points(running):
    yield running
    run_parallel(EntryPoint.clear, running)


@pytest.mark.parametrize(
    ("name", "text", "is_project"),
    [
        pytest.param("shop", SHOP_STACK, False, marks=pytest.mark.soak),
        pytest.param("jobs", JOBS_STACK, False, marks=pytest.mark.soak),
        ("pshop", SHOP_PROJECT, True),
        pytest.param("pjobs", JOBS_PROJECT, True, marks=pytest.mark.soak),
    ],
    ids=["stack", "stack-with-jobs", "project", "project-with-job"],
)
def test_same_files_give_the_same_objects_and_warnings(entry_points, name, text, is_project):
    for version, extra in ((1, "removed"), (2, "added")):
        document = yaml.safe_load(text)
        document["services"][extra] = {"image": "$IMAGE"}
        files = {
            FILE: dump_without_monitoring(document),
            "web.env": "MODE=production\n",
            **{file: f"{file}-{version}" for file in ("key", "motd")},
        }
        variables = {
            "IMAGE": IMAGE,
            "DIGEST": DIGEST,
            "VERSION": str(version),
            "API_PASSWORD": "correct-horse",
        }
        objects = deploy_everywhere(entry_points, name, files, variables, is_project=is_project)
        assert f"service {name}_{extra}" in objects
        assert ("start-first" in str(objects)) == (text is SHOP_PROJECT)
        assert objects["warnings"] or version == 2
    assert f"service {name}_removed" not in objects
    # The API hides secret data, but a plan compares it with the files.
    preview = ("up", "--dry-run", "-p") if is_project else ("stack", "diff", "-c", FILE)
    for entry_point in entry_points:
        entry_point.write(files)
        done = entry_point.invoke(*preview, name, variables=variables)
        assert done.returncode == 0, done.stderr
        assert not [line for line in done.stdout.decode().splitlines() if line.startswith(("+", "-", "~"))]
    if text is SHOP_PROJECT:
        assert objects["service pshop_proxy"]["Spec"]["TaskTemplate"]["ForceUpdate"] == 1


def dump_without_monitoring(document):
    """Return the file's text, with settings that let its deployment finish as soon as the tasks run."""
    for service in document["services"].values():
        deploy = service.setdefault("deploy", {})
        if "job" not in deploy.get("mode", "") and "oneshot" not in service["image"]:
            deploy["update_config"] = {"parallelism": 0, "monitor": "1ms"}
    return yaml.safe_dump(document)


def deploy_everywhere(entry_points, name, files, variables, *, is_project):
    """Return the objects and warnings, which must be the same for all entry points."""

    def deploy(entry_point):
        error, warnings = entry_point.deploy(name, files, variables, is_project=is_project)
        assert not error, type(entry_point)
        # The terminal keeps Docker's line breaks inside a warning.
        return {**entry_point.fetch_result(name), "warnings": " ".join(" ".join(warnings).split())}

    cli, console, git = run_parallel(deploy, entry_points)
    assert console == cli
    assert git == cli
    return cli


def build_large_files(count, generate_bytes):
    contents = {f"c{number}": base64.b64encode(generate_bytes(675_000)).decode() for number in range(count)}
    service = {"image": IMAGE, "configs": [*contents], "deploy": {"replicas": 0}}
    document = {"services": {"web": service}, "configs": {name: {"file": name} for name in contents}}
    return {FILE: dump_without_monitoring(document), **contents}


@pytest.mark.soak
@pytest.mark.parametrize("is_project", [False, True], ids=["stack", "project"])
def test_large_configs_are_deployed_up_to_the_size_limit(entry_points, is_project):
    files = build_large_files(3, os.urandom)
    objects = deploy_everywhere(entry_points, "large", files, {}, is_project=is_project)
    for name in ("c0", "c1", "c2"):
        assert base64.b64decode(objects[f"config large_{name}"]["Spec"]["Data"]).decode() == files[name]

    too_large = build_large_files(30, bytes)

    def assert_rejected(entry_point):
        before = entry_point.fetch_result("large")
        error, _ = entry_point.deploy("large", too_large, {}, is_project=is_project)
        assert mentions(error, f"{MAX_DEPLOY_BYTES >> 20} MiB"), type(entry_point)
        assert entry_point.fetch_result("large") == before
        assert len(get(entry_point.socket, "/shoal/stacks/large/deployments")) == 1

    run_parallel(assert_rejected, entry_points)
