"""Planning for `cluster create` and `node add`, and the wheel that they send."""

import base64
import hashlib
import io
import re
import subprocess
import tomllib
import zipfile
from importlib.metadata import Distribution, distribution
from io import StringIO
from pathlib import Path
from types import SimpleNamespace

import pytest

from shoal.cli.commands.cluster.provision import (
    _add_init_addresses,
    _predict_settings,
    _warn_about_nodes,
    choose_context,
)
from shoal.cli.session import Session
from shoal.client.connection.contexts import Context
from shoal.client.errors import CliError
from shoal.client.flags.parser import Flags
from shoal.client.provision import plan, wheel
from shoal.client.provision.firewall import NodePorts, plan_rules
from shoal.client.provision.plan import Blocked, HostFacts, Step
from shoal.client.provision.public_address import find_public_address
from shoal.client.provision.remote_host import RemoteHost, parse_destination
from shoal_common.rpc.bootstrap import BOOTSTRAP_PORT_OFFSET
from testkit.assertions import mentions
from testkit.without_linux import LINUX_ONLY

ROOT = Path(__file__).parents[4]
HOST = HostFacts(engine="docker", addresses=("10.0.0.5", "192.168.1.5"), default_address="192.168.1.5")
WORKER = HOST._replace(swarm={"LocalNodeState": "active", "NodeID": "n1", "ControlAvailable": False})
MANAGER = HOST._replace(swarm={"LocalNodeState": "active", "NodeID": "n1", "ControlAvailable": True})
BROKEN = HOST._replace(is_broken=True, cluster_state="/var/lib/shoal", node_id="n1", broken_version="1.10.0")
EVERYTHING = [Step.UPLOAD, Step.PACKAGES, Step.INSTALL, Step.START]


@pytest.mark.parametrize(
    ("facts", "steps"),
    [
        (HOST, EVERYTHING),
        (HOST._replace(build_id="other"), EVERYTHING),
        (HOST._replace(build_id="mine", missing=["restic"]), EVERYTHING),
        (HOST._replace(build_id="mine", swarm={"LocalNodeState": "inactive"}), [Step.START]),
        (HOST._replace(has_apt=False), [Step.UPLOAD, Step.INSTALL, Step.START]),
        (WORKER._replace(build_id="other"), []),
        (BROKEN, EVERYTHING),
        (HOST._replace(swarm={"LocalNodeState": "pending"}), []),
    ],
)
def test_only_missing_steps_are_planned_and_a_member_is_never_restarted(facts, steps):
    assert plan.plan_installation(facts, "mine") == steps


@pytest.mark.parametrize(
    ("changes", "term"),
    [
        ({"cluster_state": "/var/lib/shoal"}, "/var/lib/shoal"),
        ({"in_docker_swarm": True}, "Docker Swarm"),
        ({"is_docker_running": True, "engine": ""}, "snap"),
        ({"kernel": "FreeBSD"}, "FreeBSD"),
        ({"has_systemd": False}, "systemd"),
        ({"has_apt": False, "missing": ["nft"], "engine": ""}, "nftables, Docker"),
        ({"listening": {7946}}, "7946/tcp"),
    ],
)
def test_an_unsuitable_host_is_rejected(changes, term):
    with pytest.raises(Blocked) as error:
        plan.check_new_host(HOST._replace(**changes), listen_port=2377)
    assert mentions(error.value.message, term)


def test_problems_that_limit_only_some_features_are_warnings():
    facts = HOST._replace(has_apt=False, missing=["restic"], listening={80, 2377})
    plan.check_new_host(facts, listen_port=None)
    assert mentions(" ".join(plan.iter_warnings(facts)), "80/tcp", "restic")


def test_cluster_create_continues_only_on_a_manager_that_has_a_context():
    plan.check_own_cluster(MANAGER, has_context=True)
    for facts, has_context in ((MANAGER, False), (WORKER, True)):
        with pytest.raises(Blocked):
            plan.check_own_cluster(facts, has_context=has_context)


def test_node_add_continues_only_on_a_node_of_this_cluster():
    nodes = [{"ID": "n1", "Spec": {"Role": "worker"}}]
    plan.check_own_node(WORKER, nodes, as_manager=False)
    for cluster_nodes, as_manager in (([], False), (nodes, True)):
        with pytest.raises(Blocked):
            plan.check_own_node(WORKER, cluster_nodes, as_manager=as_manager)


def test_a_repair_needs_a_node_of_this_cluster_and_never_downgrades():
    plan.check_own_node(BROKEN, [{"ID": "n1"}], as_manager=False)
    plan.check_repair(BROKEN, "1.10.0")
    with pytest.raises(Blocked):
        plan.check_own_node(BROKEN, [{"ID": "n2"}], as_manager=False)
    with pytest.raises(Blocked):
        plan.check_repair(BROKEN, "1.9.0")


