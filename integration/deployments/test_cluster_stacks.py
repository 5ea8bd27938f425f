"""A stack is refused as a whole, in the same words by a dry run and by the deploy, and nothing of it is left
behind.
"""

from collections.abc import Callable
from pathlib import Path

import pytest

from testkit.api_client import filtered
from testkit.assertions import mentions
from testkit.cluster_rig import Daemon
from testkit.commands import CommandFailed

pytestmark = [pytest.mark.root, pytest.mark.engine]
IMAGE = "shoal-lab"
Refusals = Callable[[str, str], set[str]]


@pytest.fixture
def refusals(manager: Daemon, tmp_path: Path) -> Refusals:
    """What each of the three commands ends with, for a stack of this name; it has to be 1 each time."""

    def ask(stack: str, text: str) -> set[str]:
        file = tmp_path / "stack.yml"
        file.write_text(text)
        said = set()
        for verb in (("deploy", "--dry-run"), ("diff",), ("deploy",)):
            with pytest.raises(CommandFailed) as failed:
                manager.shoal("stack", *verb, "--resolve-image=never", "-c", str(file), stack)
            assert failed.value.status == 1
            said.add(failed.value.output.splitlines()[0])
        return said

    return ask


def left(manager: Daemon) -> list[str]:
    kinds = ("services", "networks", "secrets", "configs")
    return [
        str(one)
        for kind in kinds
        for one in manager.get(filtered(f"/{kind}", label=["com.docker.stack.namespace"]))
    ]


def test_a_refused_stack_leaves_nothing_behind(manager: Daemon, refusals: Refusals) -> None:
    (said,) = refusals("s" * 31, f"services: {{{'w' * 200}: {{image: {IMAGE}}}}}")
    assert "name must be 63 characters or fewer" in said
    (said,) = refusals(
        "shop",
        f"services: {{web: {{image: {IMAGE}, networks: [proxy]}}}}\nnetworks: {{proxy: {{external: true}}}}",
    )
    assert said.startswith('network "proxy" is declared as external, but could not be found')
    (said,) = refusals(
        "shop",
        f"services: {{web: {{image: {IMAGE}, secrets: [token]}}}}\nsecrets: {{token: {{external: true}}}}",
    )
    assert "secret not found: token" in said
    ports = "ports: ['8097:80']"
    (said,) = refusals(
        "shop", f"services: {{a: {{image: {IMAGE}, {ports}}}, b: {{image: {IMAGE}, {ports}}}}}"
    )
    assert said.startswith(
        "failed to create service shop_b: Error response from daemon: port '8097' is already in use"
    )
    manager.engine("network", "create", "shop_default")
    try:
        (said,) = refusals("shop", f"services: {{web: {{image: {IMAGE}}}}}")
    finally:
        manager.engine("network", "rm", "shop_default")
    assert mentions(said, "shop_default", "already exists", "engine")
    assert left(manager) == []


def test_a_network_that_goes_by_two_keys_carries_the_service_once(manager: Daemon, tmp_path: Path) -> None:
    file = tmp_path / "stack.yml"
    quick = "stop_grace_period: 0s, deploy: {update_config: {monitor: 100ms}}"
    web = f"web: {{image: {IMAGE}, command: sleep 1000, {quick}, networks: [default, app]}}"
    file.write_text(f"services: {{{web}}}\nnetworks: {{default: {{name: app}}, app: {{name: app}}}}")
    words = ("--resolve-image=never", "-c", str(file), "two")
    manager.shoal("stack", "deploy", "--detach=false", "--quiet", *words)
    assert len(manager.tasks("two_web")[0]["NetworksAttachments"]) == 1
    assert "0 to create, 0 to update" in manager.shoal("stack", "diff", "--exit-code", *words)
    manager.shoal("stack", "rm", "two")
