"""`shoald doctor` on real hosts, and `shoald purge`, after which it has nothing to say."""

import json
import os
import platform
import re
import shutil
import ssl
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest

from testkit.assertions import mentions
from testkit.cluster_rig import REPOSITORY, Cluster, Daemon
from testkit.commands import run
from testkit.doctor import assert_doctor_is_clean
from testkit.engine_choice import skip_without_dockerd
from testkit.forked_daemon import run_forked
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine]
IMAGE = "shoal-lab"


class Said(NamedTuple):
    """The exit code and output of a command."""

    returncode: int
    stdout: str
    stderr: str


@pytest.fixture(scope="module")
def pair(archive: Path) -> Iterator[Cluster]:
    """A manager and a worker with a published service."""
    folder = Path(tempfile.mkdtemp(prefix="shoal-doctor-"))
    with Cluster("doctor", folder, network="10.91.0") as cluster:
        manager = cluster.bring_up(managers=1, workers=1, archive=archive, image=IMAGE)
        for daemon in cluster.daemons.values():  # 1 in a new namespace, and worth a warning wherever it is
            daemon.host.run("sysctl", "-qw", "net.bridge.bridge-nf-call-iptables=0")
        manager.docker("network", "create", "-d", "overlay", "front")
        flags = (
            "--mode",
            "global",
            "--network",
            "front",
            "-p",
            "8080:8000",
            "--stop-grace-period",
            "0s",
            "--detach",
        )
        manager.docker("service", "create", "--name", "web", *flags, IMAGE, "sleep", "1000")
        manager.wait_running("web", 2)
        yield cluster
    shutil.rmtree(folder, ignore_errors=True)


def shoald(daemon: Daemon, *arguments: str) -> Said:
    """The daemon's binary on its host, with its folders."""
    flags = (
        "-H",
        daemon.url,
        "--data-root",
        str(daemon.folder / "data"),
        "--exec-root",
        str(daemon.folder / "run"),
    )
    return plain(daemon, *flags, "--pidfile", str(daemon.folder / "run" / "shoald.pid"), *arguments)


def plain(daemon: Daemon, *arguments: str) -> Said:
    """The same, started by a user who does not know the daemon's flags."""
    done = run_forked(arguments, namespace=daemon.host.namespace)
    return Said(done.returncode, done.stdout.decode(), done.stderr.decode())


def wrong(daemon: Daemon) -> tuple[int, dict[str, str]]:
    """The exit status, and what fails: about -> text."""
    done = shoald(daemon, "doctor", "--format", "json")
    found = json.loads(done.stdout)
    return done.returncode, {one["About"]: one["Text"] for one in found if one["Level"] == "fail"}


def test_a_healthy_manager_and_worker_have_no_complaint(pair: Cluster) -> None:
    assert_doctor_is_clean(*pair.daemons.values())
    said = shoald(pair.daemons["w1"], "doctor").stdout
    assert mentions(said, "clock", "10.91.0.1:2377")
    assert mentions(said, "Python", platform.python_version(), *ssl.OPENSSL_VERSION.split()[:2])
    assert mentions(said, "firewall", 3), "VXLAN, names and a published port"
    found = plain(pair.daemons["w1"], "doctor")
    assert (found.returncode, mentions(found.stdout, "daemon", pair.daemons["w1"].pid)) == (0, True), (
        "whose flags it was not told"
    )


def test_managers_that_cannot_be_called_are_named(pair: Cluster) -> None:
    worker = pair.daemons["w1"]
    rule = ("OUTPUT", "-p", "tcp", "--dport", "2377", "-j", "REJECT", "--reject-with", "tcp-reset")
    worker.host.run("iptables", "-I", *rule)
    try:
        status, found = wrong(worker)
        assert status == 1
        assert mentions(found["managers"], "10.91.0.1:2377", "Connection refused")
    finally:
        worker.host.run("iptables", "-D", *rule)


def test_a_manager_that_hangs_is_named_though_its_kernel_takes_connections(pair: Cluster) -> None:
    pair.daemons["m1"].pause()
    try:
        assert mentions(wrong(pair.daemons["w1"])[1]["managers"], "10.91.0.1:2377", "3 s")
    finally:
        pair.daemons["m1"].resume()


def test_a_firewall_on_the_way_that_drops_vxlan_is_noticed(pair: Cluster) -> None:
    """No rule of this host says it."""
    manager, worker = pair.daemons["m1"], pair.daemons["w1"]
    assert mentions(shoald(worker, "doctor").stdout, "ok", "VXLAN")
    rule = ("INPUT", "-p", "udp", "--dport", "4789", "-j", "DROP")
    manager.host.run("iptables", "-I", *rule)
    try:
        assert mentions(shoald(worker, "doctor").stdout, "m1", "10.91.0.1", "VXLAN")
    finally:
        manager.host.run("iptables", "-D", *rule)


