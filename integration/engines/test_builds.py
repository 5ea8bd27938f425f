"""Images build from a token registry on every supported Docker, with and without buildx.

The client runs on a host of its own, which cannot reach the registry.
"""

import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import tarfile
import tempfile
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

from shoal_common.api.specs import STACK_LABEL
from testkit import forked_cli
from testkit.assertions import mentions
from testkit.certificates import Authority
from testkit.cluster_rig import REPOSITORY, Cluster, Daemon
from testkit.commands import run
from testkit.engine_choice import skip_without_dockerd
from testkit.git_server import Repository, serve_repository
from testkit.images import busybox_archive, saved_image, shared_libraries
from testkit.netlab import Host, terminate_process
from testkit.registry import PASSWORD, REGISTRY, log_in, push, serve_registry
from testkit.sampling import nightly_except
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine]
ENGINES = REPOSITORY / ".engines"
PUBLIC, PRIVATE = f"{REGISTRY}/library/base:1", f"{REGISTRY}/private/base:1"
MOUNTS = """FROM localhost/ssh
RUN --mount=type=secret,id=file --mount=type=secret,id=variable cat /run/secrets/file /run/secrets/variable > /out
RUN --mount=type=secret,id=absent test ! -s /run/secrets/absent
RUN --mount=type=ssh ssh-add -l | grep -o ED25519 >> /out
"""


@dataclass
class Site:
    engine: str
    node: Daemon
    laptop: Host
    directory: Path


def _soak(*values, **options):
    return pytest.param(*values, marks=pytest.mark.soak, **options)


@pytest.fixture(
    scope="module", params=[*nightly_except(("installed", "26"), ()), _soak("28"), "28-containerd"]
)
def site(request) -> Iterator[Site]:
    skip_without_dockerd()
    programs = ENGINES / request.param / "bin"
    if request.param != "installed" and not programs.exists():
        pytest.skip(f"needs packaging/engines.sh {request.param}")
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="b")))
        cluster = stack.enter_context(Cluster("builds", directory, network="10.87.0"))
        node = cluster.add("m1")
        authority = Authority(directory, node.address)
        authority.issue("server")
        authority.issue("cert")
        with pytest.MonkeyPatch.context() as patch:
            path = [
                entry for entry in os.environ["PATH"].split(":") if not Path(entry).is_relative_to(ENGINES)
            ]
            patch.setenv("PATH", ":".join([str(programs), *path]))
            patch.setenv("DOCKER_CONFIG", str(directory / "root-config"))
            node.start(
                *("-H", f"tcp://{node.address}:2376", "--tlsverify", f"--tlscacert={directory}/ca.pem"),
                *(f"--tlscert={directory}/server.pem", f"--tlskey={directory}/server-key.pem"),
                *("--engine-option", "debug=true"),
            )
        node.enter_by_api("init", AdvertiseAddr=node.address)
        stack.enter_context(serve_registry([node.host], directory / "registry"))
        for name in ("library/base:1", "private/base:1"):
            archive = saved_image(directory, "any", {"Env": ["PATH=/bin", f"NAME={name}"]})
            push(node.host, archive, name)
        ssh_add = Path(shutil.which("ssh-add"))
        archive = busybox_archive(directory, {"ssh-add": ssh_add})
        with tarfile.open(archive, "a", dereference=True) as tar:
            for library in shared_libraries([ssh_add]):
                tar.add(library)
        node.import_image("localhost/ssh", archive, "ENV PATH=/bin")
        run(("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", f"{directory}/key"))
        yield Site(request.param, node, cluster.client(), directory)


