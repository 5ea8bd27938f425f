"""What `ps`, `images`, `port`, `stats` and `cp` make of the daemon's words, and which keys leave a container.

Pure.
"""

import io
import os
import tarfile
from pathlib import Path
from typing import Any

import pytest

from shoal.cli.commands.containers.container import format_port_bindings, format_replacement_hint
from shoal.cli.commands.containers.container_list import format_container_ports
from shoal.cli.commands.containers.copy import parse_copy_location
from shoal.cli.commands.containers.stats import format_usage
from shoal.cli.commands.images.image_list import iter_image_rows
from shoal.cli.containers.attach import exit_code_for_start_error
from shoal.cli.containers.detach_keys import DEFAULT_DETACH_KEYS, DetachKeyFilter, parse_key_sequence
from shoal.client.archive.tar import extract_tar, stream_tar
from shoal.client.errors import CliError
from testkit.assertions import GoldenTable

GOLDEN = GoldenTable("cli_messages")


def port(inside: int, outside: int = 0, address: str = "", protocol: str = "tcp") -> dict[str, Any]:
    return {
        "PrivatePort": inside,
        "Type": protocol,
        **({"PublicPort": outside, "IP": address} if outside else {}),
    }


def test_ports_that_keep_their_number_are_drawn_together() -> None:
    kept = [port(number, number, "0.0.0.0") for number in (82, 80, 81, 90)]
    assert format_container_ports(kept) == "0.0.0.0:80-82->80-82/tcp, 0.0.0.0:90->90/tcp"
    assert format_container_ports(
        [port(80, 8080, "::"), port(80, 8080, "0.0.0.0"), port(53, protocol="udp")]
    ) == ("53/udp, 0.0.0.0:8080->80/tcp, [::]:8080->80/tcp")


def test_a_published_port_is_found_with_and_without_its_protocol() -> None:
    ports = {
        "80/tcp": [{"HostIp": "0.0.0.0", "HostPort": "8080"}, {"HostIp": "::", "HostPort": "8080"}],
        "53/udp": None,
    }
    assert format_port_bindings(ports, "web", "") == ["80/tcp -> 0.0.0.0:8080", "80/tcp -> [::]:8080"]
    assert format_port_bindings(ports, "web", "80") == ["0.0.0.0:8080", "[::]:8080"]
    with pytest.raises(CliError, match=r"web .*53/udp"):
        format_port_bindings(ports, "web", "53/udp")


@pytest.mark.parametrize(
    ("labels", "cure"),
    [
        ({"com.docker.swarm.service.name": "web"}, "shoal service scale web=0"),
        (
            {"com.docker.swarm.service.name": "shop_db", "com.docker.stack.namespace": "shop"},
            "shoal project stop -p shop db",
        ),
    ],
)
def test_who_stops_a_container_of_a_service_hears_how_to_stop_that(labels: dict[str, str], cure: str) -> None:
    assert format_replacement_hint("x", {"Config": {"Labels": labels}}).endswith(f"`{cure}`")
    assert not format_replacement_hint("x", {"Config": {"Labels": None}})


def test_an_image_has_a_row_for_each_name() -> None:
    image = {
        "Id": "sha256:1",
        "RepoTags": ["a:1", "a:2", "reg:5000/b:1@sha256:9"],
        "RepoDigests": ["a@sha256:5", "c@sha256:6"],
    }
    assert [one[1:4] for one in iter_image_rows(image, with_digests=False)] == [
        ("a", "1", "<none>"), ("a", "2", "<none>"), ("reg:5000/b", "1", "<none>"), ("c", "<none>", "sha256:6"),
    ]  # fmt: skip
    assert next(one[1:4] for one in iter_image_rows(image, with_digests=True)) == ("a", "1", "sha256:5")
    assert [
        one[1:4] for one in iter_image_rows({"Id": "x", "RepoTags": ["<none>:<none>"]}, with_digests=False)
    ] == [("<none>",) * 3]


def test_processors_are_counted_between_two_samples_and_page_cache_is_no_use_of_memory() -> None:
    before = {"cpu_usage": {"total_usage": 100}, "system_cpu_usage": 1000}
    now = {"cpu_usage": {"total_usage": 150}, "system_cpu_usage": 1200, "online_cpus": 4}
    memory = {"usage": 3 << 20, "limit": 8 << 20, "stats": {"inactive_file": 1 << 20}}
    found = format_usage(
        {"cpu_stats": now, "precpu_stats": before, "memory_stats": memory, "pids_stats": {"current": 3}}
    )
    assert (found["CPUPerc"], found["MemUsage"], found["MemPerc"], found["PIDs"]) == (
        "100.00%",
        "2MiB / 8MiB",
        "25.00%",
        "3",
    )
    assert format_usage({})["CPUPerc"] == "0.00%", "a container that does not run has no numbers"


@pytest.mark.parametrize(
    ("said", "code"),
    [
        ('exec: "x": executable file not found in $PATH', 127),
        ("fork/exec /etc: permission denied", 126),
        ("driver failed programming external connectivity", 125),
    ],
)
def test_what_keeps_a_program_from_starting_has_a_shells_exit_code(said: str, code: int) -> None:
    assert exit_code_for_start_error(said) == code


