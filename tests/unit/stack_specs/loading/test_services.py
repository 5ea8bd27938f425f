"""A service is read with its short syntaxes written out, its environment filled in and its paths made
absolute.
"""

import pytest

from stack_specs.errors import StackError
from stack_specs.model import (
    CredentialSpec,
    FileReference,
    HealthCheck,
    Logging,
    Mount,
    ServiceNetwork,
    TmpfsOptions,
    Ulimit,
)
from stack_specs.ports import Port
from testkit.assertions import GoldenTable
from tests.unit.stack_specs.stack_files import loaded, service, stack_of

GOLDEN = GoldenTable("stack_file_messages")


def refusal(lines: str) -> str:
    with pytest.raises(StackError) as caught:
        loaded(stack_of(lines))
    return str(caught.value)


def test_a_service_without_keys_has_nothing_set() -> None:
    plain = service("")
    assert (plain.name, plain.image, plain.command, plain.deploy.replicas, plain.init) == (
        "web",
        "nginx",
        (),
        None,
        None,
    )


@pytest.mark.parametrize(
    ("written", "command"),
    [
        ("command: sh -c 'a b'", ("sh", "-c", "a b")),
        ("command: [sh, -c, 'a b', '']", ("sh", "-c", "a b", "")),
        ("command: []", ()),
        ("command: ''", ()),
    ],
)
def test_a_command_is_a_line_or_a_list(written: str, command: tuple[str, ...]) -> None:
    assert service(written).command == command


def test_an_open_quote_in_a_command_is_refused_with_its_line() -> None:
    GOLDEN.check("unclosed quote in a command", refusal("command: 'echo \"hi'"))


def test_variables_without_a_value_come_from_the_client() -> None:
    read = service("environment: {A: , B: '', C: x, D: }", env={"A": "a", "B": "b", "C": "c"})
    assert read.environment == {"A": "a", "B": "b", "C": "x", "D": None}


def test_a_list_of_variables_is_a_mapping() -> None:
    assert service("environment: [A=1, B=x=y, C, D=]").environment == {
        "A": "1",
        "B": "x=y",
        "C": None,
        "D": "",
    }


def test_numbers_in_variables_become_text() -> None:
    assert service("environment: {A: 1.50, B: 0x10, C: 1e3, D: ~}").environment == {
        "A": "1.5",
        "B": "16",
        "C": "1000",
        "D": None,
    }


def test_variables_come_from_files_first_and_from_the_service_last() -> None:
    read = service(
        "env_file: [one.env, two.env]\nenvironment: {B: mine}", one__env="A=1\nB=1\nC=1", two__env="C=2\nD=$A"
    )
    assert read.environment == {"A": "1", "B": "mine", "C": "2", "D": "$A"}
    assert read.env_file == ("one.env", "two.env")


@pytest.mark.parametrize(
    "content",
    [
        None,
        "A B=1",
    ],
)
def test_a_bad_env_file_is_refused_at_the_line_that_names_it(content: str | None) -> None:
    with GOLDEN.raises(StackError, f"env_file content: {content!r}"):
        service("env_file:\n  - one.env", **({"one__env": content} if content else {}))


@pytest.mark.parametrize(
    ("written", "hosts"),
    [
        (
            "extra_hosts: ['a:1.1.1.1', 'b=2.2.2.2', 'c:::1', 'd:[::1]', nothing]",
            ("a:1.1.1.1", "b:2.2.2.2", "c:::1", "d:::1"),
        ),
        ("extra_hosts: {b: 2.2.2.2, a: '::1', c: }", ("a:::1", "b:2.2.2.2")),
    ],
)
def test_hosts_keep_the_order_of_a_list_and_are_sorted_from_a_mapping(
    written: str, hosts: tuple[str, ...]
) -> None:
    assert service(written).extra_hosts == hosts


def test_ports_have_a_short_and_a_long_form() -> None:
    read = service(
        "ports: [80, '8080:81/udp', {target: 82, published: 90, mode: host, protocol: tcp}, {target: 83}]"
    )
    assert read.ports == (
        Port(mode="ingress", target=80, protocol="tcp"),
        Port(mode="ingress", target=81, published=8080, protocol="udp"),
        Port(mode="host", target=82, published=90, protocol="tcp"),
        Port(target=83),
    )


def test_an_address_to_publish_on_is_kept_and_one_that_is_ignored_is_warned_of() -> None:
    read = loaded(stack_of("ports: ['127.0.0.1:80-81:80-81', '0.0.0.0:82:82']"))
    assert (read.warnings, [port.address for port in read.services[0].ports]) == (
        (),
        ["127.0.0.1", "127.0.0.1", ""],
    )
    assert loaded(stack_of("ports: ['[::1]:80:80', '127.0.0.1::81']")).warnings == (
        "ignoring IP-address ([::1]:80:80/tcp) service will listen on '0.0.0.0'",
        "ignoring IP-address (127.0.0.1::81/tcp) service will listen on '0.0.0.0'",
    )


def test_volumes_have_a_short_and_a_long_form() -> None:
    read = service(
        "volumes: [data:/db, {type: tmpfs, target: /t, tmpfs: {size: 100}}, {type: bind, source: ./x, "
        "target: /y, read_only: true}]"
    )
    assert read.volumes == (
        Mount(type="volume", source="data", target="/db"),
        Mount(type="tmpfs", target="/t", tmpfs=TmpfsOptions(size=100)),
        Mount(type="bind", source="/srv/x", target="/y", read_only=True),
    )


