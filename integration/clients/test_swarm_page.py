"""The commands in docs/swarm.md print what the page shows, and a client outside the swarm sees their effect.

Only the image name, the addresses and the join token are substituted.
"""

import json
import os
import re
import shlex
from functools import partial

import pytest

from testkit import forked_cli
from testkit.cluster_rig import Cluster, start_all
from testkit.commands import CommandFailed, output
from testkit.transcripts import extract_page
from testkit.waits import is_listening, wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine]
IMAGE, NETWORK = "localhost/nginx:1.28", "10.214.0"
READ_ONLY = re.compile(r"curl |shoal \w+ (ls|services)\b")
"""Commands that a reader would repeat until the swarm has converged. All others run exactly once."""
SERVER = (
    "trap 'exit 0' TERM; echo '<title>Welcome to nginx!</title>' >/tmp/index.html; hostname >/tmp/id; "
    "httpd -f -p 80 -h /tmp & wait"
)


@pytest.fixture
def cluster(archive, tmp_path_factory):
    """Two daemons outside any swarm, with a busybox web server in place of nginx."""
    with Cluster("tutorial", tmp_path_factory.mktemp("tutorial"), network=NETWORK) as cluster:
        start_all(cluster.add("node1"), cluster.add("node2"))
        for node in cluster.daemons.values():
            node.import_image(IMAGE, archive, "ENV PATH=/bin", f"CMD {json.dumps(['sh', '-c', SERVER])}")
        yield cluster


def test_swarm_page(cluster, tmp_path):
    manager, _ = nodes = list(cluster.daemons.values())
    outside = cluster.client()
    page = extract_page("swarm.md", tmp_path, {"nginx:1.28": IMAGE, "10.0.0": NETWORK})

    def execute(step):
        node = cluster.daemons[step.host]
        program, *arguments = shlex.split(step.command)
        if program == "curl":
            return step.check_output(node.host.run(program, "-m", "5", *arguments))
        assert program == "shoal"
        environment = {"PATH": os.environ["PATH"], "HOME": str(tmp_path), "SHOAL_HOST": node.url}
        try:
            return step.check_output(output(forked_cli.shoal(*arguments, env=environment, cwd=tmp_path)))
        except CommandFailed as error:  # `init` and `join` can time out on a busy machine
            if "will continue in the background" not in error.output:
                raise
            return wait_until(lambda: get_state(node) == "active", what=step.command)

    def follow(steps):
        for step in steps:
            if READ_ONLY.match(step.command):
                wait_until(partial(execute, step), what=step.command)
            else:
                execute(step)

    def wait_for_replicas(node, port, count):
        seen = set()

        def have_all_responded():
            urls = [f"{node.address}:{port}/id"] * 8
            seen.update(outside.run("curl", "-sf", "--fail-early", "-m", "5", *urls).split())
            return len(seen) == count

        wait_until(have_all_responded, what=f"{count} replicas respond through {node.name}")

    init, *join = page.pop("Create a swarm")
    execute(init)
    token = wait_until(lambda: manager.get("/swarm")["JoinTokens"]["Worker"], what="node1 is a manager")
    follow(step._replace(command=step.command.replace("TOKEN", token)) for step in join)

    follow(page.pop("Create a service"))
    follow(page.pop("Deploy a stack"))
    for node in nodes:
        wait_for_replicas(node, 8080, 2)
        wait_for_replicas(node, 8081, 1)

    follow(page.pop("Clean up"))
    assert [get_state(node) for node in nodes] == ["inactive", "inactive"]
    wait_until(lambda: not any(list(node.task_containers()) for node in nodes), what="no containers remain")
    with outside.inside():
        wait_until(
            lambda: not any(is_listening((node.address, 8080)) for node in nodes), what="8080 is closed"
        )
    assert not page


def get_state(node):
    return node.get("/info")["Swarm"]["LocalNodeState"]