def test_keys_to_leave_are_found_however_they_come_and_others_go_on() -> None:
    keys = DetachKeyFilter(parse_key_sequence(DEFAULT_DETACH_KEYS))
    assert keys.filter_input(b"ls\n\x10x") == b"ls\n\x10x"
    assert (keys.filter_input(b"a\x10"), keys.detached) == (b"a", False)
    assert (keys.filter_input(b"\x11rest"), keys.detached) == (b"", True)
    again = DetachKeyFilter(parse_key_sequence("a,a,b"))
    assert (again.filter_input(b"aaab"), again.detached) == (b"a", True)
    with GOLDEN.raises(ValueError, "invalid detach key"):
        parse_key_sequence("ctrl-")


@pytest.mark.parametrize(
    ("word", "container", "path"),
    [
        ("web:/a", "web", "/a"),
        ("web:", "web", "/"),
        ("/a:b", "", "/a:b"),
        ("./a:b", "", "./a:b"),
        ("file", "", "file"),
        ("-", "", "-"),
    ],
)
def test_what_begins_with_a_slash_or_a_dot_is_here(word: str, container: str, path: str) -> None:
    assert parse_copy_location(word) == (container, path)


# -- archives ------------------------------------------------------------------------------------------------
def test_a_tree_arrives_with_its_links_modes_and_times(tmp_path: Path) -> None:
    source, target = tmp_path / "source", tmp_path / "target"
    (source / "in").mkdir(parents=True)
    target.mkdir()
    (source / "in" / "file").write_text("x")
    (source / "in" / "file").chmod(0o640)
    (source / "same").hardlink_to(source / "in" / "file")
    (source / "link").symlink_to("in/file")
    os.utime(source / "in", (5, 5))
    archive = io.BytesIO(b"".join(stream_tar(str(source), "anything")))
    assert extract_tar(archive, str(target), "tree", preserve_owner=False) == 1
    found = target / "tree"
    assert (found / "link").readlink() == Path("in/file")
    assert (found / "same").samefile(found / "in" / "file")
    assert (found / "in" / "file").stat().st_mode & 0o777 == 0o640
    assert (found / "in").stat().st_mtime == 5


def archived(*members: tuple[str, str | None]) -> io.BytesIO:
    """Names, and for links where they lead."""
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode="w") as archive:
        for name, link in members:
            member = tarfile.TarInfo(name)
            if link is not None:
                member.type, member.linkname = tarfile.SYMTYPE, link
            elif name.endswith("/"):
                member.type = tarfile.DIRTYPE
            archive.addfile(member)
    out.seek(0)
    return out


@pytest.mark.parametrize(
    "members",
    [
        (("d/", None), ("d/../../out", None)),
        (("d/", None), ("d/l", "/tmp"), ("d/l/out", None)),
        (("d", ".."), ("d/out", None)),
    ],
)
def test_an_archive_writes_nowhere_else(tmp_path: Path, members: tuple[tuple[str, str | None], ...]) -> None:
    folder = tmp_path / "a" / "b"
    folder.mkdir(parents=True)
    with pytest.raises(CliError) as caught:
        extract_tar(archived(*members), str(folder), "d", preserve_owner=False)
    GOLDEN.check(f"cp: archive escapes: {members}", str(caught.value).replace(str(tmp_path), "DIR"))
    assert not list(tmp_path.rglob("out"))


def test_a_folder_and_a_file_do_not_take_each_others_place(tmp_path: Path) -> None:
    (tmp_path / "d").write_text("x")
    with pytest.raises(CliError, match="cannot overwrite"):
        extract_tar(archived(("d/", None)), str(tmp_path), "d", preserve_owner=False)
    (tmp_path / "f").mkdir()
    with pytest.raises(CliError, match="cannot overwrite directory"):
        extract_tar(archived(("f", None)), str(tmp_path), "f", preserve_owner=False)


def test_a_read_only_folder_takes_its_files_before_it_is_one(tmp_path: Path) -> None:
    """Such as those of Go's modules, which only root could copy."""
    source, target = tmp_path / "mod", tmp_path / "copy"
    source.mkdir()
    (source / "file").touch()
    source.chmod(0o555)
    modes: list[int] = []
    archive = io.BytesIO(b"".join(stream_tar(str(source), "mod")))
    extract_tar(
        archive,
        str(tmp_path),
        "copy",
        preserve_owner=False,
        on_progress=lambda _: modes.append(target.stat().st_mode & 0o777),
    )
    assert modes[-1] == 0o755
    assert target.stat().st_mode & 0o777 == 0o555


def test_a_file_that_becomes_shorter_while_it_is_read_is_told_of(tmp_path: Path) -> None:
    (tmp_path / "log").write_bytes(b"x" * 100)

    def rotate(member: tarfile.TarInfo) -> tarfile.TarInfo:
        os.truncate(tmp_path / "log", 10)
        return member

    with pytest.raises(CliError) as caught:
        b"".join(stream_tar(str(tmp_path / "log"), "log", rotate))
    GOLDEN.check("cp: file shrinks", str(caught.value).replace(str(tmp_path), "DIR"))


def test_an_archive_that_breaks_off_is_told_of(tmp_path: Path) -> None:
    archive = b"".join(stream_tar(__file__, "file"))
    with GOLDEN.raises(CliError, "cp: truncated archive"):
        extract_tar(io.BytesIO(archive[:1000]), str(tmp_path), "file", preserve_owner=False)
