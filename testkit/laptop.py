"""A user's computer on a lab host: the client as installed on macOS, and its own SSH configuration."""

import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

from packaging.requirements import Requirement

from testkit import without_linux
from testkit.cluster_rig import REPOSITORY
from testkit.commands import run
from testkit.netlab import Host
from testkit.python_archive import build_once, write_python_downloads


def _build_wheels(directory: Path) -> None:
    source = directory / "source"
    names = run(("git", "-C", str(REPOSITORY), "ls-files", "-z", "-co", "--exclude-standard")).split("\0")
    for name in (
        *names,
        *(str(path.relative_to(REPOSITORY)) for path in REPOSITORY.glob("shoal/console/vendor/*")),
    ):
        if (REPOSITORY / name).is_file():
            (source / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(REPOSITORY / name, source / name)
    options = ("--quiet", "-c", str(source / "constraints.txt"), "-w", str(directory))
    run((sys.executable, "-m", "pip", "wheel", *options, str(source), "uv"), timeout=900)
    # Everything that the servers get must come from the installed files.
    shutil.rmtree(source)


def install_client(directory: Path) -> tuple[Path, Path]:
    """Install the client as on macOS. Return its venv, and the wheels and the Python that the servers need."""
    built, wheels, venv = build_once("wheels", _build_wheels), directory / "wheels", directory / "venv"
    shutil.copytree(built, wheels, ignore=shutil.ignore_patterns("shoal-*"))
    write_python_downloads(wheels, seen_as=Path("/opt/wheels"))
    requirements = map(
        Requirement, tomllib.loads((REPOSITORY / "pyproject.toml").read_text())["project"]["dependencies"]
    )
    on_macos = [
        item.name
        for item in requirements
        if not item.marker or item.marker.evaluate({"sys_platform": "darwin"})
    ]
    run((sys.executable, "-m", "venv", "--without-pip", str(venv)))
    install = (
        sys.executable,
        "-m",
        "uv",
        "pip",
        "install",
        "--no-cache",
        "--python",
        str(venv),
        "--no-index",
    )
    run((*install, "-f", str(wheels), *on_macos), timeout=900)
    run((*install, "--no-deps", str(next(built.glob("shoal-*.whl")))), timeout=900)
    (directory / "macos").mkdir()
    shutil.copy(without_linux.__file__, directory / "macos/sitecustomize.py")
    return venv, wheels


class Laptop:
    """Runs the programs in `venv`, in the directory `app`. `key` is the private SSH key for all servers."""

    def __init__(self, host: Host, directory: Path, venv: Path, key: Path) -> None:
        self.host, self.directory, self.venv = host, directory, venv
        (directory / "app").mkdir()
        (directory / "bin").mkdir()
        (directory / "ssh_config").write_text(
            f"IdentityFile {key}\nUserKnownHostsFile {directory}/known_hosts\nStrictHostKeyChecking yes\n"
        )
        # ssh does not look for its configuration in $HOME.
        ssh = f'#!/bin/sh\necho "$@" >>{directory}/ssh.log\nexec {shutil.which("ssh")} -F {directory}/ssh_config "$@"\n'
        (directory / "bin/ssh").write_text(ssh)
        (directory / "bin/ssh").chmod(0o755)

    def trust(self, *addresses: str, host_key: str) -> None:
        with (self.directory / "known_hosts").open("a") as file:
            file.write(f"{','.join(addresses)} {host_key}")

    def add_alias(self, name: str, address: str) -> None:
        with (self.directory / "ssh_config").open("a") as file:
            file.write(f"Host {name}\n HostName {address}\n User root\n")

    def build_command(self, *args: str, program: str = "shoal", config: str = "docker") -> tuple[str, ...]:
        environment = {
            "PATH": f"{self.directory}/bin:/usr/bin:/bin",
            "HOME": str(self.directory),
            "DOCKER_CONFIG": str(self.directory / config),
            "PYTHONPATH": str(self.directory / "macos"),
        }
        variables = (f"{name}={value}" for name, value in environment.items())
        return self.host.command("env", "-i", *variables, str(self.venv / "bin" / program), *args)

    def start(self, *args: str, **options: str) -> subprocess.Popen[str]:
        return subprocess.Popen(
            self.build_command(*args, **options),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            cwd=self.directory / "app",
            start_new_session=True,
        )

    def __call__(self, *args: str, status: int = 0, **options: str) -> str:
        """Run a command, print its output as it arrives, and return it."""
        print(f"$ shoal {' '.join(args)}", flush=True)
        output = ""
        with self.start(*args, **options) as process:
            for line in process.stdout or ():
                print(line, end="", flush=True)
                output += line
        assert process.returncode == status, output
        return output

    def fetch(self, *args: str) -> str:
        return run(self.host.command("curl", "-sSf", "-m", "5", *args))