@pytest.mark.parametrize(
    ("source", "absolute"),
    [
        (".", "/srv"),
        ("../a", "/a"),
        ("~/a", "/home/me/a"),
        ("~", "/home/me"),
        ("/a/../b", "/a/../b"),
        ("C:\\a", "C:\\a"),
    ],
)
def test_a_bound_path_is_absolute(source: str, absolute: str) -> None:
    assert service(f"volumes: ['{source}:/x']", env={"HOME": "/home/me"}).volumes[0].source == absolute


def test_a_relative_path_of_windows_is_one_name() -> None:
    """Docker takes it so on Linux, without a word."""
    stack = loaded(stack_of("volumes: ['.\\data:/x']"))
    assert stack.services[0].volumes[0].source == "/srv/.\\data"
    GOLDEN.check("Windows path in a volume", stack.warnings[0])
    with GOLDEN.raises(StackError, "Windows path in env_file"):
        loaded(stack_of("env_file: .\\app.env"))


def test_without_a_home_there_is_a_warning() -> None:
    stack = loaded(stack_of("volumes: ['~/a:/x']"))
    assert stack.services[0].volumes[0].source == "/srv/~/a"
    GOLDEN.check("home directory without HOME", stack.warnings)


def test_a_member_that_docker_drops_is_named() -> None:
    """Docker says nothing, and a task is then not what the file says."""
    stack = loaded(
        stack_of(
            """
            volumes:
              - {type: bind, source: /a, target: /a, bind: {selinux: z, propagation: shared, x-own: 1}}
              - /b:/b:ro,Z
              - {type: tmpfs, target: /t, tmpfs: {size: 5, noexec: true}}
            secrets: [{source: a, file: b}]
            """
        )
    )
    places = ("volumes.0.bind.selinux", "volumes.2.tmpfs.noexec", "secrets.0.file", "volumes.1: option 'Z'")
    assert len(stack.warnings) == len(places)
    for place in places:
        assert any(warning.startswith(f"services.web.{place} ") for warning in stack.warnings)


def test_an_address_for_all_tasks_of_a_service_is_told_to_have_no_effect() -> None:
    stack = loaded(stack_of("networks: {front: {ipv6_address: 'fd00::5'}}", "networks: {front: {}}"))
    GOLDEN.check("static address", stack.warnings)


def test_marks_that_compose_would_take_off_are_told_to_be_part_of_a_value() -> None:
    stack = loaded(stack_of("env_file: a.env"), a__env='A="x"\nB=1 # one\nC=it\'s\nD=#5\n')
    GOLDEN.check("quotes and comments in env_file", stack.warnings)


def test_networks_are_names_or_a_mapping() -> None:
    assert service("networks: [a, b]").networks == {"a": None, "b": None}
    read = service("networks: {a: , b: {aliases: [x], driver_opts: {k: 1}, ipv4_address: 10.0.0.5}}")
    assert read.networks == {
        "a": None,
        "b": ServiceNetwork(aliases=("x",), driver_opts={"k": "1"}, ipv4_address="10.0.0.5"),
    }


def test_secrets_are_names_or_mappings() -> None:
    read = service("secrets: [a, {source: b, target: c, uid: '1', gid: '2', mode: 0440}]")
    assert read.secrets == (
        FileReference(source="a"),
        FileReference(source="b", target="c", uid="1", gid="2", mode=0o440),
    )


def test_a_health_check_is_a_line_or_a_list() -> None:
    assert service(
        "healthcheck: {test: curl -f x || exit 1, interval: 1m, retries: 2.9}"
    ).healthcheck == HealthCheck(
        test=("CMD-SHELL", "curl -f x || exit 1"),
        interval=service("stop_grace_period: 1m").stop_grace_period,
        retries=2,
    )
    check = service("healthcheck: {test: [CMD, x]}").healthcheck
    assert check is not None
    assert check.test == ("CMD", "x")


def test_limits_are_one_number_or_two() -> None:
    assert service("ulimits: {nproc: 5, nofile: {soft: 1, hard: 2}}").ulimits == {
        "nproc": Ulimit(single=5),
        "nofile": Ulimit(soft=1, hard=2),
    }


def test_small_parts_are_read() -> None:
    read = service(
        """
        dns: 1.1.1.1
        tmpfs: [/a, /b]
        expose: [80, '81-82']
        labels: [a=b, c]
        sysctls: {net.core.somaxconn: 1024}
        logging: {driver: json-file, options: {max-file: 3}}
        credential_spec: {registry: r}
        init: false
        x-own: {a: 1}
        """
    )
    assert (read.dns, read.tmpfs, read.expose) == (("1.1.1.1",), ("/a", "/b"), ("80", "81-82"))
    assert (read.labels, read.sysctls) == ({"a": "b", "c": ""}, {"net.core.somaxconn": "1024"})
    assert read.logging == Logging(driver="json-file", options={"max-file": "3"})
    assert read.credential_spec == CredentialSpec(registry="r")
    assert read.init is False
    assert read.extras == {"x-own": {"a": 1}}


@pytest.mark.parametrize(
    "lines",
    [
        "hostname: 2001-12-14",
        "labels: [2001-12-14]",
        "deploy: {replicas: -1}",
        "configs: [{source: a, mode: -1}]",
        "ports: [80.5]",
        "ports: [{target: 99999999999}]",
        "ulimits: {nofile: 5.0}",
        "volumes: ['']",
        "volumes: [{type: bind, target: /x}]",
        "shm_size: 64",
        "deploy: {resources: {limits: {memory: 5x}}}",
    ],
)
def test_what_only_reading_finds_out_is_refused_with_its_line(lines: str) -> None:
    GOLDEN.check(f"service value: {lines!r}", refusal(lines))
