"""`cluster upgrade --dry-run` derives the upgrade steps from a daemon of the previous release.

The upgraded manager then confirms what the steps have predicted, and their commands work.
"""

import json
import re

import pytest

from testkit.api_client import send_request
from testkit.cluster_rig import Cluster
from testkit.commands import CommandFailed
from testkit.images import FOREVER
from testkit.releases import PREVIOUS_RELEASE, extract_release, run_own_client, upgrade_stopped
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine, pytest.mark.soak]
IMAGE = "localhost/app:1"
IDLE = {"image": IMAGE, "command": "sleep 100000", "stop_grace_period": "0s"}
PROJECT = {"services": {"default": IDLE, "stated": IDLE | {"restart": "no"}}}
REMOTE = "src=media,dst=/media,volume-opt=type=tmpfs,volume-opt=device=tmpfs"
SERVICES = {
    "uploads": ("--mount", "src=uploads,dst=/tmp"),
    "files": ("--mount", "src=files,dst=/files"),
    "once": ("--restart-condition", "none"),
    "php": ("--replicas", "2", "--mount", "src=socket,dst=/var/lib/mysql"),
    "media": ("--mount", REMOTE),
    "agent": ("--mode", "global", "--mount", "src=spool,dst=/spool"),
    "shop_web": ("--label", "com.docker.stack.namespace=shop", "--web", "shop.test=80"),
}


def list_steps(manager):
    """Return the objects by step. The command fails, because the daemon runs from a source tree."""
    try:
        output = manager.shoal("cluster", "upgrade", "--dry-run")
    except CommandFailed as error:
        output = error.output
    print(output)
    steps = re.findall(r"^  Step \d+: (.*)\n((?:    .*\n)+)", output, re.MULTILINE)
    assert bool(steps) == ("CHANGELOG.md" in output)
    return {title: re.findall(r"^ {6}(.*)", text, re.MULTILINE) for title, text in steps}


def test_the_steps_name_what_the_upgrade_changes(tmp_path, tmp_path_factory, archive):
    source = extract_release(PREVIOUS_RELEASE, tmp_path / "old")
    with Cluster("steps", tmp_path_factory.mktemp("steps"), source=source) as cluster:
        manager = cluster.bring_up(managers=1, workers=0, archive=archive, image=IMAGE)

        def old(*arguments):
            return run_own_client(manager, *arguments, cwd=tmp_path)

        create = ("service", "create", "--detach", "--no-resolve-image", "--stop-grace-period", "0s")
        for name, flags in SERVICES.items():
            manager.shoal(*create, "--name", name, *flags, IMAGE, *FOREVER)
        for name in ("traefik", "valkey"):
            arguments = ("--appendonly", "yes") if name == "valkey" else ()
            old(*create, "--name", name, "--replicas", "0", f"localhost/{name}:1", *arguments)
        (tmp_path / "compose.yaml").write_text(json.dumps(PROJECT))
        old("-p", "site", "up", "-d")
        for name in ("uploads", "files", "once", "media", "agent"):
            manager.wait_running(name, 1)
        old("team", "create", "shop", "--stack", "shop")
        old("team", "add", "shop", "group:developers", "--role", "deploy")
        old(
            "swarm",
            "update",
            "--traefik-labels",
            "--snapshot-every",
            "1h",
            "--snapshot-to",
            tmp_path / "snaps",
        )
        (tmp_path / "keys").write_text("RESTIC_PASSWORD=steps\n")
        files = ("--credentials", "keys", "--recovery-file", "recovery")
        old("cluster", "backup", "enable", tmp_path / "backups", *files)
        swarm = manager.get("/swarm")
        spec = swarm["Spec"] | {"TaskDefaults": {"LogDriver": {"Name": "local"}}}
        send_request(manager, "POST", f"/swarm/update?version={swarm['Version']['Index']}", spec)
        old("swarm", "update", "--autolock")

        assert list_steps(manager) == {
            "Label data in temporary directories": ["uploads: uploads at /tmp"],
            "Let servers return after a reboot": ["once", "site_stated"],
            "Check the directories of databases": ["php: socket at /var/lib/mysql"],
            "Encrypt scheduled snapshots": [str(tmp_path / "snaps")],
            "Check a replaced Traefik": ["traefik"],
            "Check the default log driver": ["local"],
            "Export databases that have no volume": ["valkey"],
            "Check cluster backups": ["media", "spool"],
            "Keep HTTP/2 where a site needs it": ["shop_web: shop.test"],
            "Turn off visits that have side effects": ["shop_web: shop.test"],
            "Give teams their local images": ["shop"],
            "Tell the members of SSO groups": ["shop: group:developers"],
        }

        old("swarm", "update", "--autolock=false")
        upgrade_stopped(manager)
        assert list_steps(manager) == {}
        for name in ("uploads", "files"):
            is_temporary = "temporary files" in manager.shoal("service", "inspect", "--pretty", name)
            assert is_temporary == (name == "uploads")
        manager.shoal("swarm", "update", "--log-driver", "")
        assert not manager.get("/swarm")["Spec"]["TaskDefaults"].get("LogDriver")
        manager.shoal("volume", "backup", "--schedule", "off", "media")
        wait_until(
            lambda: manager.get("/shoal/cluster/backup")["NotCovered"] == {"media": "backups are turned off"},
            what="the backups cover all other volumes",
        )
