"""`shoal` does with an engine's containers, images and volumes what Docker's client does, in its words and
with its exit codes.
"""

import json
import os
import re
import shlex
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from integration.proxy.conftest import CLIS, ROOT, Docker, Front
from testkit.forked_cli import shoal
from testkit.pseudo_terminal import Terminal

pytestmark = [pytest.mark.root, pytest.mark.engine]
LINES = """
ps
ps -aq --no-trunc
ps -a --filter name=cl- --format '{{.ID}} {{.Names}} {{.Image}} {{.Command}} {{.Ports}} {{.State}} {{.Label "a"}} {{.Mounts}}'
ps -n 1 --format '{{json .}}'
ps --filter bad
container ls -a --size --format '{{.Size}}'
port cl-web
port cl-web 80
port cl-web 81
diff cl-web
top cl-web -o pid,args
logs cl-said
logs --tail 1 cl-said
logs cl-nothere
inspect cl-web bb cl-volume cl-nothere
inspect -f '{{.State.Running}} {{.Config.Labels}} {{json .HostConfig.PortBindings}}' cl-web
container inspect -f {{.ID}} cl-web
image inspect -f '{{.Os}} {{.RepoTags}} {{json .Config.Env}}' bb
images -q
images --digests
images --no-trunc --format '{{.Repository}}:{{.Tag}} {{.ID}} {{.Size}}'
history --no-trunc bb
volume ls
volume ls -q --filter name=cl-
volume inspect -f '{{.Name}} {{.Driver}} {{.Labels}}' cl-volume
run --rm bb sh -c 'echo out; echo err >&2; exit 3'
run --rm bb nothere
run --rm bb /etc
run --rm --network nothere bb true
run --name cl-web bb true
run -p 80:a bb
run --bogus bb
exec cl-web sh -c 'exit 4'
exec cl-web nothere
stop cl-nothere cl-neither
rm cl-web
kill cl-said
rename cl-web cl-said
start cl-nothere
wait cl-said
tag bb BB
rmi nothere
volume rm cl-nothere
update cl-web
update --restart sometimes cl-web
commit cl-nothere
"""


class Client:
    """`shoal` on the socket that `docker` is on."""

    def __init__(self, socket: str) -> None:
        self.where = ("-H", f"unix://{socket}")

    def run(self, *words: str, stdin: bytes = b"") -> subprocess.CompletedProcess[bytes]:
        return shoal(*self.where, *words, stdin=stdin)

    def __call__(self, *words: str, stdin: bytes = b"") -> str:
        done = self.run(*words, stdin=stdin)
        assert done.returncode == 0, f"shoal {' '.join(words)}: {done.stderr.decode()}{done.stdout.decode()}"
        return done.stdout.decode().strip()

    def at_terminal(self, *words: str) -> Terminal:
        return Terminal([sys.executable, "-m", "shoal.cli.main", *self.where, *words], cwd=ROOT)


@pytest.fixture(scope="module")
def docker(front: Front) -> Docker:
    return Docker(CLIS["cli20"], front.socket)


@pytest.fixture(scope="module")
def client(front: Front, docker: Docker) -> Iterator[Client]:
    ours = Client(front.socket)
    ours("volume", "create", "--label", "x=y", "cl-volume")
    ours(
        "run",
        "-d",
        "--name",
        "cl-web",
        "-p",
        "80",
        "-p",
        "8081-8082:81-82",
        "-v",
        "cl-volume:/v",
        "-l",
        "a=b",
        "bb",
        "sleep",
        "1000",
    )
    assert ours("run", "--name", "cl-said", "bb", "sh", "-c", "echo one; echo two") == "one\ntwo"
    yield ours
    ours("rm", "-fv", "cl-web", "cl-said")
    ours("volume", "rm", "cl-volume")


@pytest.mark.parametrize("line", LINES.strip().splitlines())
def test_both_clients_say_the_same(client: Client, docker: Docker, line: str) -> None:
    theirs, ours = docker.run(*shlex.split(line)), client.run(*shlex.split(line))
    assert ours.returncode == theirs.returncode, (ours.stderr, theirs.stderr)
    assert bool(ours.stderr) == bool(theirs.stderr)
    told = [timeless(done.stdout.decode()) for done in (ours, theirs)]
    if line.startswith("port "):  # Docker's client has them in a new order each time
        told = [sorted(str(text).splitlines()) for text in told]
    assert told[0] == told[1]


def timeless(text: str) -> object:
    """Without how long ago things were, and with IPv6 addresses in brackets, as clients from 28 on have
    them.
    """
    try:
        found = json.loads(text)
    except ValueError:
        text = re.sub(
            r"(About an? )?(Less than a second|\d+ \w+|minute|hour)( ago)?", "T", text.replace(":::", "[::]:")
        )
        return re.sub(r" {2,}", "  ", text)
    if isinstance(found, dict):
        return {
            key: timeless(str(found[key]))
            for key in ("ID", "Names", "Image", "Command", "State", "Networks", "Size")
        }
    return filled(found)


def filled(value: object) -> object:
    """Without what is empty, and without what the older of the two speaks of alone: the clients ask in
    different versions of the API.
    """
    if isinstance(value, dict):
        kept = {
            key: filled(one)
            for key, one in value.items()
            if key not in ("ContainerConfig", "VirtualSize", "Descriptor", "ImageManifestDescriptor")
        }
        return {key: one for key, one in kept.items() if one not in (None, "", False, [], {})}
    return [filled(one) for one in value] if isinstance(value, list) else value


def heeds(pid: int, number: int) -> list[int]:
    """The threads that the kernel may give this signal to: only the first one wakes up for it."""
    blocked = {
        int(task.name): re.search(r"SigBlk:\s+(\w+)", (task / "status").read_text())
        for task in Path(f"/proc/{pid}/task").iterdir()
    }
    return [
        thread
        for thread, mask in blocked.items()
        if mask is not None and not int(mask[1], 16) >> (number - 1) & 1
    ]