@dataclass
class Client:
    site: Site
    directory: Path
    has_buildx: bool

    def configure(self, *, logged_in):
        config = self.directory / "config"
        settings = json.loads((log_in(config) / "config.json").read_text()) if logged_in else {}
        config.mkdir(exist_ok=True)
        settings["cliPluginsExtraDirs"] = [str(ENGINES / "buildx" / "bin")] * self.has_buildx
        (config / "config.json").write_text(json.dumps(settings))

    def write(self, files):
        for name, text in files.items():
            path = self.directory / "app" / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text)

    def run(self, *arguments, via=(), **env):
        # This variable also keeps a buildx that is installed on this machine out of the test.
        without_buildx = {} if self.has_buildx else {"DOCKER_AUTH_CONFIG": "{}"}
        cache = {"XDG_CACHE_HOME": str(self.directory / "cache")}
        result = forked_cli.shoal(
            *("--config", str(self.directory / "config"), *(via or ("-H", self.site.node.url)), *arguments),
            cwd=self.directory / "app",
            env={**os.environ, "PYTHONPATH": str(REPOSITORY), **cache, **without_buildx, **env},
            namespace=self.site.laptop.namespace,
        )
        return subprocess.CompletedProcess(
            result.args, result.returncode, result.stdout.decode(), result.stderr.decode()
        )

    def __call__(self, *arguments, via=(), **env):
        result = self.run(*arguments, via=via, **env)
        assert result.returncode == 0, result.stdout + result.stderr
        return result.stdout.strip()

    def output_of(self, image):
        return self.site.node.shoal(
            "run", "--rm", "--pull=never", "--network=none", image, "cat", "/out"
        ).split()


@pytest.fixture(params=[pytest.param(False, id="api"), _soak(True, id="buildx")])
def shoal(request, site, tmp_path) -> Client:
    if request.param and not (ENGINES / "buildx").exists():
        pytest.skip("needs packaging/engines.sh buildx")
    client = Client(site, tmp_path, request.param)
    client.configure(logged_in=True)
    site.node.shoal("builder", "prune", "--all", "--force")
    return client


def test_public_base_image_builds_without_a_login(shoal, tmp_path):
    shoal.configure(logged_in=False)
    shoal.write({"dockerfile": f"FROM {PUBLIC}\nRUN echo $NAME > /out\n"})
    image = shoal("build", "-q", "--iidfile", str(tmp_path / "id"), ".")
    assert image == (tmp_path / "id").read_text()
    assert shoal.output_of(image) == ["library/base:1"]
    printed = shoal("build", ".").rpartition("Successfully built ")[2]
    assert shoal.output_of(printed) == ["library/base:1"]

    shoal.write({"dockerfile": f"FROM {PUBLIC}\nRUN echo the $((6 * 7))nd cause; false\n"})
    failed = shoal.run("build", ".")
    assert failed.returncode == 1
    assert "the 42nd cause" in failed.stdout + failed.stderr


def test_private_images_are_found_wherever_the_dockerfile_names_them(shoal):
    dockerfile = (
        f"ARG V=1\nARG BASE={REGISTRY}/private/base:${{V}}\nFROM ${{BASE}} AS base-amd64\n"
        f"FROM base-${{TARGETARCH}}\nCOPY --from={PUBLIC} /bin/busybox /copy\nRUN echo $NAME > /out\n"
    )
    shoal.write({"Dockerfile": dockerfile})
    if not shoal.has_buildx:  # the three entries of Docker's browser login
        key = f"https://{REGISTRY}/v1/"
        log_in(
            shoal.directory / "config", {f"{key}access-token": "a", key: PASSWORD, f"{key}refresh-token": "r"}
        )
    assert shoal.output_of(shoal("build", "-q", ".")) == ["private/base:1"]


