"""The promise: values are spelt as for Docker's CLI, and what cannot be meant is refused."""

import time
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest

from shoal.client.errors import CliError
from shoal.client.flags import subnets, timestamps, values
from shoal.client.flags.parser import Flags
from shoal.client.flags.swarm import (
    load_public_keys,
    merge_swarm_flags,
    parse_external_ca,
    parse_hostname,
    parse_listen_address,
    parse_receiver,
    parse_subnets,
)
from testkit.assertions import GoldenTable

GOLDEN = GoldenTable("cli_messages")


@pytest.mark.parametrize(
    ("text", "nanoseconds"),
    [
        ("0", 0),
        ("1s", 10**9),
        ("1.5s", 1_500_000_000),
        ("1h2m3s", 3_723 * 10**9),
        ("-2m", -120 * 10**9),
        (".5ms", 500_000),
        ("3us", 3000),
        ("3µs", 3000),
    ],
)
def test_durations_are_gos(text: str, nanoseconds: int) -> None:
    assert values.parse_duration(text) == nanoseconds


@pytest.mark.parametrize("text", ["", "5", "s", "1x", "1 s", "--1s", "1s2", "1h-1m", "."])
def test_other_words_are_no_durations(text: str) -> None:
    with pytest.raises(ValueError, match="time: "):
        values.parse_duration(text)


@pytest.mark.parametrize(
    ("text", "size"),
    [
        ("0", 0),
        ("512", 512),
        ("1k", 1024),
        ("1KB", 1024),
        ("1KiB", 1024),
        ("1.5g", 1610612736),
        ("2 mb", 2097152),
        ("3b", 3),
        (".5k", 512),
    ],
)
def test_sizes_are_binary(text: str, size: int) -> None:
    assert values.parse_size(text) == size


@pytest.mark.parametrize("text", ["", "x", "1x", "-1", "1..", "1kk", "1 k k"])
def test_other_words_are_no_sizes(text: str) -> None:
    with pytest.raises(ValueError, match="invalid size"):
        values.parse_size(text)


@pytest.mark.parametrize(
    ("text", "number"), [("7", 7), ("0x10", 16), ("010", 8), ("0b11", 3), ("0o17", 15), ("1_000", 1000)]
)
def test_whole_numbers_may_have_a_base(text: str, number: int) -> None:
    assert values.parse_uint(text) == number
    assert values.parse_int(f"-{text}") == -number


@pytest.mark.parametrize("text", ["", "-1", "+1", "1.0", " 1", "08", "18446744073709551616"])
def test_other_words_are_no_counts(text: str) -> None:
    with pytest.raises(ValueError, match=r"strconv\.ParseUint"):
        values.parse_uint(text)


def test_a_ratio_is_as_short_as_its_32_bits_allow() -> None:
    assert [values.parse_float32(text) for text in ("0.1", "1", "0.123456789", ".25")] == [
        0.1,
        1.0,
        0.12345679,
        0.25,
    ]


@pytest.mark.parametrize(
    ("text", "nano"), [("1", 10**9), ("0.5", 5 * 10**8), ("1/4", 25 * 10**7), ("1e-3", 10**6)]
)
def test_cpus_are_counted_in_billionths(text: str, nano: int) -> None:
    assert values.parse_nano_cpus(text) == nano


@pytest.mark.parametrize("text", ["x", "", "1/0", "0.00000000001"])
def test_other_words_are_no_cpus(text: str) -> None:
    with pytest.raises(ValueError, match=r"rational|precise"):
        values.parse_nano_cpus(text)


def test_fields_may_be_quoted() -> None:
    assert values.split_fields('a=1,"b=2,3",c') == ["a=1", "b=2,3", "c"]
    with pytest.raises(ValueError, match="quoted-field"):
        values.split_fields('a=1,"b=2')


NOW = datetime(2026, 1, 2, 3, 4, 5, tzinfo=UTC)


@pytest.mark.parametrize(
    ("text", "seconds"),
    [
        ("1136073600", "1136073600"),
        ("1136073600.5", "1136073600.5"),
        ("10m", "1767322445.000000000"),
        ("2026-01-02", "1767312000.000000000"),
        ("2026-01-02T03:04:05Z", "1767323045.000000000"),
        ("2026-01-02T03:04:05.123456789Z", "1767323045.123456789"),
        ("2026-01-02T03:04:05+01:00", "1767319445.000000000"),
        ("2026-01-02T03:04", "1767323040.000000000"),
        ("today", "1767312000"),
        ("yesterday", "1767225600"),
        ("yesterday 14:00", "1767276000"),
        ("Yesterday", "1767225600"),
        ("02:30", "1767321000"),
        ("2h ago", "1767315845.000000000"),
        ("2 hours", "1767315845.000000000"),
        ("3d", "1767063845.000000000"),
        ("1w1d2h", "1766624645.000000000"),
        ("2 hours ago", "1767315845.000000000"),
    ],
)
def test_moments_are_given_to_the_api_as_seconds(text: str, seconds: str) -> None:
    assert timestamps.parse_timestamp(text, now=NOW) == seconds


