"""/etc/hosts, hostname and resolv.conf say what they say under Docker."""

import pytest

from shoal_common.api.services.run_options import RunOptions
from shoal_common.api.specs import ContainerSpec, DNSConfig
from worker.engines.containerd.bundle.container_files import render_container_files
from worker.engines.containerd.bundle.context import BundleContext, HostProperties
from worker.interfaces import ContainerPlan, EngineError

HOST = HostProperties(
    name="vm",
    hosts="127.0.0.1 vm\n",
    resolv_conf="# x\nnameserver 127.0.0.53\nnameserver 10.0.0.2\nsearch a.b c.d\noptions edns0\n",
)


PLAIN = ContainerSpec()


def files(
    spec: ContainerSpec = PLAIN, run: RunOptions | None = None, host: HostProperties = HOST, **place: object
) -> dict[str, str]:
    plan = ContainerPlan(name="web", labels={}, spec=spec, run=run, hostname="web-1")
    return dict(render_container_files(plan, BundleContext(id="x", state_dir="/c", host=host, **place)))  # type: ignore[arg-type]


def test_a_container_finds_itself_and_who_it_was_told_of() -> None:
    spec = ContainerSpec(hosts=("10.0.0.9 db store", "host-gateway out"))
    found = files(spec, RunOptions(domainname="ex.org"), addresses=("172.17.0.2",), gateway="172.17.0.1")
    assert found["hosts"].splitlines()[-4:] == [
        "10.0.0.9\tdb",
        "10.0.0.9\tstore",
        "172.17.0.1\tout",
        "172.17.0.2\tweb-1.ex.org web-1",
    ]
    assert found["hosts"].startswith("127.0.0.1\tlocalhost\n::1\tlocalhost ip6-localhost ip6-loopback\n")
    assert (found["hostname"], found["dockerenv"]) == ("web-1\n", "")


def test_on_the_hosts_network_it_has_the_hosts_names() -> None:
    found = files(network="host")
    assert (found["hosts"], found["resolv.conf"].splitlines()[0]) == (
        "127.0.0.1 vm\n",
        "nameserver 127.0.0.53",
    )


@pytest.mark.parametrize(
    ("wanted", "host", "expected"),
    [
        (None, HOST, "nameserver 10.0.0.2\nsearch a.b c.d\noptions edns0\n"),
        (
            DNSConfig(nameservers=("9.9.9.9",), search=("x.y",), options=("ndots:3",)),
            HOST,
            "nameserver 9.9.9.9\nsearch x.y\noptions ndots:3\n",
        ),
        (DNSConfig(search=(".",)), HOST, "nameserver 10.0.0.2\noptions edns0\n"),
        (None, HostProperties(resolv_conf="nameserver ::1\n"), "nameserver 8.8.8.8\nnameserver 8.8.4.4\n"),
    ],
)
def test_name_servers_are_the_hosts_as_far_as_they_can_be_reached(
    wanted: DNSConfig | None, host: HostProperties, expected: str
) -> None:
    assert files(ContainerSpec(dns_config=wanted), host=host)["resolv.conf"] == expected


def test_the_engines_settings_come_before_the_hosts() -> None:
    given = DNSConfig(nameservers=("10.99.0.102",), search=("corp.example",))
    own = ContainerSpec(dns_config=DNSConfig(search=("x.y",)))
    assert files(dns=given)["resolv.conf"] == "nameserver 10.99.0.102\nsearch corp.example\noptions edns0\n"
    assert files(own, dns=given)["resolv.conf"] == "nameserver 10.99.0.102\nsearch x.y\noptions edns0\n"


def test_without_a_way_to_the_host_there_is_no_gateway() -> None:
    with pytest.raises(EngineError, match="unable to derive the IP value for host-gateway"):
        files(ContainerSpec(hosts=("host-gateway out",)))
