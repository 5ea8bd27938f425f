"""The migration of a swarm with public addresses offers WireGuard, and can still be undone."""

import shutil
from functools import partial

import pytest

from testkit.adoption_rig import AdoptionLab
from testkit.api_client import get
from testkit.packet_capture import PacketCapture
from testkit.pseudo_terminal import Terminal
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine, pytest.mark.soak]
CARD = "4111-1111-1111-1111"
SERVER = f"mkdir /www; echo {CARD} >/www/index.html; exec httpd -f -h /www"


def is_traffic_readable(lab: AdoptionLab) -> bool:
    def request() -> bool:
        client = lab.run_docker("ps", "-q", "--filter", "name=on-n1").strip()
        script = "timeout 3 wget -qO- on-n2 || true"
        return bool(client) and CARD in lab.run_docker("exec", client, "sh", "-c", script)

    with PacketCapture(lab.lab) as capture:
        wait_until(request, what="a response from the other node", every=1)
    assert capture.frames
    return bool(capture.saw(CARD.encode()))


def is_in_mesh(lab: AdoptionLab) -> bool:
    status = get(lab.get_socket_path("n1"), "/shoal/status")
    codes = {item["Code"] for item in (*status["Troubles"], *status["Notes"])}
    return codes.isdisjoint({"traffic_unencrypted", "wireguard_migration_pending"})


def test_the_offer_encrypts_the_adopted_tasks_and_undo_frees_swarms_port(tmp_path_factory) -> None:
    if shutil.which("wireguard-go") is None:
        pytest.skip("needs wireguard-go, as not every kernel has WireGuard")
    with AdoptionLab(
        "open", tmp_path_factory.mktemp("open"), nodes=2, managers=1, network="203.0.113"
    ) as lab:
        lab.run_docker("network", "create", "-d", "overlay", "back")
        for name in lab.names:
            flags = ("--name", f"on-{name}", "--constraint", f"node.hostname=={name}", "--network", "back")
            flags += ("--endpoint-mode", "dnsrr", "--init", "--no-resolve-image")
            lab.run_docker("service", "create", "-d", *flags, "lab", "sh", "-c", SERVER)
        assert is_traffic_readable(lab)
        assert "WireGuard" in lab.adopt("plan")

        with Terminal(lab.build_adopt_command("run")) as terminal:
            assert terminal.until("[y/N]").type("y\n").exit_code() == 0, terminal.shown
        wait_until(partial(is_in_mesh, lab), what="the nodes use the mesh", every=1)
        assert not is_traffic_readable(lab)

        lab.adopt("undo", "-y")
        assert is_traffic_readable(lab)
        for engine in lab.engines.values():
            assert "dockerd" in engine.host.run("ss", "-Hulnp", "sport = 7946")
