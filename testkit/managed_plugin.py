"""Builds a managed volume and log plugin for `docker plugin create`.

All of its volumes are one directory of this machine, so it acts as shared storage for the test's engines.
"""

import json
from pathlib import Path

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
        "interface": {"socket": "driver.sock", "types": ["docker.volumedriver/1.0", "docker.logdriver/1.0"]},
    }
    (root.parent / "config.json").write_text(json.dumps(config))
    return root.parent