@pytest.mark.parametrize("text", ["tomorrow", "2026-13-01", "10x", "d", "3d2", "hours ago"])
def test_other_words_are_no_moments(text: str) -> None:
    with pytest.raises(ValueError, match="failed to parse"):
        timestamps.parse_timestamp(text, now=NOW)


def test_local_times_use_the_utc_offset_of_their_own_day() -> None:
    try:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("TZ", "CET-1CEST,M3.5.0,M10.5.0/3")
            time.tzset()
            for text, offset in (("2026-01-10T14:00", "+01:00"), ("2026-07-10T14:00", "+02:00")):
                assert timestamps.parse_timestamp(text) == timestamps.parse_timestamp(text + offset)
            seconds = timestamps.parse_timestamp(
                "yesterday 14:00", now=datetime.fromisoformat("2026-10-25T09:00")
            )
            assert int(seconds) == datetime(2026, 10, 24, 12, tzinfo=UTC).timestamp()
    finally:
        time.tzset()


def test_ranges_gateways_and_auxiliary_addresses_go_to_their_subnets() -> None:
    found = subnets.build_ipam_pools(
        ["10.1.0.0/16", "10.2.0.0/16"], ["10.2.3.0/24"], ["10.1.0.1"], {"a": "10.2.0.9"}
    )
    assert found == [
        {"Subnet": "10.1.0.0/16", "Gateway": "10.1.0.1"},
        {"Subnet": "10.2.0.0/16", "IPRange": "10.2.3.0/24", "AuxiliaryAddresses": {"a": "10.2.0.9"}},
    ]


@pytest.mark.parametrize(
    ("nets", "ranges", "gateways", "aux", "said"),
    [
        ([], ["10.1.0.0/24"], [], {}, "every ip-range or gateway must have a corresponding subnet"),
        (["10.1.0.0/16"], ["10.2.0.0/24"], [], {}, "no matching subnet for range 10.2.0.0/24"),
        (
            ["10.1.0.0/16", "10.1.2.0/24"],
            [],
            [],
            {},
            "multiple overlapping subnet configuration is not supported",
        ),
        (
            ["10.1.0.0/16", "10.2.0.0/16"],
            [],
            ["10.1.0.1", "10.1.0.2"],
            {},
            "cannot configure multiple gateways",
        ),
        (["x"], [], [], {}, "invalid subnet x"),
        (["10.1.0.0/16"], [], [], {"a": "nope"}, "invalid aux-address nope"),
    ],
)
def test_pools_that_do_not_fit_are_refused(
    nets: list[str], ranges: list[str], gateways: list[str], aux: dict[str, str], said: str
) -> None:
    with pytest.raises(ValueError, match=said):
        subnets.build_ipam_pools(nets, ranges, gateways, aux)


def test_only_the_settings_that_were_said_change_the_swarms_spec() -> None:
    before = {"Name": "default", "Raft": {"SnapshotInterval": 5, "ElectionTick": 10}, "CAConfig": None}
    after = merge_swarm_flags(
        before, Flags({"snapshot-interval": 7, "cert-expiry": 9, "autolock": True, "rebalance": 2})
    )
    assert after == {
        "Name": "default",
        "Raft": {"SnapshotInterval": 7, "ElectionTick": 10},
        "CAConfig": {"NodeCertExpiry": 9},
        "EncryptionConfig": {"AutoLockManagers": True},
        "Labels": {"io.shoal.rebalance": "2"},
    }
    assert before["CAConfig"] is None


def test_listen_addresses_get_the_swarms_port() -> None:
    assert [parse_listen_address(text) for text in ("eth0", "1.2.3.4:99", "0.0.0.0")] == [
        "eth0:2377",
        "1.2.3.4:99",
        "0.0.0.0:2377",
    ]


@pytest.mark.parametrize(
    ("text", "address"),
    [
        (":2377", "0.0.0.0:2377"),
        (":99", "0.0.0.0:99"),
        ("face:99", "face:99"),
        ("::", "[::]:2377"),
        ("fe80::1", "[fe80::1]:2377"),
        ("[::]", "[::]:2377"),
        ("[::]:99", "[::]:99"),
    ],
)
def test_a_listen_address_has_exactly_one_port(text: str, address: str) -> None:
    assert parse_listen_address(text) == address