def test_a_terminal_has_its_size_its_keys_and_its_program_s_exit_code(client: Client) -> None:
    with client.at_terminal("run", "-it", "--name", "cl-term", "bb", "sh") as terminal:
        terminal.until("# ").type("stty size\n").until("33 111").until("# ")
        terminal.type("\x10\x11")
        assert terminal.exit_code() == 0, "the keys left it"
    assert client("inspect", "-f", "{{.State.Running}}", "cl-term") == "true"
    with client.at_terminal("attach", "cl-term") as terminal:
        terminal.until("# ").type("exit 7\n")
        assert terminal.exit_code() == 7
    with client.at_terminal("start", "-ai", "cl-term") as terminal:
        terminal.until("# ")
        assert heeds(terminal.process.pid, signal.SIGTERM) == [terminal.process.pid]
        terminal.process.send_signal(signal.SIGTERM)
        assert terminal.exit_code() == 128 + signal.SIGTERM
        assert terminal.echoes, "the terminal is as it was before"
    client("rm", "-f", "cl-term")


def test_ctrl_c_is_the_program_s(client: Client) -> None:
    with client.at_terminal(
        "run", "--rm", "bb", "sh", "-c", "trap 'echo heard; exit 9' INT; echo on; while :; do sleep 0.1; done"
    ) as terminal:
        terminal.until("on").type("\x03").until("heard")
        assert terminal.exit_code() == 9


def test_input_is_piped_in_to_its_end(client: Client) -> None:
    content = os.urandom(300_000)
    assert client.run("run", "-i", "--rm", "bb", "cat", stdin=content).stdout == content


def test_trees_are_copied_as_docker_copies_them(client: Client, docker: Docker, tmp_path: Path) -> None:
    source = tmp_path / "source"
    (source / "deep").mkdir(parents=True)
    (source / "deep" / "näme with blanks").write_text("x" * 5000)
    (source / "deep" / "näme with blanks").chmod(0o4750)
    (source / "link").symlink_to("deep")
    os.chown(source / "link", 5, 6, follow_symlinks=False)
    listed = []
    for name, run in (("theirs", docker), ("ours", client)):
        client("exec", "cl-web", "mkdir", "-p", f"/{name}/there")
        for words in (
            (str(source), f"cl-web:/{name}/new"),
            (str(source), f"cl-web:/{name}/there"),
            (f"{source}/.", f"cl-web:/{name}/there"),
            (f"cl-web:/{name}/new", str(tmp_path / name)),
            (f"cl-web:/{name}/new/link", str(tmp_path / f"{name}-link")),
        ):
            run("cp", *words)
        inside = client(
            "exec",
            "cl-web",
            "sh",
            "-c",
            f"cd /{name} && find . | sort | while read -r one; do stat -c '%n %F %u %g %a %s' \"$one\"; done",
        )
        here = subprocess.run(
            ["find", ".", "-printf", "%P %y %u %m %s %l\n"],
            cwd=tmp_path / name,
            capture_output=True,
            text=True,
            check=True,
        )
        listed.append((inside, sorted(here.stdout.splitlines()), os.readlink(tmp_path / f"{name}-link")))
    assert listed[0] == listed[1]
    assert "näme with blanks" in listed[0][0]


WITH_ITS_PEAK = """
import re, runpy
from pathlib import Path
try:
    runpy.run_module("shoal.cli.main", run_name="__main__", alter_sys=True)
finally:
    Path("peak").write_text(re.search(r"VmHWM:\\s+(\\d+)", Path("/proc/self/status").read_text())[1])
"""
"""What the kernel tells a parent of its child's peak has the parent's own in it."""


@pytest.mark.soak
def test_much_is_copied_and_saved_in_little_memory(client: Client, tmp_path: Path) -> None:
    for number in range(10_000):
        file = tmp_path / "many" / str(number % 100) / str(number)
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(str(number))
    client("cp", str(tmp_path / "many"), "cl-web:/many")
    client("cp", "cl-web:/many", str(tmp_path / "back"))
    subprocess.run(("diff", "-r", tmp_path / "many", tmp_path / "back"), check=True)
    client("exec", "cl-web", "sh", "-c", "head -c 500000000 /dev/urandom > /big")
    client("commit", "cl-web", "cl/big")
    for words in (("save", "-o", "big.tar", "cl/big"), ("load", "-i", "big.tar")):
        command = (sys.executable, "-c", WITH_ITS_PEAK, *client.where, *words)
        subprocess.run(command, cwd=tmp_path, env={**os.environ, "PYTHONPATH": str(ROOT)}, check=True)
        assert int((tmp_path / "peak").read_text()) < 60_000, "KiB"
    client("rmi", "-f", "cl/big")


def test_images_go_through_an_archive_and_come_back(client: Client, tmp_path: Path) -> None:
    client("tag", "bb", "cl/saved:1")
    client("save", "-o", str(tmp_path / "images.tar"), "cl/saved:1")
    assert client("rmi", "cl/saved:1") == "Untagged: cl/saved:1"
    assert client("load", "-i", str(tmp_path / "images.tar")) == "Loaded image: cl/saved:1"
    client("export", "-o", str(tmp_path / "system.tar"), "cl-web")
    assert client("import", "-c", "ENV A=b", str(tmp_path / "system.tar"), "cl/imported").startswith(
        "sha256:"
    )
    assert client("run", "--rm", "--entrypoint", "/bin/sh", "cl/imported", "-c", "echo $A") == "b"
    client("rmi", "cl/saved:1", "cl/imported")
