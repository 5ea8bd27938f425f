"""The README's commands on rented servers with public addresses, and the maintenance of those servers.

The tests of each class run in order, each on the previous result.
"""

import json
import os
import re
import shutil
from contextlib import contextmanager
from functools import partial

import pytest

from integration.installation.test_provision import pytestmark, says
from integration.storage.test_backup_repositories import RCLONE
from testkit.cloud_lab import NEIGHBORS, Cloud
from testkit.images import busybox_archive
from testkit.netlab import Lab
from testkit.packet_capture import PacketCapture
from testkit.pebble import pebble
from testkit.pseudo_terminal import Terminal
from testkit.releases import PREVIOUS_RELEASE
from testkit.waits import wait_until

__all__ = ["pytestmark"]
HOSTNAME, DATA = "app.example.org", "card-4111-1111"
DOCKERFILE = f"""\
FROM scratch
ADD root.tar /
ENV PATH=/bin
CMD ["/bin/sh", "-c", "echo {DATA} $(hostname) >/etc/data; exec httpd -f -h /etc"]
"""
COMPOSE_FILE = f"""\
services:
  web:
    build: .
    init: true
    deploy: {{mode: global}}
    x-shoal: {{web: [{HOSTNAME}=80]}}
"""
IN_TASK = "shoal exec $(shoal ps -q) busybox"


@pytest.fixture(scope="module")
def provider(tmp_path_factory):
    directory = tmp_path_factory.mktemp("cloud")
    with Lab("cloud") as lab:
        cloud = Cloud(lab, directory)
        shutil.copy(busybox_archive(directory), directory / "app/root.tar")
        (directory / "app/Dockerfile").write_text(DOCKERFILE)
        (directory / "app/compose.yaml").write_text(COMPOSE_FILE)
        store = (str(RCLONE), "serve", "restic", "--addr", ":9000", str(directory / "store"))
        environment = {"PATH": os.environ["PATH"], "HOME": str(directory)}
        cloud.shoal.host.start(*store, log=directory / "store.log", env=environment)
        yield cloud


@pytest.fixture(scope="class")
def cloud(provider):
    provider.close_ports(2377, 4789)
    yield provider
    provider.destroy_servers()


def create(cloud, server, *flags):
    return cloud.shoal("cluster", "create", f"root@{server.address}", *flags)


def back_up(cloud, name):
    repository = f"rest:http://{cloud.shoal.host.address}:9000/{name}/"
    cloud.shoal("cluster", "backup", "enable", repository, "--recovery-file", f"../{name}")


def fetch(cloud, server):
    issuer = cloud.directory / "ca/issuer.pem"
    trust = ("--cacert", str(issuer)) if issuer.exists() else ()
    return cloud.shoal.fetch(*trust, "-L", "--connect-to", f"::{server.address}:", f"http://{HOSTNAME}/data")


def wait_for_all_replicas(cloud, request):
    seen = set()

    def has_seen_all():
        seen.update(re.findall(rf"{DATA} (\S+)", request()))
        return len(seen) >= len(cloud.servers)

    wait_until(has_seen_all, what="every replica has responded", every=0.5)


def count_exposed_packets(cloud):
    """Reach every replica through each node's ingress and from each task, and inspect the traffic between nodes."""
    with PacketCapture(cloud.lab) as capture:
        for server in cloud.servers.values():
            wait_for_all_replicas(cloud, partial(fetch, cloud, server))
            requests = (
                f"{IN_TASK} timeout 20 sh -c 'for i in 1 2 3 4 5 6; do wget -qO- web/data; done' || true"
            )
            wait_for_all_replicas(cloud, partial(server.run, requests))
    laptop = bytes(map(int, cloud.shoal.host.address.split(".")))
    frames = [frame for frame in capture.frames if laptop not in (frame[26:30], frame[30:34])]
    assert frames
    return sum(DATA.encode() in frame or b"GET /data" in frame for frame in frames)


def list_ufw_rules(server):
    return set(re.findall(r"^ufw allow (.*)", server.run("ufw show added"), re.MULTILINE))