def test_the_consoles_name_may_be_its_address() -> None:
    for typed in ("console.example.org", "https://Console.example.org/", "CONSOLE.example.org."):
        assert parse_hostname(typed) == "console.example.org"
    assert parse_hostname("") == ""
    with pytest.raises(ValueError, match=r"console\.example\.org"):
        parse_hostname("10.0.0.1")


def test_an_external_ca_needs_protocol_and_url() -> None:
    assert parse_external_ca("protocol=cfssl,url=https://x,a=b") == {
        "Protocol": "cfssl",
        "URL": "https://x",
        "Options": {"a": "b"},
    }
    for text in ("protocol=cfssl", "url=x", "protocol=foo,url=x", "x"):
        with pytest.raises(ValueError, match=r"parameter|unrecognized|key=value"):
            parse_external_ca(text)


def test_address_pools_are_networks() -> None:
    assert parse_subnets("10.1.2.3/16,10.2.0.0/16") == ["10.1.0.0/16", "10.2.0.0/16"]
    with pytest.raises(ValueError, match="CIDR"):
        parse_subnets("ten")


def test_snapshots_are_labels_of_the_swarm() -> None:
    after = merge_swarm_flags(
        {"Labels": {"a": "b"}},
        Flags({"snapshot-every": "6h", "snapshot-keep": 3, "snapshot-to": "/b", "snapshot-key": "age1x"}),
    )
    assert after["Labels"] == {
        "a": "b",
        "io.shoal.snapshot-every": "6h",
        "io.shoal.snapshot-keep": "3",
        "io.shoal.snapshot-to": "/b",
        "io.shoal.snapshot-key": "age1x",
    }


def test_a_public_key_is_given_as_it_is_or_in_a_file_and_never_the_private_one(tmp_path: Path) -> None:
    public, private = tmp_path / "public", tmp_path / "private"
    public.write_text("# ops\nage1x\n\nssh-ed25519 AAAA me\n")
    private.write_text("# public key: age1x\nAGE-SECRET-KEY-1X\n")
    assert [load_public_keys(text) for text in ("", "age1x", str(public))] == [
        "",
        "age1x",
        "age1x\nssh-ed25519 AAAA me",
    ]
    with pytest.raises(ValueError, match="private key"):
        load_public_keys(str(private))
    with GOLDEN.raises(ValueError, "backup key: neither a key nor a file"):
        load_public_keys("nothing")


def test_a_key_is_read_as_windows_saves_it_and_no_key_is_refused(tmp_path: Path) -> None:
    public, empty = tmp_path / "public", tmp_path / "empty"
    public.write_bytes("# für uns\r\nage1x\r\n".encode("utf-8-sig"))
    empty.write_bytes("# later\r\n".encode("utf-8-sig"))
    assert (load_public_keys(str(public)), load_public_keys(" age1x ")) == ("age1x", "age1x")
    with pytest.raises(ValueError) as caught:
        load_public_keys(str(empty))
    GOLDEN.check("backup key: empty file", str(caught.value).replace(str(empty), "FILE"))


def test_who_is_told_of_problems_is_added_changed_and_taken_away_one_by_one() -> None:
    chat, events, secret = "https://a.example/?b=c", "deploys,nodes=https://a.example/?b=c", "secret:ops"
    spec: dict[str, Any] = {"Labels": {"a": "b"}}
    for flags, label in (
        ({"notify": [chat, secret]}, f"{chat} {secret}"),
        ({"notify": [events]}, f"{events} {secret}"),
        ({"notify-rm": [chat]}, secret),
        ({"notify-rm": [secret]}, None),
    ):
        spec = merge_swarm_flags(spec, Flags(flags))
        assert spec["Labels"] == {"a": "b", **({"io.shoal.notify": label} if label else {})}
    with GOLDEN.raises(ValueError, "receiver: space in the URL"):
        parse_receiver("https://a.example/x y")


@pytest.mark.parametrize(("text", "sent"), [("1735830240", "1735830240"), ("2h", "7200s")])
def test_since_sends_an_age_as_a_duration_and_unix_time_unchanged(text, sent):
    assert timestamps.parse_since(Flags({"since": text})) == {"since": sent}


@pytest.mark.parametrize("text", ["-2h", "2999-01-01"])
def test_records_cannot_start_in_the_future(text):
    assert timestamps.parse_since(Flags({"since": "2h"})) == {"since": "7200s"}
    with pytest.raises(CliError, match="future"):
        timestamps.parse_since(Flags({"since": text}))
