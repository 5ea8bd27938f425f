"""pyproject.toml alone names every library that an installation needs."""

import re
import sys
import tomllib
from importlib.metadata import packages_distributions
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

ROOT = Path(__file__).parents[3]
CONFIG = tomllib.loads((ROOT / "pyproject.toml").read_text())
PACKAGES = CONFIG["tool"]["importlinter"]["root_packages"]
REQUIREMENTS = {
    canonicalize_name(requirement.name): requirement
    for requirement in map(Requirement, CONFIG["project"]["dependencies"])
}
OPTIONAL_MODULES = {"boto3", "_typeshed"}
"""Used only if the administrator has installed it, and only by type checkers."""
# Parsing the source would take several seconds. The formatter gives these statements one form.
IMPORT = re.compile(
    r"^ *(?:lazy )?(?:from (\w+)[\w.]* import |import (\w+)[\w.]*(?: as \w+)?(?:  #|$))"
    r"|\b(?:import_module|__import__|load_modules)\(\s*\"(\w+)",
    re.MULTILINE,
)


def test_linux_gets_exactly_the_libraries_that_the_source_imports():
    modules = {
        match[match.lastindex]
        for package in PACKAGES
        for path in (ROOT / package).rglob("*.py")
        for match in IMPORT.finditer(path.read_text())
    } - {*sys.stdlib_module_names, *PACKAGES, *OPTIONAL_MODULES}
    providers = packages_distributions()
    imported = {canonicalize_name(providers.get(module, [module])[0]) for module in modules}
    declared = {
        name
        for name, requirement in REQUIREMENTS.items()
        if not requirement.marker or requirement.marker.evaluate({"sys_platform": "linux"})
    }
    assert declared == imported | {"tzdata"}  # zoneinfo imports it


def test_each_lower_bound_is_the_tested_version():
    lines = (ROOT / "constraints.txt").read_text().splitlines()
    pins = [Requirement(line.partition("#")[0]) for line in lines]
    versions = {canonicalize_name(pin.name): next(iter(pin.specifier)).version for pin in pins}
    for name, requirement in REQUIREMENTS.items():
        assert f">={versions[name]}" in map(str, requirement.specifier), requirement
        assert versions[name] in requirement.specifier, requirement
