"""An API with a migration, a worker and a scheduled job of one image, deployed with Docker's CLI.

Each process appends its name and its image's version to one log, from which the tests judge what has run.
"""

import json
import re
import socket
import threading
import time
from contextlib import contextmanager, suppress

from testkit.commands import run
from testkit.waits import wait_until

NAMES = ("api", "worker", "report")
MIGRATE = "sleep 1; read code < /state/code; echo migrated$$code-$$VERSION >> /state/log; exit $$code"
_UPDATE = re.compile(rb'"Name":"[a-z]+_(api|worker|report)"')


class DockerStack:
    def __init__(self, name, directory, node, archive):
        self.name, self._node, self._archive = name, node, archive
        self._state = directory / "state"
        self._state.mkdir()
        (self._state / "log").touch()

    def deploy(self, url, version, *flags, code=0, action="rollback", cli="docker", names=NAMES):
        """`code` is the migration's exit code."""
        image = f"localhost/{self.name}:{version}"
        if not self._node.engine("images", "-q", image):
            self._node.import_image(image, self._archive, "ENV PATH=/bin", f"ENV VERSION={version}")
        (self._state / "code").write_text(f"{code}\n")

        def build(name, then, **deploy):
            return {
                "image": image,
                "command": ["sh", "-c", f"echo {name}-$$VERSION >> /state/log; {then}"],
                "stop_grace_period": "0s",
                "volumes": [f"{self._state}:/state"],
                "deploy": {"placement": {"constraints": [f"node.hostname == {self._node.name}"]}, **deploy},
            }

        services = {
            "api": build(
                "api",
                "exec sleep 9999",
                update_config={"monitor": "1s", "failure_action": action},
                labels={"io.shoal.pre-start": f"sh -c '{MIGRATE}'"},
            ),
            "worker": build("worker", "exec sleep 9999", update_config={"monitor": "1s"}),
            "report": build(
                "report",
                "true",
                mode="replicated-job",
                restart_policy={"condition": "none"},
                labels={"io.shoal.schedule": "@every 3s"},
            ),
        }
        services = {name: services[name] for name in names}
        (path := self._state.parent / "stack.yml").write_text(json.dumps({"services": services}))
        return run((str(cli), "-H", url, "stack", "deploy", *flags, "-c", str(path), self.name), timeout=120)

    def read_log(self, version):
        lines = (self._state / "log").read_text().split()
        return [line.rpartition("-")[0] for line in lines if line.endswith(f"-{version}")]

    def check_released(self, version):
        wait_until(lambda: {*NAMES} <= {*self.read_log(version)}, what=f"version {version} runs")
        assert next(line for line in self.read_log(version) if line != "migrated1") == "migrated0"

    def check_kept(self, manager, version, *, instead_of):
        runs = self.read_log(version).count("report")
        wait_until(lambda: self.read_log(version).count("report") > runs, what="the old job runs")
        assert {*self.read_log(instead_of)} <= {"migrated1"}
        for name in ("api", "worker"):
            (task,) = manager.tasks(f"{self.name}_{name}")
            assert task["Spec"]["ContainerSpec"]["Image"] == f"localhost/{self.name}:{version}"


@contextmanager
def relay(daemon, path, before_update=lambda sent: time.sleep(1)):
    """Yield a URL for the daemon, and a list of the services that are sent through it.

    `before_update` is called with those that were sent before each further one, and stands for a slow registry.
    """

    def copy(source, target, sent=None):
        with suppress(OSError):
            while data := source.recv(65536):
                if sent is not None and (match := _UPDATE.search(data)):
                    if sent:
                        before_update(sent)
                    sent.append(match[1].decode())
                target.sendall(data)
        with suppress(OSError):
            target.shutdown(socket.SHUT_RDWR)

    def serve():
        with suppress(OSError):
            while True:
                client, _ = listener.accept()
                with client, socket.socket(socket.AF_UNIX) as upstream:
                    upstream.connect(str(daemon.socket))
                    responses = threading.Thread(target=copy, args=(upstream, client))
                    responses.start()
                    copy(client, upstream, order)
                    responses.join()

    order = []
    with socket.create_server(str(path), family=socket.AF_UNIX) as listener:
        thread = threading.Thread(target=serve)
        thread.start()
        try:
            yield f"unix://{path}", order
        finally:
            listener.shutdown(socket.SHUT_RDWR)
            thread.join()
            path.unlink()
