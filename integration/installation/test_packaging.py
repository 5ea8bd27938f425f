"""packaging/install.sh and purge.sh: the unit starts the program that was installed, and what goes is what
was installed.

Each runs in a mount namespace with its own /etc, /opt, /srv, /run and /usr/local, with a Python that stands
in for pip and venv. The tests of how a host gets its Python use the real uv and interpreter.
"""

import shutil
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest

from testkit.assertions import assert_lines, mentions
from testkit.cluster_rig import REPOSITORY
from testkit.python_archive import write_python_downloads

pytestmark = [pytest.mark.root]

_PYTHON = """\
#!/bin/sh
# python -c ..., -m venv FOLDER, -m pip ...
case "$1 $2" in
    -c*realpath*) readlink -f "$0" ;;
    -c*fsyntax-only*) [ -e "${COMPILER:-/}" ] ;;
    "-m venv")
        [ -z "$REAL_VENV" ] || { mkdir -p "$3"; cp -a "$REAL_VENV/." "$3"; rm "$3/bin/python"; }
        mkdir -p "$3/bin" "$3/lib"; ln -s "$0" "$3/bin/python"; touch "$3/pyvenv.cfg" ;;
    "-m pip")
        [ -d "${0%/bin/*}/lib" ] || exit 1
        [ "$3" = install ] || exit 0
        case $* in *--only-binary*) [ -n "$HAS_WHEEL" ]; exit ;; esac
        [ -z "$NO_INDEX" ] || exit 1
        printf '#!/bin/sh\\necho "shoald $*, installed %s"\\n' "$(cat /version)" >"${0%/python}/shoald"
        cp "${0%/python}/shoald" "${0%/python}/shoal"; chmod +x "${0%/python}"/shoal* ;;
esac
"""
_HOST = """\
set -e
export PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
for folder in /opt /srv /run /usr/local; do mount -t tmpfs none "$folder"; done
cp -a /etc "$1/etc"; mount --bind "$1/etc" /etc
rm -rf /etc/systemd/system /etc/shoal; mkdir -p /etc/systemd/system /usr/local/bin
unset PREFIX
set +e
"""


