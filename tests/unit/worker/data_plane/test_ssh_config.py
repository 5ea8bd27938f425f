"""The SSH ports are found in each of the places where administrators set them."""

import pytest

from worker.data_plane.ssh_config import read_service_listeners, read_socket_listeners

CONFIG = "etc/ssh/sshd_config"
INSTALLED = {
    "usr/sbin/sshd": "",
    CONFIG: "Include /etc/ssh/sshd_config.d/*.conf\n#Port 23\n",
    "lib/systemd/system/ssh.socket": "[Socket]\nListenStream=0.0.0.0:22\nListenStream=[::]:22",
    "lib/systemd/system/ssh.service": "EnvironmentFile=-/etc/default/ssh\nExecStart=/usr/sbin/sshd -D $SSHD_OPTS",
}
SERVICE = {"etc/systemd/system/multi-user.target.wants/ssh.service": ""}
SOCKET = {"etc/systemd/system/sockets.target.wants/ssh.socket": ""}
MOVED = "ListenStream=\nListenStream=2222"


def find(root, files):
    for name, content in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(content)
    sockets = read_socket_listeners(root)
    listeners = sockets | read_service_listeners(root, is_port_known=bool(sockets))
    return " ".join(f"{address}:{port}" for address, port in sorted(listeners))


@pytest.mark.parametrize(
    ("files", "expected"),
    [
        ({}, ":22"),
        (SERVICE, ":22"),
        (SOCKET, ":22"),
        ({**SERVICE, f"{CONFIG}.d/a.conf": ' port = "2222" # moved\nPort 443'}, ":443 :2222"),
        ({CONFIG: "Include sshd_config /\nPort 2222\nPort 'x"}, ":2222"),
        ({CONFIG: "ListenAddress 10.0.0.1\nListenAddress [fd00::1]:24\nPort 23"}, "10.0.0.1:23 fd00::1:24"),
        ({CONFIG: "ListenAddress ::\nListenAddress host.example:23"}, ":22 :23"),
        ({**SERVICE, CONFIG: "Port 22", "etc/default/ssh": 'SSHD_OPTS="-p 2222"'}, ":2222"),
        ({"etc/default/ssh": "SSHD_OPTS='-oPort=23 -f /etc/other'", "etc/other": "Port 24"}, ":23 :24"),
        ({**SOCKET, "etc/systemd/system/ssh.socket.d/port.conf": MOVED}, ":2222"),
        ({**SOCKET, "run/systemd/generator/ssh.socket.d/addresses.conf": MOVED}, ":2222"),
        ({**SOCKET, CONFIG: "Port 2222"}, ":22 :2222"),
        ({**SOCKET, **SERVICE, "etc/systemd/system/ssh.socket": MOVED}, ":22 :2222"),
    ],
)
def test_configured_ports(tmp_path, files, expected):
    assert find(tmp_path, INSTALLED | files) == expected


def test_removed_or_masked_server_has_no_ports(tmp_path):
    assert find(tmp_path, {CONFIG: "Port 22", **SERVICE}) == ""
    (tmp_path / "etc/systemd/system/ssh.service").symlink_to("/dev/null")
    assert find(tmp_path, INSTALLED) == ""
