"""An automatic rollback restores the code of an application that mounts its checkout.

The laptop reaches the manager only over SSH, and shares no files with the nodes.
"""

import json
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from integration.apps.rig import Rig, start_rig
from integration.apps.test_acceptance import PORT, replace_in_file
from testkit import node_disk
from testkit.commands import run
from testkit.registry import REGISTRY
from testkit.sshd import SshClient, Sshd

pytestmark = [pytest.mark.root, pytest.mark.engine, pytest.mark.timeout(1200)]


@pytest.fixture
def rig() -> Iterator[Rig]:
    """A cluster whose nodes cannot see the directory `laptop`."""
    with tempfile.TemporaryDirectory(prefix="apps-") as name:
        directory = Path(name)
        program = node_disk.program(directory / "laptop", directory / "disks")
        with start_rig(
            "code", directory, ("python", "postgres", "rabbitmq"), workers=1, program=program
        ) as rig:
            yield rig


def test_previous_version_serves_after_a_syntax_error(rig: Rig) -> None:
    laptop = SshClient(rig.outside, rig.cluster.folder / "ssh")
    server = Sshd(rig.manager, laptop)
    checkout = rig.cluster.folder / "laptop/shop"
    code, orders = checkout / "app.py", []

    def shoal(*arguments: str, exit_code: int = 0) -> str:
        with laptop.start("-H", server.url, *arguments) as process:
            output = process.communicate()[0]
        assert process.returncode == exit_code, output
        return output

    def project(*arguments: str, exit_code: int = 0) -> str:
        return shoal("project", "-f", str(checkout / "compose.yaml"), *arguments, exit_code=exit_code)

    def check_version_and_order(version: str) -> None:
        """Each request is sent once: the application must serve as soon as the command has ended."""
        status, text = rig.request(PORT, "/")
        assert (status, json.loads(text)["version"]) == (200, version)
        orders.append(f"order {len(orders)}")
        assert rig.request(PORT, "/orders", f"item={orders[-1]}") == (201, "")
        assert json.loads(rig.request(PORT, "/orders")[1]) == {"rows": orders, "messages": orders}

    shutil.copytree(
        Path(__file__).with_name("webapp"), checkout, ignore=shutil.ignore_patterns("__pycache__")
    )
    replace_in_file(checkout / "compose.yaml", "    ports:", '    volumes: [".:/app"]\n    ports:')
    (checkout / ".env").write_text(f"REGISTRY={REGISTRY}\n")
    (checkout / ".gitignore").write_text(".env\n")
    git = ("git", "-C", str(checkout), "-c", "user.name=Ann", "-c", "user.email=ann@example.org")
    for command in (("init",), ("add", "--all"), ("commit", "--message", "first")):
        run((*git, *command))
    project("up", "-d")
    rig.fetch(PORT, "/")
    check_version_and_order("one")
    project("exec", "-T", "--user", "root", "web", "sh", "-c", "echo paid >/app/invoice")
    database = project("ps", "-q", "db")

    replace_in_file(code, 'VERSION = "one"', 'VERSION = "two')
    project("up", "-d", "--rollback-on-failure", exit_code=2)
    check_version_and_order("one")
    assert "SyntaxError" in shoal("service", "logs", "shop_web")

    # A new container also gets the previous code, although the checkout still has the error.
    project("restart", "web")
    rig.fetch(PORT, "/")
    check_version_and_order("one")

    replace_in_file(code, 'VERSION = "two', 'VERSION = "two"')
    project("up", "-d", "--rollback-on-failure")
    check_version_and_order("two")
    assert project("exec", "-T", "web", "cat", "/app/invoice") == "paid\n"
    assert project("ps", "-q", "db") == database
