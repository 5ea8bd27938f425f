"""Runs tests with each dependency at the lowest version that pyproject.toml allows.

    python -m testkit.runner.lowest_dependencies            # the tests that use each dependency
    python -m testkit.runner.lowest_dependencies tests      # or any arguments of pytest

Nodes get the versions in constraints.txt, but pip may keep older ones in any other installation.
"""

import subprocess
import sys
import tomllib

from packaging.requirements import Requirement

from testkit.runner.other_python import OLDEST_VERSION, REPOSITORY, ensure_interpreter

TESTS = {
    "aiohttp": "shoal/console/auth/test_hosted.py shoal/console/test_channels.py shoal/console/test_faults.py",
    "aiosmtplib": "manager/diagnostics/notify/test_mail.py",
    "click": "node_agent/test_main.py node_agent/host_tools/recovery/test_offline.py",
    "cronsim": "manager/jobs/test_cron.py",
    "cryptography": "manager/ca",
    "dns-lexicon": "manager/web/dns_records/test_lexicon.py",
    "dnspython": "manager/web/certificates/test_dns_updates.py worker/data_plane/dns/test_server.py",
    "fido2": "manager/access/accounts/test_passkeys.py",
    "grpcio": "shoal_common/rpc",
    "idna": "shoal_common/text/test_hostnames.py",
    "immutables": "manager/store/test_apply.py",
    "lmdb": "manager/raft/test_storage.py manager/raft/test_open_storage.py",
    "msgspec": "manager/store/test_golden.py",
    "prometheus-client": "node_agent/listeners/test_metrics.py",
    "pyjwt": "manager/access/accounts/test_oidc.py",
    "pyrage": "node_agent/snapshots/test_files.py",
    "pyyaml": "stack_specs/syntax/test_yaml_scalars.py",
    "tzdata": "manager/jobs/test_cron.py",
    "uvloop": "shoal_common/rpc",
    "watchfiles": "shoal/cli/project/test_watch_session.py",
}
"""For each dependency, the paths in tests/unit that use it."""
_TOOLS = (
    "aiosmtpd",
    "bcrypt",
    "hypothesis",
    "jsonschema",
    "pytest-asyncio",
    "pytest-timeout",
    "pytest-xdist",
)


def read_lowest_versions() -> dict[str, str]:
    lines = tomllib.loads((REPOSITORY / "pyproject.toml").read_text())["project"]["dependencies"]
    return {
        requirement.name: next(bound.version for bound in requirement.specifier if bound.operator == ">=")
        for requirement in map(Requirement, lines)
    }


def list_test_paths() -> list[str]:
    return sorted({f"tests/unit/{path}" for paths in TESTS.values() for path in paths.split()})


def main() -> int:
    interpreter = ensure_interpreter(OLDEST_VERSION)
    if not interpreter:
        print("The oldest versions have wheels for Python 3.11, which is not installed.")
        return 1
    venv = REPOSITORY / ".venv" / "lowest"
    python, pins = venv / "bin/python", map("==".join, read_lowest_versions().items())
    subprocess.run((interpreter, "-m", "venv", "--without-pip", venv), check=True)
    subprocess.run(
        (sys.executable, "-m", "uv", "pip", "install", "-q", "-p", python, *pins, *_TOOLS), check=True
    )
    (venv / "lib/python3.11/site-packages/shoal.pth").write_text(f"{REPOSITORY}\n")
    tests = sys.argv[1:] or [*list_test_paths(), "integration/smoke/test_project_releases.py"]
    command = (str(python), "-m", "pytest", "-q", "-p", "no:cacheprovider", "-m", "not soak", *tests)
    return subprocess.run(command, cwd=REPOSITORY, check=False).returncode


if __name__ == "__main__":
    sys.exit(main())
