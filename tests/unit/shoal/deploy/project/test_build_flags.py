"""A service's `build` section reaches the builder completely, and a git deployment cannot reach the host."""

import socket
import threading
from pathlib import Path

import pytest

from shoal.cli.commands.images.build import build
from shoal.client.builder.session import SessionServices, query_agent, read_secret
from shoal.client.errors import CliError
from shoal.client.flags.build import find_buildx_only_flag, to_buildx_args
from shoal.client.flags.parser import parse_args
from shoal.deploy.git.project import check_builds
from shoal.deploy.project import build_flags
from shoal_common.formats.protobuf import unpack_message
from stack_specs.compose.files import ProjectOptions
from stack_specs.compose.project_loader import read_project
from stack_specs.errors import FieldError


class Files:
    def read(self, path):
        return Path(path).read_bytes()

    def is_file(self, path):
        return Path(path).is_file()


def project_with(directory, settings, rest="", **env):
    (directory / "compose.yaml").write_text(f"name: p\nservices:\n  web: {{build: {settings}}}\n{rest}")
    return read_project(
        ProjectOptions(files=[f"{directory}/compose.yaml"]), files=Files(), env=env, cwd=str(directory)
    )


def parse(*arguments):
    return parse_args([*arguments, "."], build.flags).flags


def test_buildx_receives_the_same_flags_that_were_typed():
    flags = parse(
        *("-t", "a", "-t", "b", "-q", "--ulimit", "nofile=5:6", "--shm-size", "1k", "--rm=false"),
        *("--secret", "id=a", "--secret", "id=b", "--cache-from", "type=local,src=x", "--sbom", "true"),
        *("-o", "out", "--add-host", "db=10.0.0.1"),
    )
    again = parse(*to_buildx_args(flags))
    assert {name: again.value(name) for name in again.names()} == {
        name: flags.value(name) for name in flags.names()
    }
    assert "--sbom=true" in to_buildx_args(flags)


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ("{platforms: [linux/amd64], ssh: [default], cache_from: [a], ulimits: {nofile: 5}}", ""),
        ("{additional_contexts: {a: ./a}}", "--build-context"),
        ("{cache_to: [type=inline]}", "--cache-to"),
        ("{cache_from: ['type=local,src=a']}", "--cache-from type=..."),
        ("{entitlements: [network.host]}", "--allow"),
        ("{no_cache_filter: a}", "--no-cache-filter"),
    ],
)
def test_only_some_keys_need_buildx(tmp_path, settings, expected):
    section = project_with(tmp_path, settings).model.services["web"].build
    assert find_buildx_only_flag(parse(*build_flags.to_build_flags(section, {}, str(tmp_path)))) == expected


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        (".", ""),
        ("{dockerfile: sub/D}", "{}/sub/D"),
        ("https://example.org/a.git#main", ""),
        ("{context: 'git@example.org:a.git', dockerfile: sub/D}", "sub/D"),
        ("{context: 'ssh://example.org/a.git', dockerfile: D}", "D"),
    ],
)
def test_dockerfile_is_only_joined_with_a_local_context(tmp_path, settings, expected):
    section = project_with(tmp_path, settings).model.services["web"].build
    assert parse(*build_flags.to_build_flags(section, {}, "")).text("file") == expected.format(tmp_path)


def test_up_builds_one_platform_and_project_build_all(tmp_path):
    service = project_with(tmp_path, "{platforms: [linux/amd64, linux/arm64]}").model.services["web"]
    assert build_flags.select_platforms(service, {}, all_platforms=True) == ["linux/amd64", "linux/arm64"]
    assert build_flags.select_platforms(service, {}, all_platforms=False) == []
    default = {"DOCKER_DEFAULT_PLATFORM": "linux/arm64"}
    assert build_flags.select_platforms(service, default, all_platforms=False) == ["linux/arm64"]


