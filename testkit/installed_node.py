"""Checks that an installed Shoal does its main job, with nothing from the checkout."""

import json

from testkit.commands import run
from testkit.netlab import Host
from testkit.ssh_host import SshHost
from testkit.waits import wait_until

_SERVE = ("/bin/httpd", "-f", "-h")


def check_services_and_stacks(manager: SshHost, image: str, visitor: Host) -> None:
    """Serve a replicated service and a stack with a secret, with the manager's own client and a BusyBox image."""
    web = {"image": image, "command": [*_SERVE, "/run/secrets"], "ports": ["8082:80"], "secrets": ["word"]}
    stack = {"services": {"web": web}, "secrets": {"word": {"file": "word"}}}
    manager.run("cd /tmp; echo swordfish >word; cat >stack.yml", json.dumps(stack).encode())
    manager.run("shoal stack deploy --detach --resolve-image never -c /tmp/stack.yml vault")
    options = "--detach --no-resolve-image --name hello --replicas 2 --publish 8081:80"
    manager.run(f"shoal service create {options} {image} {' '.join(_SERVE)} /etc")

    def fetch(port: int, path: str) -> str:
        return run(visitor.command("curl", "-sSf", "-m", "5", f"{manager.address}:{port}/{path}")).strip()

    assert wait_until(lambda: fetch(8082, "word"), what="the stack responds") == "swordfish"
    hostnames: set[str] = set()

    def have_both_responded() -> bool:
        hostnames.add(fetch(8081, "hostname"))
        return len(hostnames) == 2

    wait_until(have_both_responded, what="both replicas respond")
