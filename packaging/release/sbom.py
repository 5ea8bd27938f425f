"""Write a CycloneDX software bill of materials (SBOM) for an unpacked wheel or Debian package.

cyclonedx-py lists the Python distributions, their licenses and their dependency graph. It does not see the
console's JavaScript, the Debian package's interpreter, or the Rust crates and C libraries that a wheel
declares in an SBOM of its own (PEP 770). Those are added here, and the result is validated.
"""

import json
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from importlib.metadata import distributions
from pathlib import Path
from typing import Any
from urllib.parse import quote

from deb.build import PYTHON, run
from vendor import PACKAGES

SPEC_VERSION = "1.6"
_NESTED_FIELDS = ("type", "name", "version", "purl", "licenses", "hashes")
"""Omits bom-ref, which is only unique within the wheel's own SBOM."""
_VALIDATE = """
import sys
from cyclonedx.schema import SchemaVersion
from cyclonedx.validation.json import JsonStrictValidator
validator = JsonStrictValidator(SchemaVersion.from_version(sys.argv[1]))
for path in sys.argv[2:]:
    if error := validator.validate_str(open(path).read()):
        sys.exit(f"{path} is not valid CycloneDX: {error}")
"""

Json = dict[str, Any]


def write_sbom(
    output: Path, site_packages: Path, sha256: str, interpreter: Path | None, *, tools: Path, empty_venv: Path
) -> None:
    """Describe the package that has the given checksum and whose files are in `site_packages`.

    `interpreter` is the prefix of the Python that it contains. Nothing of the package is run, so it may be
    for another architecture.
    """
    scan = (str(tools / "bin/cyclonedx-py"), "environment", "--no-validate", "--spec-version", SPEC_VERSION)
    bom = json.loads(run("env", f"PYTHONPATH={site_packages}", *scan, str(empty_venv), cwd=empty_venv))
    output.write_text(json.dumps(complete_sbom(bom, site_packages, sha256, interpreter), indent=2) + "\n")


def validate_sboms(files: Iterable[Path], *, tools: Path) -> None:
    run(str(tools / "bin/python"), "-c", _VALIDATE, SPEC_VERSION, *map(str, files))


def complete_sbom(bom: Json, site_packages: Path, sha256: str, interpreter: Path | None) -> Json:
    """Make Shoal the subject of cyclonedx-py's SBOM, and add the components that it misses."""
    components = {component["name"]: component for component in bom["components"]}
    for name, nested in _read_nested_components(site_packages):
        components[name] = {**components[name], "components": nested}
    shoal = components.pop("shoal") | {
        "type": "application",
        "hashes": [{"alg": "SHA-256", "content": sha256}],
    }
    shoal.pop("purl", None)  # would identify an unrelated project on PyPI
    added = [*_describe_javascript(), *([_describe_interpreter(interpreter)] if interpreter else [])]
    graph = {entry["ref"]: entry.get("dependsOn", []) for entry in bom["dependencies"]}
    graph[shoal["bom-ref"]] = [*graph[shoal["bom-ref"]], *(component["bom-ref"] for component in added)]
    graph |= {component["bom-ref"]: [] for component in added}
    return bom | {
        "metadata": bom["metadata"] | {"component": shoal},
        "components": [*components.values(), *added],
        "dependencies": [{"ref": ref, "dependsOn": needs} for ref, needs in graph.items()],
    }


def _describe_interpreter(prefix: Path) -> Json:
    """Describe Python and its own OpenSSL. They have no metadata, so the versions come from their files."""
    header = (prefix / "include" / PYTHON / "patchlevel.h").read_text()
    (version,) = re.findall(r'#define PY_VERSION +"(.+)"', header)
    binaries = (prefix / "bin" / PYTHON, *prefix.rglob("*.so*"))
    banner = re.compile(rb"OpenSSL (\d+\.\d+\.\d+) \d+ \w{3} \d{4}")
    openssl = {found.decode() for file in binaries for found in banner.findall(file.read_bytes())}

    def describe(name: str, version: str, license_id: str) -> Json:
        return {
            "name": name,
            "version": version,
            "cpe": f"cpe:2.3:a:{name}:{name}:{version}:*:*:*:*:*:*:*",
            "licenses": [{"license": {"id": license_id}}],
        }

    return describe("python", version, "Python-2.0") | {
        "type": "platform",
        "bom-ref": f"python@{version}",
        "components": [
            describe("openssl", found, "Apache-2.0") | {"type": "library"} for found in sorted(openssl)
        ],
    }


def _describe_javascript() -> Iterator[Json]:
    for package in PACKAGES:
        name, _, version = package.name.rpartition("@")
        yield {
            "type": "library",
            "bom-ref": package.name,
            "name": name,
            "version": version,
            "purl": f"pkg:npm/{quote(name)}@{version}",
            "licenses": [{"license": {"id": package.license}}],
            "hashes": [{"alg": "SHA-512", "content": package.checksum}],
        }


def _read_nested_components(site_packages: Path) -> Iterator[tuple[str, list[Json]]]:
    """Yield the name of each distribution that has CycloneDX files, with the components that they list."""
    for distribution in distributions(path=[str(site_packages)]):
        documents = [
            json.loads(file.read_text())
            for file in distribution.files or ()
            if file.match("*.dist-info/sboms/*.json")
        ]
        if nested := _merge_components(documents):
            yield distribution.name, nested


def _merge_components(documents: Sequence[Mapping[str, Any]]) -> list[Json]:
    """Return the documents' components without duplicates, and without those that only the build used."""
    components = {
        (component["name"], component.get("version")): {
            field: component[field] for field in _NESTED_FIELDS if field in component
        }
        for document in documents
        for component in document.get("components", ())
        if component.get("scope") != "excluded"
    }
    return list(components.values())