@pytest.mark.parametrize(
    ("given", "server", "choice"),
    [
        ({}, "203.0.113.1", "true"),
        ({}, "10.0.0.5", None),
        ({"wireguard": False}, "203.0.113.1", "false"),
        ({"advertise-addr": "eth1"}, "203.0.113.1", None),
        ({"advertise-addr": "eth0:2377"}, "10.0.0.5", "true"),
        ({"listen-addr": "0.0.0.0:3000"}, "203.0.113.1", "true"),
        ({"data-path-addr": "eth1"}, "203.0.113.1", None),
        ({"data-path-addr": "eth0"}, "10.0.0.5", "true"),
        ({"listen-addr": "eth0:2377"}, "10.0.0.5", "true"),
    ],
)
def test_a_dry_run_predicts_wireguard_for_public_traffic(given, server, choice):
    interfaces = {"203.0.113.1": "eth0", "10.0.0.5": "eth1"}
    facts = HOST._replace(addresses=[*interfaces], interfaces=interfaces)
    settings = _predict_settings(SimpleNamespace(server_address=server), facts, Flags(given))
    assert settings["Spec"]["Labels"].get("io.shoal.wireguard") == choice


def test_each_problem_of_the_new_node_is_printed_once():
    warnings = StringIO()
    session = Session(host=None, tls=None, env={}, config_dir="", out=StringIO(), err=warnings)
    problems = [
        {"Kind": "node", "IDs": [node], "Title": node, "Reason": f"{node} is full"} for node in ("n1", "n2")
    ]
    for _ in range(2):
        _warn_about_nodes(session, SimpleNamespace(get=lambda _: {"Troubles": problems}), "n2")
    assert re.findall(r"(\w+) is full", warnings.getvalue()) == ["n2"]


def test_a_private_cluster_opens_its_ports_only_on_the_private_network():
    ports = NodePorts(listen=None, data_path=5000, wireguard=None, address="10.0.0.5")
    ufw = HOST._replace(firewall="ufw", firewall_rules=["ufw allow 80/tcp", "ufw allow 5001/udp"])
    assert [*map(" ".join, plan_rules(ufw, ports))] == [
        "ufw allow to 10.0.0.5 port 5000 proto udp",
        "ufw allow 443/tcp",
    ]
    firewalld = HOST._replace(
        firewall="firewalld",
        default_zone="public",
        interfaces={"10.0.0.5": "eth1", "192.168.1.5": "eth0"},
        firewall_rules=["firewall-cmd --zone=internal --add-interface=eth1"],
    )
    zones = {command[-1]: command[-2] for command in plan_rules(firewalld, ports)}
    assert (zones["--add-port=5000/udp"], zones["--add-port=80/tcp"]) == ("--zone=internal", "--zone=public")


RICH_RULE = 'firewall-cmd --zone=public --add-rich-rule=rule family="ipv4"'
INTERNAL_ZONE = "firewall-cmd --zone=internal --add"


@pytest.mark.parametrize(
    ("rules", "closed"),
    [
        (["ufw allow from 198.51.100.0/24 to any port 80,443 proto tcp"], {80, 443}),
        (["ufw allow from 2001:db8::/32 to any app 'Nginx Full'"], {80, 443}),
        (["ufw allow log from 10.0.0.0/8 port 80 to any port 2000:8000 proto tcp"], {2377, 7946}),
        (["ufw limit from 10.0.0.0/8 to any port 4789"], {4789}),
        (["ufw allow in on tailscale0 to any port 443"], {443}),
        (["ufw allow to 100.64.0.1 port 443"], {443}),
        (["ufw deny 80/tcp"], {80}),
        (
            ["iptables -A ufw-before-input -p tcp -m set --match-set cdn src -m tcp --dport 443 -j ACCEPT"],
            {443},
        ),
        (["ufw allow from 10.1.0.0/16", "ufw allow from 10.2.0.0/16 port 80", "ufw allow in on eth1"], set()),
        (["ufw deny from 192.0.2.7 to any port 443", "ufw deny out 80", "ufw allow 'Nginx Full'"], set()),
        (["ufw route allow from 10.3.0.0/16 to any port 80"], set()),
        (["ufw allow from 10.0.0.0/8 to any port 443 proto udp"], set()),
        ([f'{RICH_RULE} source address="198.51.100.0/24" service name="https" accept'], {443}),
        ([f'{RICH_RULE} source ipset="cdn" port port="80-443" protocol="tcp" accept'], {80, 443}),
        ([f'{RICH_RULE} source address="192.0.2.7" service name="https" reject'], set()),
        ([f'{RICH_RULE} service name="https" accept'], set()),
        ([f"{INTERNAL_ZONE}-source=10.0.0.0/8", f"{INTERNAL_ZONE}-service=https"], {443}),
        ([f"{INTERNAL_ZONE}-interface=wg0", f"{INTERNAL_ZONE}-port=2377/tcp"], {2377}),
        ([f"{INTERNAL_ZONE}-service=https"], set()),
    ],
)
def test_a_port_that_the_administrator_has_restricted_is_not_opened(rules, closed):
    facts = HOST._replace(
        firewall="firewalld" if rules[0].startswith("firewall-cmd") else "ufw",
        firewall_rules=rules,
        firewall_services={"Nginx Full": ["80,443/tcp"], "https": ["443/tcp"]},
        default_zone="public",
    )
    commands = plan_rules(facts, NodePorts(listen=2377, data_path=4789, wireguard=None))
    opened = {int(port) for command in commands for port in re.findall(r"(\d+)/", command[-1])}
    assert opened == {80, 443, 2377, 4789, 4790, 7946} - closed