class TestDefaults:
    def test_cluster_create_enables_wireguard_and_offers_the_firewall_rules(self, cloud):
        shoal, one = cloud.shoal, cloud.rent("one", firewall="ufw")
        destination = f"root@{one.address}"
        dry_run = ("cluster", "create", destination, "--dry-run", "--open-firewall")
        assert says(shoal(*dry_run, "--advertise-addr", "eth0"), "ufw allow 7946/udp")
        private = shoal(*dry_run, "--advertise-addr", "10.0.0.11")
        assert says(private, "ufw allow to 10.0.0.11 port 4789")
        assert "7946/udp" not in private
        with pebble(shoal.host, [one.host], cloud.directory / "ca") as ca:
            ca.point(HOSTNAME, one.address)
            ca.issuer()
            acme = ("--acme-email", "me@example.org", "--acme-server", ca.url, "--acme-root", str(ca.root))
            assert says(create(cloud, one, *acme), "WireGuard", "--wireguard=false", "--open-firewall")
            assert list_ufw_rules(one) == {"22/tcp"}
            with Terminal(shoal.build_command("cluster", "create", destination)) as terminal:
                assert terminal.until("[y/N]").type("y\n").exit_code() == 0, terminal.shown
            assert list_ufw_rules(one) == {"22/tcp", "80/tcp", "443/tcp", "7946/tcp", "7946/udp"}
            shoal("up", "-d")
            https = (
                "--cacert",
                str(ca.issuer()),
                "--connect-to",
                f"::{one.address}:",
                f"https://{HOSTNAME}/data",
            )
            wait_until(partial(shoal.fetch, *https), what="the certificate is issued", every=1)

    def test_node_add_names_the_blocked_ports_and_resumes(self, cloud):
        two = cloud.rent("two", firewall="ufw")
        add = ("node", "add", f"root@{two.address}", "--open-firewall")
        cloud.servers["one"].run("ufw delete allow 7946/tcp")
        (remedy,) = re.findall(r"`(ufw [^`]*)`", " ".join(cloud.shoal(*add, status=1).split()))
        cloud.servers["one"].run(remedy)
        cloud.close_ports(2377, 4789, 7946)
        assert says(cloud.shoal(*add, status=1).partition("failed:")[2], "7946/udp", "cloud firewalls")
        cloud.close_ports(2377, 4789)
        assert "ufw allow" not in cloud.shoal(*add)
        assert list_ufw_rules(two) == {"22/tcp", "80/tcp", "443/tcp", "7946/udp"}

    def test_node_add_configures_firewalld(self, cloud):
        three = cloud.rent("three", firewall="firewalld")
        add = ("node", "add", f"root@{three.address}", "--open-firewall", "--manager")
        cloud.shoal(*add)
        three.run("firewall-cmd --reload")
        assert set(three.run("firewall-cmd --zone=public --list-ports").split()) == {
            "7946/tcp",
            "80/tcp",
            "443/tcp",
            "7946/udp",
        }
        assert "firewall-cmd" not in cloud.shoal(*add, "--dry-run")

    def test_no_application_data_crosses_the_public_network(self, cloud):
        assert count_exposed_packets(cloud) == 0

    def test_hosts_and_tasks_reach_every_neighbor(self, cloud):
        pings = f"sh -ec 'for address in {' '.join(NEIGHBORS)}; do busybox ping -c1 -W10 $address; done'"
        for server in cloud.servers.values():
            server.run(f"{pings}; {IN_TASK} {pings}")
        assert not re.search("unencrypted|private network", cloud.shoal("status", status=1))  # two managers

    def test_a_second_laptop_fails_over_to_a_public_address(self, cloud):
        one, colleague = cloud.servers["one"], partial(cloud.shoal, config="colleague")
        colleague("context", "create", "prod", "--docker", f"host=ssh://root@{one.address}")
        colleague("context", "use", "prod")
        colleague("node", "promote", "two")
        managers = json.loads(colleague("context", "inspect"))[0]["Managers"]
        assert managers == [f"ssh://root@{server.address}" for server in cloud.servers.values()]
        wait_until(lambda: one.run("shoal node ls").count("Reachable") == 2, what="three managers", every=1)
        wait_until(lambda: cloud.servers["two"].run("shoal node ls"), what="two has caught up", every=1)
        colleague("config", "create", "before", "compose.yaml")
        one.run("systemctl stop shoald")
        assert says(colleague("config", "create", "after", "compose.yaml"), "Using the manager at")
        assert says(colleague("config", "ls"), "before", "after")
        one.run("systemctl start shoald </dev/null")
        wait_until(lambda: one.run("shoal node ls").count("Reachable") == 2, what="one is back", every=1)
        colleague("node", "demote", "two")
        role = "shoal info --format '{{.Swarm.ControlAvailable}}'"
        wait_until(lambda: "false" in cloud.servers["two"].run(role), what="two is a worker", every=1)

    def test_node_rm_names_the_next_step(self, cloud):
        assert says(cloud.shoal("node", "rm", "two", status=1), "shoal swarm leave")
        cloud.servers["two"].run("shoal swarm leave")
        wait_until(lambda: cloud.servers["one"].run("shoal node rm two || true"), what="the removal", every=1)

    def test_a_restore_keeps_wireguard_on_a_private_network(self, cloud):
        back_up(cloud, "encrypted")
        cloud.destroy_servers()
        servers = [cloud.rent(name, firewall="ufw") for name in ("four", "five")]
        private = re.search(r"inet (10\.[\d.]+)", servers[0].run("ip address show eth0"))[1]
        flags = ("--restore", "../encrypted", "--advertise-addr", private, "--open-firewall")
        output = cloud.shoal("cluster", "create", *(f"root@{server.address}" for server in servers), *flags)
        assert says(output, "ufw allow 7946/udp", f"{HOSTNAME} -> {servers[0].address}")
        assert count_exposed_packets(cloud) == 0