@pytest.mark.parametrize(("reader", "content"), [(None, b"on disk"), (lambda _: b"plain\xff", b"plain\xff")])
def test_secrets_survive_any_name(tmp_path, reader, content):
    (tmp_path / 'a,"b').write_text("on disk")
    project = project_with(
        tmp_path,
        "{secrets: [a, {source: b, target: 'x,src=/etc/hostname'}]}",
        """secrets: {a: {file: 'a,"b'}, b: {environment: B}}""",
        B="hidden",
    )
    flags, env = build_flags.build_secret_flags(project, project.model.services["web"].build, reader)
    assert "hidden" not in str(flags)
    secrets = dict(read_secret(spec, env) for spec in parse(*flags).get_list("secret"))
    assert secrets == {"a": content, "x,src=/etc/hostname": b"hidden"}


@pytest.mark.parametrize("secret", ["{external: true}", "{environment: UNSET}", "{file: missing}"])
def test_secret_without_a_value_is_an_error(tmp_path, secret):
    project = project_with(tmp_path, "{secrets: [a]}", f"secrets: {{a: {secret}}}")
    with pytest.raises(FieldError):
        build_flags.build_secret_flags(project, project.model.services["web"].build, None)


@pytest.mark.parametrize(
    "settings",
    [
        "/etc",
        "'a://../../..'",
        "{dockerfile: ../Dockerfile}",
        "{context: 'https://example.org/a.git', dockerfile: /etc/hostname}",
        "{additional_contexts: {a: /etc}}",
        "{additional_contexts: {a: 'oci-layout:///var/lib/images'}}",
        "{ssh: [default]}",
        "{cache_to: ['type=local,dest=/etc']}",
        "{cache_from: ['type=registry,ref=a,type=local,src=/etc']}",
        "{entitlements: [security.insecure]}",
    ],
)
def test_git_deployment_cannot_reach_the_host(tmp_path, settings):
    with pytest.raises(CliError, match=r"services\.web\.build"):
        check_builds(project_with(tmp_path, settings), str(tmp_path))


def test_git_deployment_may_use_its_own_files_and_images(tmp_path):
    settings = (
        "{additional_contexts: {a: ./a, b: 'docker-image://b', c: 'https://example.org/c.git'}, "
        "cache_from: [a, 'type=registry,ref=b'], cache_to: [type=inline]}"
    )
    assert check_builds(project_with(tmp_path, settings), str(tmp_path)) is None


def test_registry_only_receives_its_own_login():
    logins = {
        "https://index.docker.io/v1/": {"username": "me", "password": "word"},
        "https://example.org:5000/v2/": {"identitytoken": "token"},
    }
    services = SessionServices(logins, {}, {})
    assert unpack_message(services.credentials("registry-1.docker.io")) == {1: [b"me"], 2: [b"word"]}
    assert unpack_message(services.credentials("example.org:5000")) == {2: [b"token"]}
    assert unpack_message(services.credentials("example.org")) == {1: [b""], 2: [b""]}


def test_build_can_list_and_sign_but_not_change_the_agent(tmp_path):
    list_keys, remove_all, sign = b"\0\0\0\x01\x0b", b"\0\0\0\x01\x13", b"\0\0\0\x03\x0dab"
    stream = list_keys + remove_all + sign
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(tmp_path / "a"))
        listener.listen()

        def echo():
            with listener.accept()[0] as connection:
                while data := connection.recv(100):
                    connection.sendall(data)

        thread = threading.Thread(target=echo)
        thread.start()
        responses = list(query_agent(str(tmp_path / "a"), (stream[i : i + 3] for i in range(0, 18, 3))))
        thread.join()
    assert responses == [list_keys, b"\0\0\0\x01\x05", sign]


@pytest.mark.parametrize(("limit", "expected"), [("0", "0:0"), ("{soft: 0, hard: 5}", "0:5")])
def test_ulimit_can_be_zero(tmp_path, limit, expected):
    section = project_with(tmp_path, f"{{ulimits: {{core: {limit}}}}}").model.services["web"].build
    assert f"--ulimit=core={expected}" in build_flags.to_build_flags(section, {}, "")