def test_a_worker_needs_one_manager_and_a_manager_needs_all():
    required = plan.list_required_ports(["10.0.0.1:2377", "10.0.0.2:2377"], uses_wireguard=False)
    blocked = {("10.0.0.1", 2377 + BOOTSTRAP_PORT_OFFSET)}
    assert plan.select_managers(required, blocked, needs_all=False) == ["10.0.0.2:2377"]
    with pytest.raises(Blocked, match="7946") as error:
        plan.select_managers(required, blocked, needs_all=True)
    assert "`ufw prepend allow 7946/tcp`" in error.value.fix


def test_a_manager_behind_nat_is_tried_at_both_addresses():
    mesh = {"WireGuard": {"Endpoints": ["10.0.0.1:51820", "203.0.113.1:51820"]}}
    node = {"ManagerStatus": {"Reachability": "reachable", "Addr": "203.0.113.1:2377"}, "Shoal": mesh}
    node["Spec"] = {"Labels": {"io.shoal.public-address": "203.0.113.1"}}
    unmigrated = {
        "Spec": node["Spec"],
        "ManagerStatus": {"Reachability": "reachable", "Addr": "10.0.0.1:2377"},
    }
    for manager in (node, unmigrated):
        assert plan.list_manager_addresses([manager, {}], uses_wireguard=True) == [
            "203.0.113.1:2377",
            "10.0.0.1:2377",
        ]
    assert plan.list_manager_addresses([unmigrated], uses_wireguard=False) == ["10.0.0.1:2377"]


def test_an_unreachable_mesh_is_not_told_to_enable_wireguard():
    required = plan.list_required_ports(["10.0.0.1:2377"], uses_wireguard=True)
    with pytest.raises(Blocked) as error:
        plan.select_managers(required, {("10.0.0.1", 7946)}, needs_all=False, uses_wireguard=True)
    assert "--wireguard" not in error.value.fix
    assert "io.shoal.public-address" in error.value.fix


@pytest.mark.parametrize(("is_translated", "address"), [(False, "203.0.113.1"), (True, "")])
def test_a_forwarded_ssh_port_gives_no_public_address(is_translated, address):
    host = SimpleNamespace(resolve_address=lambda: "203.0.113.1", is_port_translated=lambda: is_translated)
    assert find_public_address(host, HOST) == address


def test_a_wireguard_cluster_needs_only_the_join_port():
    assert plan.list_required_ports(["[fd00::1]:2377"], uses_wireguard=True) == {
        "[fd00::1]:2377": [("fd00::1", 7946)]
    }


@pytest.mark.parametrize(
    ("given", "server", "dialed", "advertise", "web"),
    [
        ({}, "10.0.0.5", "10.0.0.5", "10.0.0.5", ""),
        ({}, "127.0.0.1", "127.0.0.1", "192.168.1.5", ""),
        ({}, "fd00::5", "", "192.168.1.5", ""),
        ({}, "10.0.0.5", "1.2.3.4", "10.0.0.5", "1.2.3.4"),
        ({}, "10.0.0.5", "203.0.113.1", "10.0.0.5", "203.0.113.1"),
        ({}, "10.0.0.5", "198.18.0.7", "10.0.0.5", ""),
        ({"wireguard": True}, "10.0.0.5", "1.2.3.4", "1.2.3.4", "1.2.3.4"),
        ({"advertise-addr": "eth1", "web-address": "lb"}, "10.0.0.5", "1.2.3.4", "eth1", "lb"),
        ({"listen-addr": "eth1:2377"}, "10.0.0.5", "10.0.0.5", "", ""),
    ],
)
def test_addresses_follow_the_ssh_connection_unless_the_user_chose_them(
    given, server, dialed, advertise, web
):
    flags = _add_init_addresses(Flags(given), HOST, server, dialed)
    assert (flags.text("advertise-addr"), flags.text("web-address")) == (advertise, web)