class TestUndecidedCluster:
    def test_the_upgrade_offers_wireguard(self, cloud):
        cloud.close_ports()
        old_client, first = cloud.install_release("1.5.0"), cloud.rent("old1")
        # That release did without WireGuard if it listened on one address.
        old_client("cluster", "create", f"root@{first.address}", "--listen-addr", f"{first.address}:2377")
        old_client("node", "add", f"root@{cloud.rent('old2').address}")
        old_client("up", "-d")
        cloud.install_release(PREVIOUS_RELEASE)("cluster", "upgrade")
        assert says(
            cloud.shoal("cluster", "upgrade"), "complete", "unencrypted", "7946/udp", "--wireguard=false"
        )
        assert says(cloud.shoal("status", status=1), "unencrypted")
        assert count_exposed_packets(cloud) > 0
        add = ("node", "add", f"root@{cloud.rent('new3').address}")
        assert says(cloud.shoal(*add, status=1), "is a public address", "swarm update --wireguard")

        assert says(cloud.shoal("cluster", "upgrade", "--yes"), "moving to WireGuard")
        wait_until(
            lambda: "healthy" in (status := first.run("shoal status || true")) and "WireGuard" not in status,
            what="the mesh",
            every=2,
        )
        cloud.shoal(*add)
        cloud.shoal("up", "-d")
        assert count_exposed_packets(cloud) == 0


class TestUnencryptedCluster:
    def test_node_add_tests_the_udp_path(self, cloud):
        cloud.close_ports(4789, 7946)
        assert "WireGuard" not in create(cloud, cloud.rent("plain1"), "--wireguard=false")
        add = ("node", "add", f"root@{cloud.rent('plain2').address}")
        assert says(cloud.shoal(*add, status=1), "4789/udp")
        cloud.close_ports(7946)
        cloud.shoal(*add)
        cloud.shoal("up", "-d")
        assert count_exposed_packets(cloud) > 0

    def test_the_fix_that_status_names_encrypts_the_traffic(self, cloud):
        shoal = cloud.shoal
        back_up(cloud, "plain")
        assert says(shoal("status"), "unencrypted", "shoal swarm update --wireguard")
        cloud.close_ports()
        shoal("swarm", "update", "--wireguard")

        def has_switched():
            addresses = (shoal("node", "inspect", "-f", "{{.Status.Addr}}", name) for name in cloud.servers)
            return all(address.startswith("10.") for address in addresses)

        wait_until(has_switched, what="the nodes use their mesh addresses", every=3)
        assert count_exposed_packets(cloud) == 0

    def test_its_earlier_backup_is_restored_with_wireguard(self, cloud):
        cloud.destroy_servers()
        cloud.close_ports(2377, 4789)
        addresses = [cloud.rent(name, firewall="ufw").address for name in ("new1", "new2")]
        hosts = (f"root@{address}" for address in addresses)
        output = cloud.shoal("cluster", "create", *hosts, "--restore", "../plain", "--open-firewall")
        assert says(output, "WireGuard", f"{HOSTNAME} -> {', '.join(sorted(addresses))}")
        assert count_exposed_packets(cloud) == 0


def list_helpers(server):
    """Return the PIDs of HAProxy and the DNS server."""
    return [set(re.findall(r"pid=(\d+)", server.run(f"ss -Hltnp sport = {port}"))) for port in (80, 20053)]


@contextmanager
def edit_client(cloud, name, old, new):
    path = next(cloud.shoal.venv.glob(f"lib/*/site-packages/{name}"))
    original = path.read_text()
    assert old in original
    path.write_text(original.replace(old, new, 1))
    try:
        yield
    finally:
        path.write_text(original)


@pytest.fixture(scope="class")
def server(cloud):
    server = cloud.rent("single")
    create(cloud, server)
    cloud.shoal("up", "-d")
    return server


