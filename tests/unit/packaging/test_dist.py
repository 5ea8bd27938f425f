"""`make dist` detects an incomplete wheel, lists all bundled code, and writes indexes that match."""

import gzip
import hashlib
import importlib
import json
import sys
from email.parser import HeaderParser
from pathlib import Path

import pytest

from shoal.client.provision.wheel import HOST_FILES_DIR


@pytest.fixture
def load(monkeypatch):
    monkeypatch.setattr(sys, "path", [str(Path(__file__).parents[3] / "packaging"), *sys.path])
    return importlib.import_module


def test_package_data_and_host_files_must_be_in_the_wheel(load):
    source = [
        "shoal/console/server.py",
        "shoal/console/vendor/xterm.mjs",
        "docs/a.md",
        "docs/b.md",
        "tests/test_a.py",
    ]
    wheel = {"shoal/console/server.py", f"{HOST_FILES_DIR}/docs/a.md"}
    assert load("dist").find_missing_files(source, wheel) == ["docs/b.md", "shoal/console/vendor/xterm.mjs"]


def test_the_sbom_includes_javascript_and_code_compiled_into_wheels(load, tmp_path):
    info = tmp_path / "crypto-1.dist-info"
    (info / "sboms").mkdir(parents=True)
    (info / "METADATA").write_text("Name: crypto\n")
    (info / "RECORD").write_text("crypto-1.dist-info/sboms/rust.json,,\n")
    crates = [{"name": "aead", "bom-ref": "1"}, {"name": "build-tool", "scope": "excluded"}]
    (info / "sboms/rust.json").write_text(json.dumps({"components": crates}))
    scanned = {
        "metadata": {},
        "components": [
            {"name": "crypto", "bom-ref": "crypto"},
            {"name": "shoal", "bom-ref": "shoal", "purl": "pkg:pypi/shoal@1"},
        ],
        "dependencies": [{"ref": "crypto"}, {"ref": "shoal", "dependsOn": ["crypto"]}],
    }

    bom = load("release.sbom").complete_sbom(scanned, tmp_path, "digest", None)

    crypto, *scripts = bom["components"]
    vendored = [package.name for package in load("vendor").PACKAGES]
    assert crypto["components"] == [{"name": "aead"}]
    assert [f"{script['name']}@{script['version']}" for script in scripts] == vendored
    assert {"ref": "shoal", "dependsOn": ["crypto", *vendored]} in bom["dependencies"]
    assert "purl" not in bom["metadata"]["component"]


def test_the_sbom_includes_the_interpreter_and_its_openssl(load, tmp_path):
    files = {
        "include/python3.15/patchlevel.h": '#define PY_VERSION              "3.15.3"\n',
        "bin/python3.15": "\0needs OpenSSL 1.1.1 or later\0OpenSSL 3.5.4 30 Sep 2025\0",
    }
    for name, content in files.items():
        (tmp_path / name).parent.mkdir(parents=True)
        (tmp_path / name).write_text(content)
    scanned = {
        "metadata": {},
        "components": [{"name": "shoal", "bom-ref": "shoal"}],
        "dependencies": [{"ref": "shoal"}],
    }

    bom = load("release.sbom").complete_sbom(scanned, tmp_path, "digest", tmp_path)

    python = bom["components"][-1]
    found = [(component["name"], component["version"]) for component in (python, *python["components"])]
    assert found == [("python", "3.15.3"), ("openssl", "3.5.4")]
    assert python["bom-ref"] in bom["dependencies"][0]["dependsOn"]


def test_a_suite_lists_each_architecture_with_its_checksums(load, tmp_path):
    stanzas = {"amd64": "Architecture: amd64\n", "arm64": "Architecture: arm64\n"}
    release = load("release.apt_repository")._write_suite(tmp_path / "debian13", stanzas)

    fields = HeaderParser().parsestr(release.read_text())
    assert (fields["Suite"], fields["Architectures"]) == ("debian13", "amd64 arm64")
    indexes = {}
    for digest, size, name in map(str.split, fields["SHA256"].strip().splitlines()):
        indexes[name] = (release.parent / name).read_bytes()
        assert (digest, int(size)) == (hashlib.sha256(indexes[name]).hexdigest(), len(indexes[name]))
    for arch, stanza in stanzas.items():
        assert gzip.decompress(indexes[f"main/binary-{arch}/Packages.gz"]).decode() == stanza
