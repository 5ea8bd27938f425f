"""Every command reads a text file as UTF-8, or names it and stops. YAML can also be UTF-16."""

import io
from pathlib import Path

import pytest

from shoal.cli import main
from shoal.cli.session import Session
from shoal.client.builder.build import BUILD_FLAGS, run_buildx
from shoal.client.builder.context import prepare_build_context, read_dockerignore
from shoal.client.errors import CliError
from shoal.client.flags.parser import parse_args
from shoal.deploy.project.build_flags import read_dockerfile
from stack_specs.compose.model import Build
from testkit.assertions import mentions

NOT_UTF8 = pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "utf-16-be", "latin-1"])
WEB = "services:\n  web:\n    image: web\n"


@pytest.fixture
def shoal(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    for name in ("PWD", "DOCKER_CONFIG"):
        monkeypatch.setenv(name, str(tmp_path))
    monkeypatch.setenv("SHOAL_HOST", f"unix://{tmp_path}/none.sock")

    def run(line, *, code=0, stdin=b""):
        monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(stdin)))
        actual = main.run_and_report(line.split())
        output = "".join(capsys.readouterr())
        assert actual == code, output
        return output

    return run


@NOT_UTF8
@pytest.mark.parametrize(
    ("line", "keys", "name", "code"),
    [
        ("project config", "", ".env", 1),
        ("project config", "env_file: web.env", "web.env", 1),
        ("project config", "env_file: [{path: web.env, format: raw}]", "web.env", 1),
        ("project config", "label_file: web.labels", "web.labels", 1),
        ("stack config -c compose.yaml", "env_file: web.env", "web.env", 1),
        ("service create --env-file web.env web", "", "web.env", 1),
        ("container create --label-file web.labels web", "", "web.labels", 125),
        ("swarm ca --rotate --ca-cert ca.pem", "", "ca.pem", 125),
    ],
)
def test_file_in_another_encoding_is_named(shoal, *, line, keys, name, code, encoding):
    Path("compose.yaml").write_text(f"{WEB}    {keys}\n")
    Path(name).write_text("CITY=Köln\n" if encoding == "latin-1" else "A=1\n", encoding=encoding)
    assert mentions(shoal(line, code=code), name, "line 1", "UTF-8")


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be"])
@pytest.mark.parametrize(
    "line", ["project config", "project -f - config", "stack config -c base.yaml", "stack config -c -"]
)
def test_yaml_with_a_byte_order_mark_is_read(shoal, line, encoding):
    base = f"{WEB}    labels: {{city: Köln}}\n"
    files = {
        "base.yaml": base,
        "included.yaml": "services: {app: {extends: {file: base.yaml, service: web}}}",
        "compose.yaml": "include: [included.yaml]",
    }
    for name, text in files.items():
        Path(name).write_text(f"\ufeff{text}", encoding=encoding, newline="\r\n")
    assert "city: Köln" in shoal(line, stdin=Path("base.yaml").read_bytes())


@NOT_UTF8
def test_no_builder_gets_a_dockerignore_that_it_would_misread(tmp_path, encoding):
    (tmp_path / "Dockerfile").write_text("FROM scratch\n")
    (tmp_path / ".dockerignore").write_text(".env\ngeheim-ü\n", encoding=encoding)
    with pytest.raises(CliError, match=r"\.dockerignore.*UTF-8"):
        prepare_build_context(str(tmp_path), "", io.BytesIO())
    session = Session(
        host="unix:///none", tls=None, env={}, config_dir="", out=io.StringIO(), err=io.StringIO()
    )
    with pytest.raises(CliError, match=r"\.dockerignore.*UTF-8"):
        run_buildx(session, parse_args([], BUILD_FLAGS).flags, str(tmp_path), capture=True)


def test_dockerignore_may_have_a_byte_order_mark(tmp_path):
    (tmp_path / ".dockerignore").write_text(".env\r\n", encoding="utf-8-sig")
    assert read_dockerignore(str(tmp_path), "Dockerfile").is_excluded(".env")


def test_dockerfile_is_never_rejected_for_its_encoding(tmp_path):
    content = "# für Köln\nFROM scratch\n".encode("latin-1")
    (tmp_path / "Dockerfile").write_bytes(content)
    assert "FROM scratch" in read_dockerfile(Build(context=str(tmp_path)))
    assert content in b"".join(prepare_build_context(str(tmp_path), "", io.BytesIO()).archive)