@pytest.fixture
def sshd(site) -> Iterator[str]:
    """An SSH server on the node. Provides a PATH whose `ssh` can log in there."""
    if not os.path.exists("/usr/sbin/sshd"):
        pytest.skip("needs sshd")
    directory = site.directory
    Path("/run/sshd").mkdir(exist_ok=True)
    (directory / "sshd_config").write_text(
        f"HostKey {directory}/key\nAuthorizedKeysFile {directory}/key.pub\nStrictModes no\nPidFile none\n"
        f"ListenAddress {site.node.address}\nForceCommand cd '{REPOSITORY}' && "
        f"exec {shlex.quote(sys.executable)} -m shoal.cli.main ${{SSH_ORIGINAL_COMMAND#shoal}}\n"
    )
    (directory / "bin").mkdir(exist_ok=True)
    options = f"-F /dev/null -i {directory}/key -oStrictHostKeyChecking=no -oUserKnownHostsFile=/dev/null -q"
    (directory / "bin" / "ssh").write_text(f'#!/bin/sh\nexec {shutil.which("ssh")} {options} "$@"\n')
    (directory / "bin" / "ssh").chmod(0o755)
    log = directory / f"sshd-{uuid.uuid4().hex}.log"
    server = site.node.host.start("/usr/sbin/sshd", "-De", "-f", f"{directory}/sshd_config", log=log)
    try:
        wait_until(lambda: "listening" in log.read_text(), what="sshd listens")
        yield f"{directory}/bin:{os.environ['PATH']}"
    finally:
        terminate_process(server)


@pytest.mark.parametrize("transport", [_soak("tls"), "ssh"])
def test_secrets_and_ssh_keys_reach_a_remote_build(shoal, site, sshd, transport):
    files = site.directory
    via = {
        "ssh": ("-H", f"ssh://{site.node.address}{site.node.socket}"),
        "tls": (
            *("-H", f"tcp://{site.node.address}:2376", "--tlsverify", f"--tlscacert={files}/ca.pem"),
            *(f"--tlscert={files}/cert.pem", f"--tlskey={files}/key.pem"),
        ),
    }[transport]
    shoal.write({"Dockerfile": f"{MOUNTS}COPY --from={PRIVATE} /bin/busybox /copy\n", "token": "one\n"})
    mounts = ("--secret", "id=file,src=token", "--secret", "id=variable", "--ssh", f"default={files}/key")
    image = shoal("build", "-q", *mounts, ".", via=via, PATH=sshd, variable="two\n")
    assert shoal.output_of(image) == ["one", "two", "ED25519"]


def test_up_builds_with_secrets_and_an_unchanged_build_restarts_nothing(shoal, site):
    compose = f"""
        services:
          web:
            build:
              secrets: [file, {{source: token, target: variable}}]
              ssh: [default={site.directory}/key]
              platforms: [linux/amd64]
            command: sleep 1000
            stop_grace_period: 0s
        secrets: {{file: {{file: ./a file}}, token: {{environment: TOKEN}}}}
    """
    dockerfile = f"{MOUNTS}COPY --from={PRIVATE} /bin/busybox /copy\n"
    shoal.write(
        {"compose.yaml": compose, "dockerfile": dockerfile, "a file": "one\n", ".env": 'TOKEN="two "'}
    )
    try:
        shoal("up", "-d")
        assert shoal("project", "exec", "web", "cat", "/out").split() == ["one", "two", "ED25519"]
        assert "restarts" not in shoal("up", "-d")

        shoal.write({"Dockerfile": f"FROM {PUBLIC}\nRUN echo by-hand > /out\n"})
        shoal("build", "-t", "app-web", ".")
        shoal("up", "-d", "--no-build")
        assert shoal("project", "exec", "web", "cat", "/out") == "by-hand"

        shoal.write({"Dockerfile": f"FROM {PUBLIC}\nRUN echo the $((6 * 7))nd cause; false\n"})
        assert "the 42nd cause" in shoal.run("up", "-d").stderr
    finally:
        shoal("down")


def test_git_repository_is_a_context(shoal, site):
    shoal.write(
        {
            "repo.git/sub/other.dockerfile": f"FROM {PUBLIC}\nCOPY word /out\n",
            "repo.git/sub/word": "from-git",
            "compose.yaml": "services: {web: {build: "
            "{context: 'git://127.0.0.1/repo.git#main', dockerfile: sub/other.dockerfile}}}",
        }
    )
    root = shoal.directory / "app"
    (root / "repo.git/word").write_text("from-git")
    git = ("git", "-C", str(root / "repo.git"), "-c", "user.name=a", "-c", "user.email=a@example.org")
    for command in (("init", "-qb", "main"), ("add", "."), ("commit", "-qm", "first")):
        run((*git, *command))
    daemon = Path(run(("git", "--exec-path")).strip(), "git-daemon")
    log = shoal.directory / "git.log"
    server = site.node.host.start(
        str(daemon), "--verbose", "--reuseaddr", "--export-all", f"--base-path={root}", log=log
    )
    try:
        wait_until(lambda: "Ready" in log.read_text(), what="git listens")
        shoal("project", "build")
    finally:
        terminate_process(server)
    assert shoal.output_of("app-web") == ["from-git"]