@pytest.mark.parametrize(
    ("tool", "rule", "what"),
    [
        (
            "iptables",
            ("INPUT", "-p", "udp", "--dport", "4789", "-j", "DROP"),
            ("VXLAN", "10.91.0.1", "4789/udp", "iptables: -A INPUT"),
        ),
        (
            "iptables-legacy",
            ("FORWARD", "-i", "eth0", "-j", "REJECT"),
            ("web", "8080/tcp", "iptables-legacy: "),
        ),
        (
            "nft",
            ("udp", "dport", "53", "drop"),
            ("53/udp", "nft table inet strict: "),
        ),
    ],
    ids=["iptables", "iptables-legacy", "nft"],
)
def test_a_rule_that_eats_our_traffic_is_named(
    pair: Cluster, tool: str, rule: tuple[str, ...], what: tuple[str, ...]
) -> None:
    worker = pair.daemons["w1"]
    if tool == "nft":
        worker.host.run(
            "nft", "add table inet strict; add chain inet strict in { type filter hook input priority 5; }"
        )
        worker.host.run("nft", "add", "rule", "inet", "strict", "in", *rule)
    else:
        worker.host.run(tool, "-A", *rule)
    try:
        status, found = wrong(worker)
        assert status == 1
        assert mentions(found["firewall"], *what)
    finally:
        worker.host.run(
            *(("nft", "delete", "table", "inet", "strict") if tool == "nft" else (tool, "-D", *rule))
        )


def fixes(daemon: Daemon, about: str) -> list[str]:
    """Return the recommended shell commands of one check, without the remarks that follow them."""
    findings = json.loads(shoald(daemon, "doctor", "--format", "json").stdout)
    return [
        re.split(r", | \(", one["Cure"])[0] for one in findings if one["About"] == about and "Cure" in one
    ]


@pytest.mark.soak
@pytest.mark.parametrize(
    ("about", "fault"),
    [
        ("firewall", "iptables -A INPUT -p udp -j DROP"),
        ("firewall", "iptables-legacy -A FORWARD -j REJECT"),
        *(
            (
                "firewall",
                f"nft 'table inet strict {{ chain c {{ type filter hook {hook} priority 5; drop; }}; }}'",
            )
            for hook in ("input", "forward")
        ),
        ("sysctl", "sysctl -w net.bridge.bridge-nf-call-iptables=1"),
        ("sysctl", "sysctl -w net.ipv4.ip_forward=0"),
        ("sysctl", "sysctl -w net.ipv4.conf.shoal_link.rp_filter=1 net.ipv4.conf.all.rp_filter=0"),
    ],
)
def test_the_recommended_shell_commands_fix_the_problem(pair: Cluster, about: str, fault: str) -> None:
    worker = pair.daemons["w1"]
    saved = {
        tool: worker.host.run(f"{tool}-save", "-t", "filter") for tool in ("iptables", "iptables-legacy")
    }
    if about == "sysctl":
        worker.pause()  # the daemon would correct some of these itself
    try:
        worker.host.run("sh", "-c", fault)
        commands = fixes(worker, about)
        assert commands
        for command in commands:
            worker.host.run("sh", "-c", command)
        assert fixes(worker, about) == []
    finally:
        worker.resume()
        worker.host.run("nft", "add table inet strict; delete table inet strict")
        for tool, rules in saved.items():
            run(worker.host.command(f"{tool}-restore"), stdin=f"{rules}\n".encode())
        wait_until(lambda: wrong(worker)[0] == 0, what="the worker is healthy again")


def test_a_route_that_came_later_and_a_port_that_another_program_has_are_found(pair: Cluster) -> None:
    worker, manager = pair.daemons["w1"], pair.daemons["m1"]
    subnet = json.loads(manager.docker("network", "inspect", "front"))[0]["IPAM"]["Config"][0]["Subnet"]
    worker.host.run("ip", "route", "add", subnet, "via", manager.address, "metric", "50")
    try:
        assert mentions(wrong(worker)[1]["subnets"], "front", subnet, "route", "eth0")
    finally:
        worker.host.run("ip", "route", "del", subnet, "via", manager.address)
    assert wrong(worker) == (0, {}), "nor is any of the rules that were there before"


DEMANDING = """\
#!/bin/sh
# Docker 29 with its rules in nftables switches nothing on, and does not start without it.
grep -q 1 /proc/sys/net/ipv4/ip_forward && exec {dockerd} "$@"
echo 'failed to start daemon: error creating default "bridge" network: IPv4 forwarding is disabled: check your firewall'
exit 1
"""