class TestHostMaintenance:
    @pytest.fixture(autouse=True)
    def application_keeps_running(self, cloud, server):
        before = (
            wait_until(partial(fetch, cloud, server), what="the application responds"),
            server.run("shoal ps -q"),
        )
        yield
        assert (fetch(cloud, server), server.run("shoal ps -q")) == before
        wait_until(lambda: server.run(f"{IN_TASK} wget -qO- web/data || true"), what="DNS works", every=1)

    def test_a_refused_login_shows_the_servers_message(self, cloud, server):
        forced = 'command="echo Please login as the user ubuntu;echo;exit 142" '
        server.run(f"sed -i.saved 's/^/{forced}/' /etc/ssh/test_key.pub")
        try:
            assert says(cloud.shoal("cluster", "create", f"root@{server.address}", status=1), "user ubuntu")
        finally:
            server.run("mv /etc/ssh/test_key.pub.saved /etc/ssh/test_key.pub")

    def test_needrestart_exempts_the_daemon(self, cloud, server):
        cloud.install(server, "needrestart")
        script = """do "/etc/needrestart/needrestart.conf"; die $@ if $@; $rules = $nrconf{override_rc};
            print map { $rules->{$_} } grep { "shoald.service" =~ $_ } keys %$rules"""
        assert server.run(f"perl -e '{script}'") == "0"

    def test_a_new_library_reaches_every_process(self, cloud, server):
        """Unlike OpenSSL, this library is the host's in Shoal's own Python too."""
        proxy, dns = list_helpers(server)
        server.run('file=$(ls /usr/lib/*/libm.so.6); cp "$file" "$file.new"; mv "$file.new" "$file"')
        wait_until(lambda: list_helpers(server)[0] - proxy, what="HAProxy is replaced", every=1)
        wait_until(
            lambda: "systemctl restart shoald" in cloud.shoal("status"), what="status reports it", every=5
        )
        assert says(server.run("shoal doctor"), "libm.so.6")
        server.run("systemctl restart shoald")
        wait_until(lambda: not list_helpers(server)[1] & dns, what="the DNS server is replaced", every=1)
        assert "libm.so" not in server.run("shoal doctor || true")

    @pytest.mark.parametrize(
        ("name", "old", "new", "fault"),
        [
            ("worker/data_plane/dns/__main__.py", "zone = apply_zone_update(zone, message)", "pass", "DNS"),
            (
                "worker/data_plane/web/driver.py",
                "config_text = ",
                'config_text = "nonsense\\n" + ',
                "HAProxy",
            ),
        ],
        ids=["dns", "ingress"],
    )
    def test_an_upgrade_that_breaks_networking_is_undone(self, cloud, name, old, new, fault):
        with edit_client(cloud, name, old, new):
            assert says(cloud.shoal("cluster", "upgrade", status=1), "halted", fault, "restored")
        cloud.shoal("cluster", "upgrade", "--cancel")

    def test_an_upgrade_replaces_the_dns_server(self, cloud, server):
        _, dns = list_helpers(server)
        with edit_client(cloud, "worker/data_plane/dns/server.py", "import ", "import  "):
            cloud.shoal("cluster", "upgrade")
        assert not list_helpers(server)[1] & dns

    def test_a_manager_is_repaired_after_a_release_upgrade(self, cloud, server):
        nodes = cloud.shoal("node", "ls", "-q")
        server.run("systemctl stop shoald; mv /opt/shoal/lib/python3.* /opt/shoal/lib/python3.0")
        repair = ("cluster", "create", f"root@{server.address}")
        assert says(cloud.shoal(*repair, status=1, config="stranger"), "already belongs")
        assert says(cloud.shoal(*repair), "reinstalled")
        assert cloud.shoal("node", "ls", "-q") == nodes

    def test_a_worker_is_reported_before_its_reboot_and_repaired(self, cloud, server):
        shoal, worker = cloud.shoal, cloud.rent("worker")
        add = ("node", "add", f"root@{worker.address}", "--availability", "drain")
        with edit_client(cloud, "shoal_common/version.py", 'VERSION = "', 'VERSION = "9'):
            assert says(shoal(*add, "--dry-run"), "WARNING", "shoal cluster upgrade")
        shoal(*add)
        nodes = shoal("node", "ls", "-q")
        worker.run("mv /opt/shoal/lib/python3.* /opt/shoal/lib/python3.0")
        wait_until(
            lambda: server.run("shoal status | grep 'node add' || true"), what="status reports it", every=3
        )
        assert says(shoal("node", "reboot", "--yes", "worker", status=1), "Python", "shoal node add")
        with edit_client(cloud, "shoal_common/version.py", 'VERSION = "', 'VERSION = "0.'):
            assert says(shoal(*add, status=1), "Upgrade the client")
        assert says(shoal(*add), "reinstalled")
        assert shoal("node", "ls", "-q") == nodes
        shoal("status")