def test_running_ssh_agent_is_forwarded(shoal, site):
    shoal.write({"Dockerfile": "FROM localhost/ssh\nRUN --mount=type=ssh ssh-add -l > /out\n"})
    path = site.directory / f"agent-{shoal.has_buildx}"
    agent = site.laptop.start("ssh-agent", "-D", "-a", str(path), log=shoal.directory / "agent.log")
    try:
        wait_until(path.exists, what="the agent listens")
        run(("ssh-add", f"{site.directory}/key"), env={**os.environ, "SSH_AUTH_SOCK": str(path)})
        image = shoal("build", "-q", "--ssh", "default", ".", SSH_AUTH_SOCK=str(path))
    finally:
        terminate_process(agent)
    assert "(ED25519)" in shoal.output_of(image)


def test_git_deployment_builds_from_a_private_image_with_a_secret(shoal, site):
    # The manager builds with its own Docker configuration.
    shutil.copytree(shoal.directory / "config", site.directory / "root-config", dirs_exist_ok=True)
    repository = Repository(shoal.directory)
    repository.push(
        "First",
        compose__yaml="services: {web: {build: {secrets: [word]}, command: sleep 1000, stop_grace_period: 0s}}\n"
        "secrets: {word: {file: word}}",
        Dockerfile=f"FROM {PRIVATE}\nRUN --mount=type=secret,id=word cat /run/secrets/word > /out\n",
        word=f"buildx={shoal.has_buildx}",
    )
    with serve_repository(repository, host=site.laptop):
        site.node.shoal("up", "--git", f"{repository.url}#main:compose.yaml", "--project-name", "pushed")
        site.node.shoal("stack", "rm", "pushed")
    assert shoal.output_of("pushed-web") == [f"buildx={shoal.has_buildx}"]


def test_keys_that_need_buildx(shoal, site):
    compose = """
        services:
          base: {build: {context: base, secrets: [word]}}
          web:
            build:
              additional_contexts: {base: "service:base", assets: ./assets}
              cache_to: [type=inline]
              entitlements: [network.host]
              no_cache_filter: [final]
        secrets: {word: {file: assets/word}}
    """
    shoal.write(
        {
            "compose.yaml": compose,
            "base/Dockerfile": f"FROM {PUBLIC}\nRUN --mount=type=secret,id=word cat /run/secrets/word > /out\n",
            "assets/word": "asset\n",
            "Dockerfile": "FROM base AS final\nCOPY --from=assets word /\nRUN cat /word >> /out\n",
        }
    )
    result = shoal.run("project", "build", "web")
    if not shoal.has_buildx and "buildx plugin" in result.stderr:
        assert (result.returncode, len(result.stderr.splitlines())) == (1, 1)
    elif site.node.get("/version")["Version"].startswith("20."):
        assert "frontend.contexts" in result.stderr  # BuildKit 0.8 has no named contexts
    else:
        assert result.returncode == 0, result.stderr
        assert shoal.output_of("app-web") == ["asset", "asset"]


def check_out(shoal, code, services, files=()):
    """Return a client in another checkout, whose file `code` differs."""
    checkout = Client(shoal.site, shoal.directory / code, shoal.has_buildx)
    checkout.write({"code": code, "compose.yaml": json.dumps({"services": services}), **dict(files)})
    checkout.configure(logged_in=True)
    return checkout


def list_holds(site, *names):
    return [tag for name in names for tag in site.node.shoal("image", "ls", "-q", f"{name}:hold-*").split()]