def test_a_context_is_reused_for_its_host_and_never_overwritten():
    existing = [Context("prod", "ssh://root@one"), Context("two", "tcp://elsewhere")]
    assert choose_context(existing, parse_destination("root@one"), "") == existing[0]
    assert choose_context(existing, parse_destination("root@fd00::1"), "")[:2] == (
        "fd00--1",
        "ssh://root@[fd00::1]",
    )
    with pytest.raises(CliError, match="--name"):
        choose_context(existing, parse_destination("root@two"), "")


@pytest.mark.parametrize(
    "text", ["", "root@", "@host", "-oProxyCommand=x", "a b", "host/path", "host:x", "host:70000"]
)
def test_an_invalid_destination_is_rejected(text):
    with pytest.raises(CliError, match="invalid host"):
        parse_destination(text)


def test_arguments_stay_text_in_the_remote_shell():
    values = ["$(echo x)", "a; b", "it's", "`echo x`", "*"]
    command = RemoteHost(parse_destination("host:2222"), Path("socket")).build_command(
        "printf", "%s\\n", *values
    )
    assert command[-5:-1] == ["-p", "2222", "--", "host"]
    assert subprocess.check_output(["sh", "-c", command[-1]], text=True).splitlines() == values


def test_a_wheel_rebuilt_from_its_installed_files_is_identical(tmp_path, monkeypatch):
    checkout = tmp_path / "checkout"
    modules = (f"{package}/main.py" for package in distribution("shoal").read_text("top_level.txt").split())
    for name in (*wheel.HOST_FILES, *modules, "shoal/__pycache__/main.pyc", "shoal/console/vendor/xterm.mjs"):
        (checkout / name).parent.mkdir(parents=True, exist_ok=True)
        (checkout / name).write_text(f"{name}\r\n")
    (checkout / "pyproject.toml").write_bytes((ROOT / "pyproject.toml").read_bytes())
    monkeypatch.setattr(wheel, "_ROOT", checkout)
    first = wheel.build_wheel()
    assert wheel.read_host_file("packaging/provision.sh") == b"packaging/provision.sh\n"
    assert b"packaging/install.sh\n" in wheel.build_installer(first)
    with zipfile.ZipFile(io.BytesIO(first.content)) as archive:
        archive.extractall(tmp_path / "site-packages")
        *records, _ = archive.read(archive.namelist()[-1]).decode().splitlines()
        for path, digest, _ in (record.split(",") for record in records):
            assert base64.urlsafe_b64decode(digest[7:] + "=") == hashlib.sha256(archive.read(path)).digest()
        modules = {name for name in archive.namelist() if name.endswith((".py", ".pyc"))}
        assert "shoal/main.py" in modules
        assert not any(name.endswith(".pyc") for name in modules)
    monkeypatch.setattr(wheel, "_ROOT", tmp_path / "site-packages")
    installed = Distribution.at(next(tmp_path.glob("site-packages/*.dist-info")))
    monkeypatch.setattr(wheel, "distribution", lambda _: installed)
    assert wheel.build_wheel() == first
    (tmp_path / "site-packages/shoal/console/vendor/xterm.mjs").write_text("changed")
    assert wheel.build_wheel().build_id != first.build_id


def test_client_code_names_nothing_that_only_linux_has():
    """integration/installation/test_provision.py runs the client without these, but not every code path."""
    requirements = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"]
    modules = {"dnspython": "dns", "pyjwt": "jwt", "prometheus-client": "prometheus_client"}
    names = (re.split("[<>=;]", line)[0] for line in requirements if "sys_platform" in line)
    forbidden = "|".join((*(modules.get(name, name) for name in names), r"shoal_common\.(kernel|rpc)"))
    calls = "|".join(rf"{module}\.({'|'.join(words.split())})" for module, words in LINUX_ONLY.items())
    pattern = re.compile(rf"(?:import|from) (?:{forbidden})\b|(?:{calls})\b|\"/proc/")
    packages = ("shoal", "stack_specs")
    paths = (path for package in packages for path in (ROOT / package).rglob("*.py"))
    assert [(path.name, found[0]) for path in paths if (found := pattern.search(path.read_text()))] == []
