"""`shoal swarm adopt save` has all of a running swarm of Docker's, its secrets byte for byte, and leaves it
as it was.
"""

import json
import shutil
import subprocess
import sys
import tarfile
from base64 import b64encode, urlsafe_b64encode
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import pytest

from bench.docker_swarm import DockerSwarm
from node_agent.host_tools.adoption.export_file import DecryptionKeys, decrypt_export
from node_agent.host_tools.adoption.old_swarm import OldSwarm
from node_agent.host_tools.adoption.swarm_reader import TEMP_SERVICE_NAME
from shoal_common.formats import age
from testkit.api_client import filtered, get, send_request
from testkit.cluster_rig import REPOSITORY
from testkit.images import FOREVER
from testkit.netlab import Engine, Lab
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine]
PASSPHRASE = "correct horse"
SECRETS = {
    "plain": b"s3cret\n",
    "bytes": bytes(range(256)) * 1953,
    "template": b'for {{.Service.Name}} with {{secret "password"}}',
    "unused": b"{{not a template}}",
}
AUTH = urlsafe_b64encode(b'{"username":"ann","password":"w0rd"}').decode()


def post(engine: Engine, target: str, body: object, **headers: str) -> str:
    """The id of what was made."""
    answer = send_request(engine, "POST", target, body, headers=headers)
    assert answer.status == 201, answer.message
    return str(answer.body["ID"])


@pytest.fixture(scope="module")
def swarm(archive: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[DockerSwarm]:
    """A manager and a worker.

    The worker has a task with a secret and credentials; the manager's smallest image has nothing in it.
    """
    folder = tmp_path_factory.mktemp("save")
    with Lab("save") as lab:
        made = DockerSwarm(lab, folder, "10.97.0", archive=archive, image="lab", workers=1)
        manager, worker = made.nodes.values()
        with tarfile.open(folder / "nothing.tar", "w"):
            pass
        manager.docker("import", str(folder / "nothing.tar"), "nothing")
        ids = {}
        for name, data in SECRETS.items():
            kind = {"Templating": {"Name": "golang"}} if name == "template" else {}
            ids[name] = post(
                manager, "/secrets/create", {"Name": name, "Data": b64encode(data).decode(), **kind}
            )
        file = {"Name": "key", "UID": "0", "GID": "0", "Mode": 0o400}
        container = {
            "Image": get(worker, "/images/lab/json")["Id"],
            "Command": FOREVER,
            "Secrets": [{"SecretID": ids["plain"], "SecretName": "plain", "File": file}],
        }
        there = {"Constraints": [f"node.id=={made.node_id('dw1')}"]}
        post(
            manager,
            "/services/create",
            {"Name": "web", "TaskTemplate": {"ContainerSpec": container, "Placement": there}},
            **{"X-Registry-Auth": AUTH},
        )
        wait_until(lambda: get(manager, "/tasks")[0]["Status"]["State"] == "running", what="its task runs")
        wait_until(
            lambda: get(manager, "/networks/docker_gwbridge"), what="the network that Docker makes last"
        )
        yield made


def command(engine: Engine) -> tuple[str, ...]:
    """Shoal's daemon on that host."""
    file = engine.folder / "shoal.json"
    file.write_text(json.dumps({"engine": f"unix://{engine.socket}", "data-root": f"{engine.folder}/shoal"}))
    return engine.host.command(sys.executable, "-m", "node_agent.main", "--config-file", str(file))


class Saver:
    """The command, on the manager."""

    def __init__(self, swarm: DockerSwarm, folder: Path) -> None:
        self.file, self._passphrase, way = folder / "swarm.saved", folder / "passphrase", folder / "way"
        self._passphrase.write_text(PASSPHRASE + "\n")
        way.write_text(
            f'#!/bin/sh\nshift\nexec {" ".join(command(swarm.nodes["dw1"]))} "$@"\n'
        )  # in place of ssh; without the word `shoald`
        way.chmod(0o755)
        (manager,) = swarm.managers
        flags = (
            "--from",
            f"unix://{manager.socket}",
            "--remote-shell",
            str(way),
            "--passphrase-file",
            str(self._passphrase),
        )
        self.command = (*command(manager), "adopt", "save", str(self.file), *flags)

    def save(self) -> OldSwarm:
        done = subprocess.run(self.command, capture_output=True, text=True, check=False, cwd=REPOSITORY)
        assert (done.returncode, "Warning" in done.stderr) == (0, False), done.stderr
        return decrypt_export("it", self.file.read_bytes(), DecryptionKeys(passphrase=lambda: PASSPHRASE))


@pytest.fixture
def saver(swarm: DockerSwarm, tmp_path: Path) -> Saver:
    return Saver(swarm, tmp_path)


def state(swarm: DockerSwarm) -> Mapping[str, Any]:
    """All that is there, with versions and times."""
    (manager,) = swarm.managers
    kinds = ("swarm", "nodes", "services", "tasks", "networks", "secrets", "configs")
    local = ("containers/json?all=1", "images/json?all=1", "volumes")
    found = {kind: get(manager, f"/{kind}") for kind in kinds}
    found |= {
        f"{name} {kind}": get(engine, f"/{kind}") for name, engine in swarm.nodes.items() for kind in local
    }
    for name, rows in found.items():
        if name.endswith("containers/json?all=1"):
            for row in rows:
                del row["Status"]  # since when it runs
        if isinstance(rows, list):
            rows.sort(key=lambda row: str(row.get("Id") or row.get("ID")))
    return found


def data(saved: OldSwarm) -> Mapping[str, bytes]:
    return {secret["Spec"]["Name"]: saved.secrets_data[secret["ID"]] for secret in saved.secrets}


@pytest.mark.soak
def test_all_is_saved_and_nothing_changes_also_after_one_that_was_killed(
    swarm: DockerSwarm, saver: Saver
) -> None:
    before, (manager,) = state(swarm), swarm.managers
    with subprocess.Popen(saver.command, cwd=REPOSITORY, stderr=subprocess.DEVNULL) as process:
        wait_until(
            lambda: get(manager, filtered("/tasks", service=[TEMP_SERVICE_NAME])),
            what="the task that is given the secrets",
        )
        process.kill()
    assert [one["Spec"]["Name"] for one in get(manager, filtered("/configs", name=[TEMP_SERVICE_NAME]))] == [
        TEMP_SERVICE_NAME
    ]
    assert not saver.file.exists()

    saved = saver.save()
    assert data(saved) == SECRETS
    assert list(saved.registry_auths.values()) == [AUTH]
    assert [one["Spec"]["Name"] for one in saved.services] == ["web"]
    assert state(swarm) == before


@pytest.mark.soak
@pytest.mark.skipif(shutil.which("age") is None, reason="needs age")
def test_export_is_encrypted_to_the_recipient(saver: Saver, tmp_path: Path) -> None:
    key = age.generate_identity()
    (tmp_path / "key").write_text(key)
    subprocess.run(
        (*saver.command[:-2], "--recipient", age.derive_recipient(key)), check=True, cwd=REPOSITORY
    )
    keys = DecryptionKeys(passphrase=str, identities=[str(tmp_path / "key")])
    assert data(decrypt_export("it", saver.file.read_bytes(), keys)) == SECRETS


@pytest.mark.soak
def test_a_manager_that_takes_no_tasks_has_another_node_take_it(swarm: DockerSwarm, saver: Saver) -> None:
    (manager,) = swarm.managers
    manager.docker("node", "update", "--availability", "drain", swarm.node_id("dm1"))
    assert data(saver.save()) == SECRETS
