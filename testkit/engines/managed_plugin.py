"""Builds a managed volume and log plugin for `docker plugin create`.

All of its volumes are one directory of this machine, so it acts as shared storage for the test's engines.
A volume for which the test has made a subdirectory gets that instead.
Like a cloud disk, the volume named `disk` can be mounted on only one of them at a time.
"""

import json
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from testkit.api_client import get
from testkit.commands import run
from testkit.images import python_archive


def build_plugin(directory: Path, storage: Path) -> Path:
    root = directory / "plugin" / "rootfs"
    root.mkdir(parents=True)
    archive = python_archive(directory, Path(__file__).with_name("plugin_server.py"))
    run(("tar", "-C", str(root), "-xf", str(archive)))
    (root / "storage").symlink_to(storage)  # the engine follows it on the host
    config = {
        "entrypoint": ["/bin/python", "/server.py"],
        "mounts": [{"source": str(storage), "destination": "/shared", "type": "bind", "options": ["rbind"]}],
        "interface": {"socket": "driver.sock", "types": ["docker.volumedriver/1.0", "docker.logdriver/1.0"]},
    }
    (root.parent / "config.json").write_text(json.dumps(config))
    return root.parent


@contextmanager
def created_plugin(socket: Path, name: str, source: Path) -> Iterator[None]:
    """Create a disabled plugin, and afterwards remove its socket directory, which ignores `--exec-root`."""
    run(("docker", "-H", f"unix://{socket}", "plugin", "create", name, str(source)))
    plugin_id = get(socket, f"/plugins/{name}/json")["Id"]
    try:
        yield
    finally:
        shutil.rmtree(Path("/run/docker/plugins", plugin_id), ignore_errors=True)
