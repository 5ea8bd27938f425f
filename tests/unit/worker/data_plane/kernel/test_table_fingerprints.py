"""A restarted daemon keeps a task's table only if it is intact and current."""

import threading
from contextlib import closing

import pytest

from shoal_common.kernel.netns import enter_new_netns, get_netns_path, read_netns_inode
from worker.data_plane.kernel.nft import open_ruleset
from worker.data_plane.kernel.rulesets import SandboxTables
from worker.data_plane.plan.desired import SandboxRules
from worker.data_plane.plan.vip import VipBackends, build_vip_table, build_vip_translation

pytestmark = [pytest.mark.root, pytest.mark.slow]
VIP, OLD, NEW = "10.0.1.9", "10.0.1.2", "10.0.1.3"


@pytest.fixture
def nft():
    with enter_new_netns(), closing(open_ruleset(None)) as ruleset:
        yield ruleset


def run_daemon(path, *backends, dns_server="", before_exit=lambda: None):
    """Apply each backend in turn to this thread's namespace."""
    pid = threading.get_native_id()
    namespaces = {"task": (pid, read_netns_inode(get_netns_path(pid)))}
    with closing(SandboxTables(path / "tables")) as tables:
        for backend in backends:
            vips = {VIP: build_vip_translation(VIP, VipBackends(ready=(backend,)))}
            rules = SandboxRules(networks=(), table=build_vip_table(vips, dns_server=dns_server))
            assert tables.apply({"task": rules}, namespaces, recheck=True) == {}
        before_exit()


def test_intact_table_is_kept_and_then_updated_in_place(nft, tmp_path):
    run_daemon(tmp_path, OLD)
    generation = nft.read_generation()
    run_daemon(tmp_path, OLD)
    assert nft.read_generation() == generation
    run_daemon(tmp_path, OLD, NEW)
    assert nft.read_generation() == generation + 1
    assert NEW in nft.run("list ruleset")


@pytest.mark.parametrize(("backend", "dns_server"), [(NEW, ""), (OLD, NEW)])
def test_table_with_other_rules_is_reloaded(nft, tmp_path, backend, dns_server):
    run_daemon(tmp_path, OLD)
    run_daemon(tmp_path, backend, dns_server=dns_server)
    assert NEW in nft.run("list ruleset")


def test_table_that_was_flushed_before_or_after_the_exit_is_reloaded(nft, tmp_path):
    run_daemon(tmp_path, OLD, before_exit=lambda: nft.run("flush ruleset"))
    for _ in range(2):
        run_daemon(tmp_path, OLD)
        assert OLD in nft.run("list ruleset")
        nft.run("flush ruleset")


def test_truncated_file_causes_a_reload(nft, tmp_path):
    run_daemon(tmp_path, OLD)
    generation = nft.read_generation()
    (tmp_path / "tables").write_bytes((tmp_path / "tables").read_bytes()[:-5])
    run_daemon(tmp_path, OLD)
    assert nft.read_generation() > generation