@pytest.fixture
def demanding_engine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """What a daemon starts that finds its engine by itself."""
    demanding = tmp_path / "dockerd"
    demanding.write_text(DEMANDING.format(dockerd=shutil.which("dockerd")))
    demanding.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")


def forwarding(daemon: Daemon) -> str:
    return daemon.host.run("cat", "/proc/sys/net/ipv4/ip_forward")


def is_as_it_was(daemon: Daemon, *, forwards: str) -> None:
    """Nothing of ours is left on the host."""
    assert not (daemon.folder / "data").exists()
    assert not (daemon.folder / "run").exists()
    links = daemon.host.run("ip", "-br", "link")
    assert not any(word in links for word in ("sb-", "sv-", "shoal"))
    assert "shoal" not in daemon.host.run("nft", "list", "ruleset")
    assert "5348" not in daemon.host.run("ip", "rule")
    assert not any(
        str(daemon.folder) in line for line in Path("/proc/self/mountinfo").read_text().splitlines()
    )
    assert wrong(daemon) == (0, {})
    assert processes_of(daemon) == []
    assert forwarding(daemon) == forwards


def test_a_purge_without_a_daemon_leaves_nothing(pair: Cluster, archive: Path) -> None:
    extra = pair.add("w8")
    forwards = forwarding(extra)
    extra.start()
    extra.import_image(IMAGE, archive, "ENV PATH=/bin")
    pair.join(extra, pair.daemons["m1"], "worker")
    wait_until(lambda: extra.get("/containers/json"), what="a task runs here")
    before = extra.engine_pid
    extra.kill()
    (status, found) = wrong(extra)
    assert (status, "daemon" in found) == (1, True)
    refused = shoald(extra, "purge")  # the question is not answered
    assert (refused.returncode, extra.engine_pid) == (1, before)
    done = shoald(extra, "purge", "--yes")
    assert (done.returncode, done.stderr) == (0, "")
    assert done.stdout.endswith("Removed Shoal from this host.\n")
    is_as_it_was(extra, forwards=forwards)


@pytest.mark.usefixtures("demanding_engine")
@pytest.mark.soak
def test_a_purge_leaves_what_others_run_on_our_engine_until_it_is_told(pair: Cluster, archive: Path) -> None:
    extra = pair.add("w9")
    forwards = forwarding(extra)
    extra.start()
    extra.import_image(IMAGE, archive, "ENV PATH=/bin")
    pair.join(extra, pair.daemons["m1"], "worker")
    extra.docker(
        "run",
        "-d",
        "--name",
        "db",
        "-v",
        "data:/data",
        IMAGE,
        "sh",
        "-c",
        "echo precious > /data/file; exec sleep 1000",
    )
    refused = plain(extra, "purge", "--yes")
    assert (refused.returncode, f"--data-root {extra.folder}/data" in refused.stderr) == (1, True)
    asked = shoald(extra, "purge")
    assert "1 container (db), 1 volume (data)" in asked.stdout
    assert extra.get("/info")["Swarm"]["LocalNodeState"] == "active", "nobody answered the question"

    kept = shoald(extra, "purge", "--yes")
    assert (kept.returncode, kept.stderr) == (0, "")
    assert extra.engine("exec", "db", "cat", "/data/file") == "precious"
    assert extra.engine_url in kept.stdout
    assert sorted(path.name for path in (extra.folder / "data").iterdir()) == ["engine"]
    assert wrong(extra) == (0, {})

    done = shoald(extra, "purge", "--yes", "--engine-data")
    assert (done.returncode, done.stderr) == (0, "")
    assert "docker0" not in extra.host.run("ip", "-br", "link")
    assert extra.host.run("nft", "list", "tables") == ""
    is_as_it_was(extra, forwards=forwards)


def test_a_purge_leaves_the_engine_of_another_daemon_alone(pair: Cluster, tmp_path: Path) -> None:
    skip_without_dockerd()
    flags = (
        "--engine",
        pair.daemons["w1"].engine_url,
        "--data-root",
        str(tmp_path / "data"),
        "--exec-root",
        str(tmp_path / "run"),
    )
    command = pair.client("beside").command(sys.executable, "-m", "node_agent.main", *flags, "purge", "--yes")
    refused = subprocess.run(command, capture_output=True, text=True, check=False, cwd=REPOSITORY)
    assert (refused.returncode, mentions(refused.stderr, "another shoald", "--engine")) == (
        1,
        True,
    )


def processes_of(daemon: Daemon) -> list[str]:
    """Command lines that name the daemon's folder."""
    found = []
    for file in Path("/proc").glob("[0-9]*/cmdline"):
        try:
            line = file.read_bytes().replace(b"\0", b" ").decode(errors="replace")
        except OSError:
            continue
        if f"{daemon.folder}/" in line:
            found.append(line)
    return found
