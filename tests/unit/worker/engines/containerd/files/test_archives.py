"""Files of containers as tar archives, and back."""

import io
import os
import stat
import tarfile
from pathlib import Path

import pytest

from worker.engines.containerd.files.access import (
    ADDED,
    DELETED,
    MODIFIED,
    Bind,
    build_filesystem_view,
    diff_filesystem,
)
from worker.engines.containerd.files.archives import BadArchive, CannotReplace, extract, write_tree
from worker.engines.containerd.files.helper import normalize_path
from worker.engines.containerd.messages import Mount


def packed(path: Path, name: str) -> io.BytesIO:
    made = io.BytesIO()
    write_tree(str(path), name, made)
    made.seek(0)
    return made


def archive(*entries: tuple[str, bytes | None]) -> io.BytesIO:
    """Files with their content, or folders."""
    made = io.BytesIO()
    with tarfile.open(fileobj=made, mode="w") as tar:
        for name, content in entries:
            entry = tarfile.TarInfo(name)
            entry.uid, entry.gid = os.getuid(), os.getgid()
            entry.type, entry.size = (
                (tarfile.DIRTYPE, 0) if content is None else (tarfile.REGTYPE, len(content))
            )
            entry.mode = 0o755
            tar.addfile(entry, io.BytesIO(content or b""))
    made.seek(0)
    return made


@pytest.fixture
def tree(tmp_path: Path) -> Path:
    (tmp_path / "from/inner").mkdir(parents=True)
    (tmp_path / "from/inner/file").write_bytes(b"x" * 3_000_000)
    (tmp_path / "from/inner/file").chmod(0o4750)
    os.link(tmp_path / "from/inner/file", tmp_path / "from/same")
    (tmp_path / "from/link").symlink_to("/nowhere")
    (tmp_path / os.fsdecode(b"from/\xff\xfe name")).touch()
    os.mkfifo(tmp_path / "from/pipe")
    return tmp_path / "from"


@pytest.mark.parametrize(
    ("path", "plain"),
    [
        ("d", "/d"),
        ("/d/", "/d/"),
        ("//d//e", "/d/e"),
        ("/d/.", "/d/."),
        ("/d/..", "/"),
        ("/", "/"),
        ("/.", "/."),
        (".", "/."),
        ("/../..", "/"),
    ],
)
def test_a_path_is_taken_from_the_root_without_a_detour(path: str, plain: str) -> None:
    assert normalize_path(path) == plain


def test_what_is_packed_is_the_same_when_it_is_unpacked(tree: Path, tmp_path: Path) -> None:
    (into := tmp_path / "into").mkdir()
    extract(packed(tree, "d"), str(into))
    names = {str(path.relative_to(tree)) for path in tree.rglob("*")}
    assert {str(path.relative_to(into / "d")) for path in (into / "d").rglob("*")} == names
    assert (into / "d/inner/file").stat().st_mode == (tree / "inner/file").stat().st_mode
    assert (into / "d/same").stat().st_ino == (into / "d/inner/file").stat().st_ino
    assert (into / "d/link").readlink() == Path("/nowhere")
    assert stat.S_ISFIFO((into / "d/pipe").stat().st_mode)
    assert int((into / "d").stat().st_mtime) == int(tree.stat().st_mtime)


@pytest.mark.parametrize(
    ("name", "found"),
    [("/", {"/", "/same", "/inner/file"}), ("", {"same", "inner/file"}), (".", {".", "./same"})],
)
def test_names_begin_as_clients_expect(tree: Path, name: str, found: set[str]) -> None:
    with tarfile.open(fileobj=packed(tree, name)) as tar:
        assert found <= {one.name or "/" for one in tar}


def test_a_link_is_packed_and_not_what_it_leads_to(tree: Path) -> None:
    (tree / "to-inner").symlink_to("inner")
    with tarfile.open(fileobj=packed(tree / "to-inner", "to-inner")) as tar:
        assert [(one.name, one.linkname) for one in tar] == [("to-inner", "inner")]


def test_folders_and_files_give_way_to_one_another_unless_they_are_to_keep(tree: Path) -> None:
    with pytest.raises(CannotReplace, match='cannot overwrite directory "inner" with non-directory'):
        extract(archive(("inner", b"new")), str(tree), no_overwrite_dir_non_dir=True)
    with pytest.raises(CannotReplace, match='cannot overwrite non-directory "same" with directory'):
        extract(archive(("same", None)), str(tree), no_overwrite_dir_non_dir=True)
    extract(
        archive(("inner", b"new"), ("same", None), ("link", b"no link"), ("deep/er/file", b"")), str(tree)
    )
    assert (tree / "inner").read_bytes() == b"new"
    assert (tree / "same").is_dir()
    assert (tree / "link").read_bytes() == b"no link"
    assert (tree / "deep/er/file").exists()


@pytest.mark.parametrize(
    "content",
    [b"no archive" * 100, archive(("../out", b"")).getvalue(), archive(("a", b"x" * 9999)).getvalue()[:5000]],
)
def test_what_is_no_whole_archive_is_refused(tmp_path: Path, content: bytes) -> None:
    with pytest.raises(BadArchive):
        extract(io.BytesIO(content), str(tmp_path))


def test_nothing_is_an_archive_of_nothing(tmp_path: Path) -> None:
    extract(io.BytesIO(), str(tmp_path))
    assert not any(tmp_path.iterdir())


def test_changes_are_what_the_top_of_the_overlay_says_against_the_layers(tmp_path: Path) -> None:
    for path in ("upper/etc", "upper/new/deep", "one/etc", "one/still", "two/etc"):
        (tmp_path / path).mkdir(parents=True)
    for path in (
        "upper/etc/changed",
        "upper/etc/back",
        "upper/new/deep/file",
        "upper/etc/hosts",
        "two/etc/changed",
        "two/etc/gone",
        "two/etc/back",
    ):
        (tmp_path / path).touch()
    for path in ("upper/etc/gone", "one/etc/back"):
        os.mknod(tmp_path / path, stat.S_IFCHR)
    (tmp_path / "upper/still").mkdir()
    options = (f"lowerdir={tmp_path}/one:{tmp_path}/two", f"upperdir={tmp_path}/upper")
    found = diff_filesystem(
        [Mount(type="overlay", source="overlay", options=options)],
        {"mounts": [{"destination": "/etc/hosts"}]},
    )
    assert dict(found) == {
        "/etc": MODIFIED,
        "/etc/back": ADDED,
        "/etc/changed": MODIFIED,
        "/etc/gone": DELETED,
        "/new": ADDED,
        "/new/deep": ADDED,
        "/new/deep/file": ADDED,
    }


def test_a_view_has_the_binds_and_nothing_that_the_kernel_makes_up() -> None:
    spec = {
        "root": {"readonly": True},
        "mounts": [
            {"destination": "/proc", "type": "proc", "source": "proc"},
            {"destination": "/data", "type": "bind", "source": "/volumes/data", "options": ["rbind", "rw"]},
            {"destination": "/run/secrets/key", "type": "bind", "source": "/key", "options": ["bind", "ro"]},
            {"destination": "/all", "type": "bind", "source": "/srv", "options": ["rbind", "rro"]},
        ],
    }
    view = build_filesystem_view(spec, mount_dir="/at", root="/rootfs")
    assert view.binds == (
        Bind(source="/volumes/data", target="/data"),
        Bind(source="/key", target="/run/secrets/key", read_only=True, recursive=False),
        Bind(source="/srv", target="/all", read_only=True, recursive_read_only=True),
    )
    assert view.read_only
