"""The daemon's settings: dockerd's rules for files and flags, and no way to open root to everyone by
mistake.
"""

import pytest
from msgspec.structs import replace

from node_agent.config import (
    Config,
    HostAddress,
    get_insecure_api_warnings,
    merge_config,
    parse_engine_options,
    parse_host,
    validate_config,
)
from shoal_common.api.errors import InvalidArgument
from testkit.assertions import raises_code


def test_nothing_given_is_the_defaults() -> None:
    assert merge_config(b"", {}) == Config()


def test_file_and_flags_add_up() -> None:
    config = merge_config(b'{"labels": ["zone=a"], "debug": true}', {"data-root": "/srv/shoal"})
    assert (config.label_map, config.debug, config.data_root) == ({"zone": "a"}, True, "/srv/shoal")


def test_a_file_that_windows_saved_is_read() -> None:
    """As by dockerd from 23 on."""
    assert merge_config(b'\xef\xbb\xbf{"debug": true}\r\n', {}).debug


@pytest.mark.parametrize(
    ("file", "flags", "code", "details"),
    [
        (b'{"debug": true}', {"debug": True}, "duplicate_option", {"field": "debug"}),
        (b'{"bridge": "x"}', {}, "unsupported_field", {"field": "bridge"}),
        (b"{", {}, "invalid_config_file", {}),
        (b'{"labels": "a=b"}', {}, "invalid_value", {"field": "labels"}),
        (b'{"log-level": "loud"}', {}, "invalid_value", {"field": "log-level", "value": "loud"}),
        (b'{"labels": ["novalue"]}', {}, "invalid_value", {"field": "labels", "value": "novalue"}),
        (b'{"hosts": ["tcp://0.0.0.0:2375"]}', {}, "tls_required", {}),
        (b'{"hosts": ["tcp://localhost.example.org:2375"]}', {}, "tls_required", {}),
        (b'{"hosts": ["ftp://x"]}', {}, "invalid_address", {"reason": "unsupported_scheme"}),
        (b'{"data-root": "relative"}', {}, "invalid_value", {"field": "data-root"}),
        (b'{"data-key-rotation": 0}', {}, "invalid_value", {"field": "data-key-rotation"}),
        (b'{"hosts": ["/run/x.sock"]}', {}, "invalid_address", {"reason": "unsupported_scheme"}),
        (b'{"hosts": ["tcp://10.0.0.1"]}', {}, "tls_required", {}),
        (b'{"metrics-addr": "9323"}', {}, "invalid_value", {"field": "metrics-addr"}),
    ],
)
def test_what_cannot_work_is_refused_with_the_place_and_the_cure(
    file: bytes, flags: dict[str, object], code, details
) -> None:
    with raises_code(InvalidArgument, code, **details):
        merge_config(file, flags)


@pytest.mark.parametrize(
    ("key", "written", "meant"),
    [
        ("log-level", '"INFO"', "info"),
        ("log-level", '"Warn"', "warn"),
        ("log-level", '"trace"', "debug"),
        ("log-level", '"panic"', "fatal"),
        ("log-level", '""', "info"),
        ("log-level", "null", "info"),
        ("log-format", '""', "text"),
        ("hosts", "[]", ("unix:///run/shoal/shoal.sock",)),
        ("hosts", '["fd://", "unix://"]', ("unix:///run/shoal/shoal.sock",)),
        (
            "hosts",
            '["127.0.0.1:99", "tcp://", "tcp://[::1]"]',
            ("tcp://127.0.0.1:99", "tcp://localhost:2375", "tcp://[::1]:2375"),
        ),
        ("data-root", '""', "/var/lib/shoal"),
        ("shutdown-timeout", "0", 15),
        ("shutdown-timeout", "-1", 365 * 24 * 3600),
        ("metrics-addr", '":9323"', "0.0.0.0:9323"),
    ],
)
def test_values_are_written_as_for_dockerd(key: str, written: str, meant: object) -> None:
    """Each line is one that `dockerd --validate` accepts."""
    assert getattr(merge_config(f'{{"{key}": {written}}}'.encode(), {}), key.replace("-", "_")) == meant


def test_options_of_the_engine_are_json_or_words() -> None:
    given = ["storage-driver=overlay2", 'insecure-registries=["a:5000"]', "mtu=1400", "log-opts={"]
    assert parse_engine_options(given) == {
        "storage-driver": "overlay2",
        "insecure-registries": ["a:5000"],
        "mtu": 1400,
        "log-opts": "{",
    }
    assert merge_config(b'{"engine-options": {"mtu": 1400}}', {}).engine_options == {"mtu": 1400}
    for wrong in ("mtu", "=1", "mtu="):
        with raises_code(InvalidArgument, "invalid_value", field="engine-options"):
            parse_engine_options([wrong])


def test_addresses_to_listen_on() -> None:
    assert parse_host("unix:///run/shoal/shoal.sock") == HostAddress("unix", path="/run/shoal/shoal.sock")
    assert parse_host("tcp://127.0.0.1:2375") == HostAddress("tcp", host="127.0.0.1", port=2375)


def test_an_address_without_certificates_is_warned_of_in_dockers_words() -> None:
    local = Config(hosts=("unix:///a", "tcp://127.0.0.1:2375"))
    validate_config(local)
    (warning,) = get_insecure_api_warnings(local)
    assert warning.startswith("WARNING: API is accessible on http://127.0.0.1:2375 without encryption. ")
    assert (
        "on https://127.0.0.1:2375 without TLS client verification"
        in get_insecure_api_warnings(replace(local, tls=True))[0]
    )
    assert (
        get_insecure_api_warnings(replace(local, tlsverify=True)) == get_insecure_api_warnings(Config()) == ()
    )


@pytest.mark.parametrize(
    ("content", "cause"),
    [
        (b"{\n// note\n}", "line 2.*comment"),
        (b'{"debug": true,}', "line 1.*comma"),
        ("{}".encode("utf-16"), "UTF-8"),
    ],
)
def test_syntax_error_has_its_line_and_cause(content, cause):
    with pytest.raises(InvalidArgument, match=cause):
        merge_config(content, {})