IDLE = {"command": "sleep 1000", "stop_grace_period": "0s", "deploy": {"update_config": {"monitor": "1ms"}}}
BUILDERS = [pytest.param("1", id="buildkit"), _soak("0", id="classic")]


@pytest.mark.parametrize("buildkit", BUILDERS)
def test_concurrent_builds_deploy_their_own_results(shoal, site, buildkit):
    image = {**IDLE, "image": "localhost/shop"}
    services = {"web": {**image, "build": ".", "pull_policy": "build"}, "worker": image}
    # BuildKit shares the slow step, so that both builds end together.
    files = {"Dockerfile": "FROM localhost/ssh\nRUN sleep 3\nCOPY code /out\n"}
    checkouts = {name: check_out(shoal, name, services, files) for name in ("production", "staging")}

    def up(name, *flags):
        return checkouts[name]("up", "-d", "-p", name, *flags, DOCKER_BUILDKIT=buildkit)

    def observe(name):
        containers = site.node.shoal("container", "ls", "-qf", f"name={name}_").split()
        return {container: site.node.shoal("exec", container, "cat", "/out") for container in containers}

    try:
        with ThreadPoolExecutor() as pool:
            list(pool.map(up, checkouts))
        assert "Would build web, worker" in up("staging", "--dry-run").splitlines()
        before = {name: observe(name) for name in checkouts}
        assert {name: [*before[name].values()] for name in before} == {name: [name] * 2 for name in before}
        # The classic builder now has two cached results of the slow step, and may choose the other one.
        if buildkit == "1":
            up("staging")
        for name in checkouts:
            up(name, "--no-build")
        assert {name: observe(name) for name in checkouts} == before
        assert list_holds(site, "localhost/shop") == []
    finally:
        for name, checkout in checkouts.items():
            checkout("down", "-p", name)


@pytest.mark.parametrize("buildkit", BUILDERS)
def test_other_jobs_neither_replace_nor_remove_the_builds_of_a_slow_job(shoal, site, buildkit):
    services = {
        "base": {**IDLE, "image": "localhost/base", "pull_policy": "build", "build": {"dockerfile": "base"}},
        "gate": {**IDLE, "build": {"dockerfile": "gate", "network": "host", "no_cache": True}},
        "web": {**IDLE, "build": "."},
    }
    files = {
        "base": "FROM localhost/ssh\nCOPY code /out\n",
        "gate": "FROM localhost/ssh\nRUN busybox nc -l -p 7999\n",
        "Dockerfile": "ARG BASE=localhost/base\nFROM $BASE\nCOPY . /app\n",
        "Dockerfile.dockerignore": "gate",
    }
    slow = check_out(shoal, f"slow{buildkit}", services, files)
    fast = check_out(shoal, "fast", {"base": services["base"]}, files)
    up = ("up", "-d", "-p", "jobs")
    # Give the leader an image to clean up, and one whose tags it must leave alone.
    archive = busybox_archive(shoal.directory)
    for name in ("jobs-kept:1", f"jobs-old:{'0' * 12}"):
        site.node.import_image(name, archive, f"LABEL {STACK_LABEL}=jobs name={name}")
    site.node.shoal("tag", "jobs-kept:1", "jobs-kept:2")
    with ThreadPoolExecutor() as pool:
        job = pool.submit(slow, *up, DOCKER_BUILDKIT=buildkit)
        try:
            try:
                wait_until(lambda: job.done() or ":7999" in site.node.host.run("ss", "-ltn"), what="the gate")
                for version in "12":
                    fast.write({"code": f"fast {version} {buildkit}"})
                    fast(*up, DOCKER_BUILDKIT=buildkit)
                wait_until(lambda: not site.node.shoal("image", "ls", "-q", "jobs-old"), what="the cleanup")
                assert len(site.node.get("/images/jobs-kept:1/json")["RepoTags"]) == 2
            finally:
                connect = "import socket; socket.socket().connect_ex(('127.0.0.1', 7999))"
                site.node.host.run(sys.executable, "-c", connect)
            job.result()
            assert slow("project", "-p", "jobs", "exec", "base", "cat", "/out") == f"slow{buildkit}"
            output = slow("project", "-p", "jobs", "exec", "web", "sh", "-c", "cat /out /app/gate || true")
            assert output == f"slow{buildkit}"
            assert list_holds(site, "localhost/base", "jobs-web") == []
        finally:
            slow("down", "-p", "jobs")


