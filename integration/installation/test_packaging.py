"""packaging/install.sh and purge.sh: the unit starts the program that was installed, and what goes is what
was installed.

Each runs in a mount namespace with its own /etc, /opt, /srv, /run and /usr/local, with a Python that stands
in for pip and venv.
"""

import subprocess
import textwrap
from pathlib import Path

import pytest

from testkit.assertions import assert_lines, mentions
from testkit.cluster_rig import REPOSITORY
from testkit.runner import other_python

pytestmark = [pytest.mark.root]

_PYTHON = """\
#!/bin/sh
# python -c ..., -m venv FOLDER, -m pip ...
# version 1
case "$1 $2" in
    -c*realpath*) grep '^# version' "$0" ;;
    "-m venv")
        [ -z "$REAL_VENV" ] || { mkdir -p "$3"; cp -a "$REAL_VENV/." "$3"; rm "$3/bin/python"; }
        mkdir -p "$3/bin" "$3/lib"; cp "$0" "$3/bin/python"; touch "$3/pyvenv.cfg" ;;
    "-m pip")
        [ -d "${0%/bin/*}/lib" ] || exit 1
        [ "$3" = install ] || exit 0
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


def test_a_host_without_apt_is_told_to_use_its_own_package_manager(host: Host) -> None:
    """Rocky Linux 9 ships Python 3.9."""
    output = host.run("""
        mkdir /srv/bin; ln -s /bin/false /srv/bin/python3; ln -s /bin/false /srv/bin/dnf; unset PYTHON
        . packaging/python.sh; (PATH=/srv/bin; find_python python3) || true
    """)
    assert_lines(output, ["dnf install python3.12"])


def test_an_unsupported_python_is_skipped_or_rejected_with_the_reason(host: Host) -> None:
    """Ubuntu 22.04 ships Python 3.10."""
    output = host.run("""
        mkdir /srv/bin; PATH=/srv/bin:$PATH; cp "$PYTHON" /srv/fit; unset PYTHON
        printf '#!/bin/sh\\necho it is version 3.10\\nexit 1\\n' >/srv/bin/python3
        for version in 3.11 3.12 3.13 3.14 3.15; do cp /srv/bin/python3 /srv/bin/python$version; done
        chmod +x /srv/bin/*; packaging/install.sh
        cp /srv/fit /srv/bin/python3.12; release 1; packaging/install.sh
    """)
    assert_lines(
        output,
        ["python3", "3.10", "3.11", "3.15", "packaging/packages.sh", "PYTHON="],
        ["/opt/shoal"],
        ["/opt/shoal", "shoald &"],
    )


@pytest.mark.parametrize("module", ["ctypes", "ssl", "ensurepip"])
def test_a_python_without_a_required_module_is_rejected_before_anything_is_written(host, module):
    output = host.run(f"""
        mkdir /srv/lib; echo 'raise ImportError' >/srv/lib/{module}.py
        PYTHONPATH=/srv/lib PYTHON=/usr/bin/python3 packaging/install.sh; ls /opt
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
        sed 's/^# version 1/# version 2/' "$PYTHON" >/srv/python; chmod +x /srv/python
        PYTHON=/srv/python packaging/install.sh >/dev/null; grep '^# version' /opt/shoal/bin/python
        PYTHON= packaging/install.sh >/dev/null; grep '^# version' /opt/shoal/bin/python
    """) == ["# version 2", "# version 2"]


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


@pytest.mark.parametrize("version", [other_python.OLDEST_VERSION, other_python.NEWEST_VERSION])
def test_a_purged_folder_can_be_installed_to_again(host: Host, version: str, tmp_path: Path) -> None:
    """With all that a version of Python puts into a venv. Earlier versions of purge.sh left some of it."""
    python = other_python.find_interpreter(version)
    if not python:
        pytest.skip(other_python.SKIP_REASON.format(version))
    # The interpreter may be in a directory that the host hides.
    subprocess.run((python, "-m", "venv", "--without-pip", tmp_path / "venv"), check=True)
    said = host.run(f"""
        export REAL_VENV='{tmp_path}/venv'
        release 1; packaging/install.sh >/dev/null
        cp /opt/shoal/.gitignore /srv 2>/dev/null
        packaging/purge.sh --yes; ls /opt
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