class Host:
    """Runs scripts one after the other as one shell of a host that has nothing of ours."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        python = folder / "python"
        python.write_text(_PYTHON.replace("/version", f"{folder}/version"))
        python.chmod(0o755)

    def run(self, script: str) -> list[str]:
        """What it prints on both streams."""
        known = (
            f"export PYTHON='{self._folder}/python'; release() {{ echo $1 >'{self._folder}/version'; }}; "
            f"cd '{REPOSITORY}'\n"
        )
        command = (
            "unshare",
            "--mount",
            "sh",
            "-c",
            _HOST + known + textwrap.dedent(script),
            "sh",
            str(self._folder),
        )
        done = subprocess.run(
            command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False
        )
        return done.stdout.splitlines()


@pytest.fixture
def host(tmp_path: Path) -> Host:
    return Host(tmp_path)


@pytest.fixture(scope="module")
def python(tmp_path_factory):
    """A copy of this interpreter, which may be in a directory that the host hides."""
    directory = tmp_path_factory.mktemp("python")
    write_python_downloads(directory)
    subprocess.run(("tar", "xf", "python.tar.gz"), cwd=directory, check=True)
    return directory / "python/bin/python3"


@pytest.mark.parametrize("prefix", ["/opt/shoal", "/srv/shoal", "/srv/my programs/shoal"])
def test_the_unit_starts_the_program_that_was_installed(host: Host, prefix: str) -> None:
    said = host.run(f"""
        release 1; PREFIX='{prefix}' packaging/install.sh >/dev/null
        systemd-analyze verify /etc/systemd/system/shoald.service 2>&1 | grep -e 'not executable' -e URL
        grep ^ExecStart= /etc/systemd/system/shoald.service
        shoald here; '{prefix}/bin/shoald' there
    """)
    assert said == [
        f"ExecStart={prefix.replace(' ', chr(92) + 'x20')}/bin/shoald",
        "shoald here, installed 1",
        "shoald there, installed 1",
    ]


def test_an_upgrade_goes_where_the_program_is_and_names_one_that_it_leaves_behind(host: Host) -> None:
    said = host.run("""
        release 1; PREFIX=/srv/shoal packaging/install.sh >/dev/null
        release 2; packaging/install.sh; shoald
        release 3; PREFIX=/opt/shoal/ packaging/install.sh; shoald; grep ^ExecStart= /etc/systemd/system/shoald.service
    """)
    assert_lines(
        said,
        ["/srv/shoal"],
        ["/srv/shoal", "shoald &"],
        "shoald , installed 2",
        ["/opt/shoal"],
        ["/srv/shoal"],
        ["/opt/shoal", "shoald &"],
        "shoald , installed 3",
        "ExecStart=/opt/shoal/bin/shoald",
    )


def test_a_venv_that_lost_its_python_is_made_anew(host: Host) -> None:
    assert host.run("""
        release 1; packaging/install.sh >/dev/null
        rm -r /opt/shoal/lib
        release 2; packaging/install.sh >/dev/null; shoald
    """) == ["shoald , installed 2"]


def test_only_an_upgrade_may_name_an_old_python(host):
    output = host.run("""
        ln -s "$PYTHON" /usr/local/bin/python3.15; release 1; touch /srv/shoal.whl
        printf '#!/bin/sh\\necho it is version 3.11\\nexit 1\\n' >/srv/old; chmod +x /srv/old
        export PYTHON=/srv/old
        packaging/install.sh /srv/shoal.whl
        packaging/install.sh --files /srv/shoal.whl >/dev/null; /opt/shoal/bin/shoald; ls /opt
    """)
    assert_lines(output, ["/srv/old", "3.11", "3.15", "PYTHON"], "shoald , installed 1", "shoal")


def test_the_python_that_shoal_installed_follows_the_pinned_uv(host, tmp_path):
    """Unused versions are removed, but not while an upgrade can return to one, or a process runs it."""
    write_python_downloads(tmp_path)
    shutil.copy(Path(sys.prefix, "bin/uv"), tmp_path)
    output = host.run(f"""
        mkdir -p /etc/uv /srv/bin; cp '{tmp_path}/uv.toml' /etc/uv; unset PYTHON
        fail() {{ echo "$*"; exit 1; }}
        . packaging/python.sh; cd /srv
        select_with() {{
            echo "uv==$1" >constraints.txt
            mkdir -p /opt/shoal-python/uv-$1; ln -sf '{tmp_path}/uv' /opt/shoal-python/uv-$1
            select_python /opt/shoal-python /opt/shoal/bin/python
        }}
        list() {{ remove_unused_pythons /opt/shoal-python; echo $(ls /opt/shoal-python 2>&-); }}
        select_with 1; "$python" -m venv --without-pip /opt/shoal
        /opt/shoal/bin/python -c 'import os, time; os.mkdir("/srv/started"); time.sleep(600)' & process=$!
        until [ -e /srv/started ]; do sleep 0.1; done
        mv /opt/shoal /opt/.shoal-upgrade; cp -a /opt/.shoal-upgrade /opt/shoal
        select_with 2; "$python" -m venv --clear --without-pip /opt/shoal
        mv /opt/.shoal-upgrade /srv; list
        kill $process; wait
        mv /srv/.shoal-upgrade /opt; list
        rm -r /opt/.shoal-upgrade; list
        rm '{tmp_path}/python.tar.gz'
        select_with 2; [ "$python" -ef /opt/shoal/bin/python ] && echo unchanged
        (select_with 3) 2>&1 | tail -n 1
    """)
    assert_lines(
        output, "uv-1 uv-2", "uv-1 uv-2", "uv-2", "unchanged", ["3.15", "python-install-mirror", "python3.15"]
    )


_APT = """
        export COMPILER=/srv/gcc; release 1; touch /srv/shoal.whl
        printf '#!/bin/sh\\n' >/usr/local/bin/dpkg-query
        printf '#!/bin/sh\\n[ $2 = install ] || exit 0; . /srv/apt\\n' >/usr/local/bin/apt-get
        chmod +x /usr/local/bin/*
"""
"""A host without a compiler, whose `apt-get install` runs /srv/apt."""


def test_a_compiler_is_installed_only_if_a_package_must_be_compiled(host):
    output = host.run(f"""{_APT}
        echo 'echo "$@" >/srv/gcc' >/srv/apt
        HAS_WHEEL=1 packaging/install.sh /srv/shoal.whl >/dev/null; cat /srv/gcc 2>&- || echo none
        packaging/install.sh /srv/shoal.whl >/dev/null; cat /srv/gcc
    """)
    assert_lines(output, "none", ["--no-remove", "gcc", "libc6-dev"])


def test_the_last_two_lines_say_why_there_is_no_compiler_and_how_to_get_one(host):
    """The daemon reports no more than these."""
    output = host.run(f"""{_APT}
        echo 'echo E: mirror unreachable >&2; exit 100' >/srv/apt
        packaging/install.sh --files /srv/shoal.whl 2>&1 >/dev/null | tail -n 2
    """)
    assert_lines(output, "E: mirror unreachable", ["immutables", "apt-get install gcc libc6-dev"])


def test_the_timeout_of_an_upgrade_does_not_interrupt_dpkg(host):
    """The daemon kills the installer's process group, and stops reading its output."""
    assert host.run(f"""{_APT}
        mkfifo /srv/started /srv/killed
        echo 'echo >/srv/started; read line </srv/killed; echo Setting up; echo Warning >&2; touch /srv/gcc' >/srv/apt
        setsid sh -c 'echo $$ >/srv/group; packaging/install.sh --files /srv/shoal.whl 2>&1 | cat >/dev/null' &
        read line </srv/started; kill -9 -$(cat /srv/group); wait 2>&-
        timeout 60 sh -c 'echo >/srv/killed; until [ -e /srv/gcc ]; do sleep 0.1; done' && echo finished
    """) == ["finished"]


def test_a_failed_change_of_python_leaves_the_previous_installation(host):
    assert host.run("""
        release 1; packaging/install.sh >/dev/null
        cp "$PYTHON" /srv/python; release 2
        NO_INDEX=1 PYTHON=/srv/python packaging/install.sh >/dev/null || shoald
        [ /opt/shoal/bin/python -ef "$PYTHON" ] && ls -A /opt/shoal
    """) == ["shoald , installed 1", "bin", "lib", "pyvenv.cfg", "share"]


@pytest.mark.parametrize("module", ["ctypes", "ssl", "ensurepip"])
def test_a_python_without_a_required_module_is_rejected_before_anything_is_written(host, python, module):
    output = host.run(f"""
        mkdir /srv/lib; echo 'raise ImportError' >/srv/lib/{module}.py
        PYTHONPATH=/srv/lib PYTHON='{python}' packaging/install.sh; ls /opt
    """)
    assert len(output) == 1
    assert mentions(output[0], module)


def test_dockers_socket_is_held_by_the_program_that_is_there(host: Host) -> None:
    assert host.run("""
        mkdir /etc/systemd/system/docker.socket.d
        echo 'ExecStartPost=-/srv/old/bin/shoald --data-root /x docker-socket hold' >/etc/systemd/system/docker.socket.d/shoal.conf
        release 1; packaging/install.sh >/dev/null; cat /etc/systemd/system/docker.socket.d/shoal.conf
    """) == ["ExecStartPost=-/opt/shoal/bin/shoald --data-root /x docker-socket hold"]


def test_an_upgrade_may_take_another_python(host: Host) -> None:
    assert host.run("""
        release 1; packaging/install.sh >/dev/null
        cp "$PYTHON" /srv/python
        PYTHON=/srv/python packaging/install.sh >/dev/null; readlink /opt/shoal/bin/python
        PYTHON= packaging/install.sh >/dev/null; readlink /opt/shoal/bin/python; ls -A /opt/shoal
    """) == ["/srv/python", "/srv/python", "bin", "lib", "pyvenv.cfg", "share"]


@pytest.mark.parametrize(
    ("prefix", "terms"),
    [
        (
            "/srv",
            ["install.sh", "/srv", "PREFIX=/srv/shoal"],
        ),
        (
            "/usr/local",
            (["install.sh", "/usr/local", "PREFIX=/usr/local/shoal"]),
        ),
        ("opt", ["install.sh", "PREFIX=opt", "absolute"]),
        ("/", ["install.sh", "PREFIX=", "absolute"]),
        (
            "/srv/a%b",
            (["install.sh", "PREFIX=/srv/a%b", "systemd", "._+@,-"]),
        ),
    ],
)
def test_a_folder_that_is_not_ours_alone_is_refused_before_anything_is_written(
    host: Host, prefix: str, terms: list[str]
) -> None:
    error, *rest = host.run(f"""
        echo precious >/srv/file
        PREFIX='{prefix}' packaging/install.sh || true
        cat /srv/file; ls /srv /etc/systemd/system /usr/local/bin
    """)
    assert mentions(error, *terms)
    assert rest == ["precious", "/etc/systemd/system:", "", "/srv:", "file", "", "/usr/local/bin:"]


def test_what_was_installed_goes_and_the_rest_is_named(host: Host) -> None:
    said = host.run("""
        release 1; PREFIX='/srv/my shoal' packaging/install.sh >/dev/null
        mkdir -p /etc/shoal /etc/bash_completion.d
        echo _SHOAL_COMPLETE >/etc/bash_completion.d/shoal; echo '{}' >/etc/shoal/daemon.json; echo mine >'/srv/my shoal/notes'
        packaging/purge.sh --yes
        ls /etc/systemd/system /usr/local/bin /etc/bash_completion.d/shoal '/srv/my shoal' 2>&1
    """)
    assert_lines(
        said,
        "shoald purge --yes, installed 1",
        ["/srv/my shoal"],
        ["/etc/shoal"],
        "ls: cannot access '/etc/bash_completion.d/shoal': No such file or directory",
        "/etc/systemd/system:",
        "",
        "/srv/my shoal:",
        "notes",
        "",
        "/usr/local/bin:",
    )


def test_a_purged_folder_can_be_installed_to_again(host: Host, tmp_path: Path) -> None:
    """With all that Python puts into a venv. Earlier versions of purge.sh left some of it."""
    subprocess.run((sys.executable, "-m", "venv", "--without-pip", tmp_path / "venv"), check=True)
    said = host.run(f"""
        export REAL_VENV='{tmp_path}/venv'
        release 1; packaging/install.sh >/dev/null
        cp /opt/shoal/.gitignore /srv 2>/dev/null
        mkdir -p /opt/shoal-python/uv-1; packaging/purge.sh --yes; ls /opt
        mkdir /opt/shoal; cp /srv/.gitignore /opt/shoal 2>/dev/null
        packaging/install.sh >/dev/null; shoald
    """)
    assert said == ["shoald purge --yes, installed 1", "shoald , installed 1"]


def test_who_asks_what_it_would_do_keeps_the_program(host: Host) -> None:
    assert host.run("""
        release 1; packaging/install.sh >/dev/null
        packaging/purge.sh --engine-data --help; packaging/purge.sh -yh
        shoald is there; ls /etc/systemd/system
    """) == [
        "shoald purge --engine-data --help, installed 1",
        "shoald purge -yh, installed 1",
        "shoald is there, installed 1",
        "shoald.service",
        "shoald.socket",
    ]


def test_a_prefix_may_end_in_a_slash(host: Host) -> None:
    assert host.run("""
        release 1; PREFIX=/srv/shoal/ packaging/install.sh >/dev/null
        PREFIX=/srv/shoal/ packaging/purge.sh --yes
        ls /usr/local/bin /srv
    """) == ["shoald purge --yes, installed 1", "/srv:", "", "/usr/local/bin:"]