def test_a_release_asks_the_engine_only_about_the_images_that_it_names(shoal, site):
    services = {"web": {**IDLE, "build": "."}, "other": {**IDLE, "image": "localhost/ssh"}}
    checkout = check_out(shoal, "v1", services, {"Dockerfile": "FROM localhost/ssh\nCOPY code /out\n"})
    try:
        checkout("up", "-d")
        checkout.write({"code": "v2"})
        with record_engine_requests(site.node) as requests:
            checkout("up", "-d")
        assert checkout("project", "exec", "web", "cat", "/out") == "v2"
    finally:
        checkout("down", "--rmi", "local")
    assert not [line for line in requests if re.search(r"GET \S*/images/json(?!\S*filters=)", line)]
    creation = next(index for index, line in enumerate(requests) if "/containers/create" in line)
    lookups = [line for line in requests[:creation] if re.search(r"/images/(app-web|sha256)\S*/json", line)]
    assert 1 <= len(lookups) <= 4, lookups  # the build, the plan, the commit and the worker
    assert not [line for line in requests if re.search(r"DELETE \S*/images/app-web:[0-9a-f]{12}\b", line)]


@contextmanager
def record_engine_requests(node):
    """Yield a list that afterward has the requests from dockerd's debug log, as METHOD TARGET."""
    (log,) = (node.folder / "data").glob("*/dockerd.log")
    requests, start = [], log.stat().st_size
    yield requests
    pattern = r'(?:Calling |method=)([A-Z]+) (?:module=api request-url=)?"?([^\s"]+)'
    requests += map(" ".join, re.findall(pattern, log.read_bytes()[start:].decode(errors="replace")))


def test_run_and_push_use_the_deployed_image_or_the_build_of_their_checkout(shoal, site):
    name = f"{REGISTRY}/private/notes"
    services = {"web": {**IDLE, "build": ".", "image": name, "pull_policy": "build"}}
    files = {"Dockerfile": "FROM localhost/ssh\nCOPY code /out\n"}
    mine, other = (check_out(shoal, code, services, files) for code in ("v1", "other"))

    def run_once():
        result = mine.run("project", "run", "web", "cat", "/out")
        assert result.returncode == 0, result.stderr
        return result.stdout, mentions(result.stderr, "differs", f"{name}:")

    try:
        mine("up", "-d")
        mine.write({"code": "rejected"})
        mine("up", "-d")
        mine("project", "build")
        mine("stack", "rollback", "app")
        assert run_once() == ("v1", False)

        mine.write({"code": "v2"})
        mine("project", "build")
        other("project", "build")
        assert len(list_holds(site, name)) == 2
        assert run_once() == ("v2", True)
        mine("project", "push")
        other("project", "build")
        mine("pull", name)
        assert mine.output_of(name) == ["v2"]
    finally:
        mine("down", "--rmi", "local")
    assert list_holds(site, name) == []


def test_build_step_is_the_first_choice_of_the_oom_killer(shoal):
    wait = "for _ in $(seq 300); do grep -x 1000 /proc/self/oom_score_adj >/out && break; sleep 0.1; done"
    shoal.write({"Dockerfile": f"FROM {PUBLIC}\nRUN {wait}\n"})
    assert shoal.output_of(shoal("build", "-q", ".")) == ["1000"]

    shoal.write({"Dockerfile": f"FROM {PUBLIC}\nRUN exit 137\n"})
    failed = shoal.run("build", ".")
    assert mentions(failed.stderr, "137")
    assert "out of memory" not in failed.stderr
