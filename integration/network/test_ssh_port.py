"""A service never takes the port of the host's SSH server, whether or not the server is running."""

import socket
from pathlib import Path

import pytest

from testkit import node_disk
from testkit.cluster_rig import Cluster
from testkit.engine_choice import skip_without_dockerd
from testkit.netlab import engine_skip_reason, terminate_process
from testkit.waits import wait_until

SSHD = "/usr/sbin/sshd"
SERVER = ("shoal-lab", "nc", "-ll", "-p", "22", "-e", "echo", "task")


@pytest.mark.parametrize("without", ["", pytest.param("net_admin", marks=pytest.mark.soak)])
def test_ssh_port_is_left_free_until_the_server_moves(tmp_path_factory, archive, without):
    if reason := engine_skip_reason() or ("" if Path(SSHD).exists() else "needs sshd"):
        pytest.skip(reason)
    skip_without_dockerd()  # a lab's containerd can't see the mounts of a daemon with its own /etc/ssh
    Path("/run/sshd").mkdir(exist_ok=True)
    tmp_path = tmp_path_factory.mktemp("ssh")
    program = node_disk.program(Path("/etc/ssh"), tmp_path / "etc")
    config, key = tmp_path / "etc/m1/sshd_config", tmp_path / "key"
    with Cluster("sshport", tmp_path, program=program) as cluster:
        node = cluster.bring_up(managers=1, workers=0, archive=archive, without=without)
        client = cluster.client()
        client.run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", str(key))

        def expect(port, greeting, server=None):
            def is_greeted():
                if server is not None and server.poll() is not None:
                    pytest.fail((tmp_path / "sshd.log").read_text())
                with client.inside(), socket.create_connection((node.address, port), 5) as connection:
                    return connection.recv(4) == greeting

            wait_until(is_greeted, what=f"port {port} responds with {greeting}")

        def start_sshd(port, *options):
            command = (SSHD, "-De", "-f", str(config), "-h", str(key), "-oPidFile=none", *options)
            process = node.host.start(*command, log=tmp_path / "sshd.log")
            expect(port, b"SSH-", process)
            return process

        def create(name, *ports):
            flags = ("-d", "--no-resolve-image", "--restart-condition=none", "--stop-grace-period=0s")
            node.shoal("service", "create", *flags, "--name", name, *(f"-p{port}" for port in ports), *SERVER)

        # The server has never run, as early in a boot.
        config.write_text("Port 22\n")
        create("direct", "mode=host,published=22,target=22")
        wait_until(
            lambda: "SSH server" in node.shoal("service", "ps", "--no-trunc", "direct"), what="rejected"
        )
        node.remove_services()
        create("git", "22:22", "2022:22")
        expect(2022, b"task")
        (problem,) = wait_until(lambda: node.problems("port_conflict"), what="the conflict is reported")
        assert "SSH server" in str(problem)
        assert "Stop" not in str(problem)
        terminate_process(start_sshd(22))

        # The server moves to a published port, and to one that only its command line names.
        config.write_text("Port 2022\n")
        sshd = start_sshd(2200, "-p2200")
        create("other", "2200:22", "2100:22")
        # A periodic repair can release port 22 earlier. Only the new port shows that the node saw the server.
        expect(2100, b"task")
        expect(22, b"task")
        terminate_process(sshd)
        node.stop()
        node.start(without=without)
        wait_until(lambda: node.get("/services"), what="the manager is back")
        create("later", "2300:22")
        expect(2300, b"task")
        start_sshd(2200, "-p2200")
        start_sshd(2022)
