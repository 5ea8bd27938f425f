"""A daemon loads optional subsystems only when it uses them, and never loads the CLI or the Compose loader."""

import re
import subprocess
import sys

import pytest

NEVER_LOADED = {"shoal.cli", "stack_specs.compose", "stack_specs.loading.loader", "aiohttp"}
LOADED_ON_DEMAND = {
    "ACME": {"dns.name", "idna"},
    "SSO and passkeys": {"jwt", "fido2"},
    "containerd": {"worker.engines.containerd", "node_agent.containerd_api"},
    "GitOps": {"node_agent.gitops.controller", "node_agent.gitops.git", "shoal.deploy.git"},
    "stack files": {"shoal.deploy.planner", "stack_specs.writing.edit", "yaml"},
    "email": {"aiosmtplib", "email.message"},
    "patterns in filters": {"re2"},
    "metrics": {"prometheus_client"},
    "encrypted snapshots": {"pyrage"},
    "slow parts of the standard library": {"difflib", "importlib.metadata", "importlib.resources", "tomllib"},
}
MANAGER_CODE = re.compile(
    r"(manager|shoal|lmdb|shoal_common\.api\.(commands|objects)|node_agent\.listeners\.manager_api)\b"
)


def list_loaded_modules(imports):
    script = f"import sys, node_agent.main, node_agent.daemon, {imports}; print(*sys.modules)"
    return subprocess.check_output([sys.executable, "-c", script], text=True).split()


@pytest.mark.slow
def test_worker_starts_without_the_managers_code():
    """A lazy name is loaded by a class's fields, a default value or an alias that isn't a `type` statement."""
    loaded = list_loaded_modules("node_agent.engine_setup.containerd, node_agent.listeners.node_metrics")
    assert [*filter(MANAGER_CODE.match, loaded)] == []


@pytest.mark.slow
def test_daemon_starts_without_optional_subsystems():
    loaded = list_loaded_modules("node_agent.manager_role")
    assert not NEVER_LOADED.union(*LOADED_ON_DEMAND.values()).intersection(loaded)


@pytest.mark.slow
def test_renewing_a_certificate_imports_nothing():
    """The import guard would refuse it after an upgrade, and the certificate would expire."""
    renewal = "shoal_common.rpc.identity as keys; keys.create_csr(keys.generate_private_key())"
    assert set(list_loaded_modules(renewal)) == set(list_loaded_modules("sys"))
