"""`shoal doctor` hands over to the daemon's binary on this host."""

from pathlib import Path

from shoal.cli.commands.cluster.doctor import build_doctor_command, doctor
from shoal.cli.main import run_and_report
from shoal.client.errors import CliError
from shoal.client.flags.parser import parse_args
from testkit.assertions import GoldenTable

GOLDEN = GoldenTable("cli_messages")


def test_the_daemon_of_the_same_installation_is_asked_with_the_flags_as_given(tmp_path: Path) -> None:
    (tmp_path / "shoald").touch()
    parsed = parse_args(["--format", "json", "--config-file", "/etc/x.json"], doctor.flags)
    line = build_doctor_command(tmp_path / "python", {"PATH": ""}, parsed)
    assert line == [str(tmp_path / "shoald"), "--config-file", "/etc/x.json", "doctor", "--format", "json"]


def test_after_a_disaster_it_looks_at_what_is_left(tmp_path: Path) -> None:
    (tmp_path / "shoald").touch()
    line = build_doctor_command(tmp_path / "python", {"PATH": ""}, parse_args(["--recover"], doctor.flags))
    assert line == [str(tmp_path / "shoald"), "recover"]


def test_else_the_one_in_the_path(tmp_path: Path) -> None:
    other = tmp_path / "bin" / "shoald"
    other.parent.mkdir()
    other.touch(mode=0o755)
    assert build_doctor_command(
        tmp_path / "python", {"PATH": str(other.parent)}, parse_args([], doctor.flags)
    ) == [
        str(other),
        "doctor",
    ]


def test_the_daemon_that_is_meant_is_named(tmp_path: Path) -> None:
    (tmp_path / "shoald").touch()
    line = build_doctor_command(
        tmp_path / "python", {"PATH": ""}, parse_args([], doctor.flags), address="unix:///run/s2/api.sock"
    )
    assert line == [str(tmp_path / "shoald"), "doctor", "--socket", "unix:///run/s2/api.sock"]


def test_a_host_without_a_daemon_is_no_patient(tmp_path: Path) -> None:
    with GOLDEN.raises(CliError, "doctor: not on a node"):
        build_doctor_command(tmp_path / "python", {"PATH": str(tmp_path)}, parse_args([], doctor.flags))


def test_over_ssh_it_names_the_checks_of_the_servers(tmp_path: Path, capsys) -> None:
    assert run_and_report(["--config", str(tmp_path), "-H", "ssh://ada@localhost:2222", "doctor"]) == 1
    error = capsys.readouterr().err
    assert f"`shoal --config {tmp_path} --host ssh://ada@localhost:2222 status`" in error
    assert "`ssh -t -p 2222 ada@localhost sudo shoald doctor`" in error
