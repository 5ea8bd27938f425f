"""One real cluster for the tests that only look at it or add to it; tests that break nodes bring up their
own.
"""

import os
import re
import shutil
import signal
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack
from functools import cache
from pathlib import Path

import pytest

from testkit import leftovers
from testkit.certificates import trusted_authority
from testkit.cluster_rig import REPOSITORY, Cluster, Daemon
from testkit.containerd_wrapper import path_with_containerd_wrapper
from testkit.engine_choice import VARIABLE, skip_if_dockerd_only
from testkit.images import busybox_archive
from testkit.netlab import engine_skip_reason
from testkit.plane_rig import Machines, machines

collect_ignore = ["apps", "backup_faults", "guides", "smoke"]  # each has its own make target
IMAGE = "shoal-lab"
LONGEST = (
    "console", "cluster", "planes", "faults", "extensions", "proxy", "test_cluster_recovery", "test_gitops",
    "test_rollouts",
    "test_cli_swarm", "test_node_lifecycle", "test_adopt_migration", "test_cluster_orchestration",
    "test_cluster_containerd", "test_worker_tasks", "test_daemon_startup_errors", "test_multi_site",
    "test_builds", "test_network_host", "test_web_proxy", "test_web_requests", "test_doctor", "test_network_drain",
    "test_engine_containerd", "test_engine_dockerd", "test_project_compatibility", "test_entry_point_parity",
    "test_network_attachments",
)  # fmt: skip
"""Groups of tests that one process runs, the longest first; the others take less than half a minute."""
ON_INSTALLED_ENGINE = re.compile(
    "cluster|planes|proxy|test_project_mounts|test_registry_failover|test_cluster_restore_obstacles|"
    "test_(adopt|cli|cluster_(cli|containerd|docker)|container|deb|docker|doctor|engine|network|worker)"
)
"""Groups whose tests are about the engine or its tables, or that compare the two image stores.

The others run on a newer Docker with the containerd image store, which new hosts have, if `make engines` has
unpacked it.
"""
_NEWER = REPOSITORY / ".engines" / "28-containerd" / "bin"
_OLD_RSYNC = REPOSITORY / ".engines" / "rsync-old" / "bin"
"""For the shared cluster. The others move and replicate volumes with the installed rsync."""
_PATH = os.environ["PATH"]
_GIVEN_UP = pytest.mark.filterwarnings("ignore:unclosed (transport|<socket):ResourceWarning")
"""Connections that were given up are found with the garbage of a later test, which would fail for them.

The fast tests look for them.
"""
_SHARED = ExitStack()
"""What the tests of one group have in common.

It ends with them: idle engines and daemons would slow down the groups after it.
"""


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config: pytest.Config) -> None:
    """One folder for all that a run makes, and Ctrl-C for what it starts, also if the run's parent process
    ignores it.
    """
    signal.signal(signal.SIGINT, signal.default_int_handler)
    # Dozens of engines and their clients on two processors: less for their garbage collectors, and threads
    # that only wake each other.
    os.environ.update(GOGC="400", GOMAXPROCS="1")
    Daemon.forks = True
    home = leftovers.init_run_directory()
    trusted_authority()  # changes the environment, which forked daemons need to be constant
    if not hasattr(config, "workerinput"):  # the process that the others are started by
        config.option.basetemp = config.option.basetemp or str(home / "t")
        leftovers.sweep_stale_runs(home)
        config.add_cleanup(lambda: leftovers.clean_up_run(home))
    config.add_cleanup(_SHARED.close)  # where a run ends in the middle of a group


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """What shares a cluster or an engine runs in one process, and what takes longest begins first."""
    planes = {item.path for item in items if "there" in getattr(item, "fixturenames", ())}
    shared = {
        item.path
        for item in items
        if "cluster" in getattr(item, "fixturenames", ()) and not hasattr(item.module, "cluster")
    }  # type: ignore[attr-defined]
    groups = {
        path: "planes" if path in planes else _group(path, shares_cluster=path in shared)
        for path in {item.path for item in items}
    }
    items.sort(key=lambda item: item.path.name)
    items.sort(
        key=lambda item: LONGEST.index(groups[item.path]) if groups[item.path] in LONGEST else len(LONGEST)
    )
    for item in items:
        if not _group_of(item):
            item.add_marker(pytest.mark.xdist_group(groups[item.path]))
        item.add_marker(_GIVEN_UP)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_setup(item: pytest.Item) -> Iterator[None]:
    is_newer = VARIABLE not in os.environ and not ON_INSTALLED_ENGINE.match(_group_of(item))
    os.environ["PATH"] = f"{_NEWER}:{_base_path()}" if is_newer else _base_path()
    if _group_of(item) == "cluster":
        os.environ["PATH"] = f"{_OLD_RSYNC}:{os.environ['PATH']}"
    with skip_if_dockerd_only():
        return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Iterator[pytest.TestReport]:
    """Show what the daemons of the test's cluster wrote last if it fails."""
    report = yield
    if report.failed:
        for value in getattr(item, "funcargs", {}).values():
            cluster = getattr(value, "cluster", value)  # a rig around it has it by this name
            daemons = cluster.daemons.values() if isinstance(cluster, Cluster) else ()
            for daemon in daemons:
                if daemon.log.exists():
                    report.sections.append((f"log of {daemon.name}", daemon.log.read_text()[-3000:]))
    return report


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call() -> Iterator[None]:
    with skip_if_dockerd_only():
        return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item: pytest.Item, nextitem: pytest.Item | None) -> Iterator[None]:
    try:
        return (yield)
    finally:
        if nextitem is None or _group_of(nextitem) != _group_of(item):
            _SHARED.close()


@cache
def _base_path() -> str:
    return path_with_containerd_wrapper(_PATH)


def _group_of(item: pytest.Item) -> str:
    marker = item.get_closest_marker("xdist_group")
    return marker.args[0] if marker is not None else ""


def _group(path: Path, *, shares_cluster: bool) -> str:
    if path.parent.name in ("faults", "proxy", "console", "extensions"):
        return path.parent.name
    return "cluster" if shares_cluster else path.stem


@pytest.fixture(scope="session")
def archive() -> Iterator[Path]:
    """A root file system to import as an image."""
    folder = Path(tempfile.mkdtemp(prefix="shoal-image-"))
    yield busybox_archive(folder)
    shutil.rmtree(folder, ignore_errors=True)


@pytest.fixture(scope="session")
def cluster(archive: Path) -> Cluster:
    """Three managers and two workers, with the image `shoal-lab` on each."""
    if reason := engine_skip_reason():
        pytest.skip(reason)
    folder = Path(tempfile.mkdtemp(prefix="shoal-cluster-"))
    _SHARED.callback(shutil.rmtree, folder, ignore_errors=True)
    running = _SHARED.enter_context(Cluster("tests", folder, network="10.98.0"))
    running.bring_up("--data-key-rotation", "3", managers=3, workers=2, archive=archive, image=IMAGE)
    return running


@pytest.fixture(scope="session")
def there(tmp_path_factory: pytest.TempPathFactory) -> Machines:
    """Three hosts with an engine each, for the tests of the data plane, which leave them as they were."""
    if reason := engine_skip_reason():
        pytest.skip(reason)
    return _SHARED.enter_context(machines("planes", tmp_path_factory.mktemp("planes"), hosts=3))


@pytest.fixture
def manager(cluster: Cluster) -> Daemon:
    return cluster.daemons["m1"]


@pytest.fixture
def tidy(manager: Daemon) -> Iterator[None]:
    """The test leaves no service, and its containers go."""
    yield
    manager.remove_services()


@pytest.fixture(scope="session")
def outsider(cluster: Cluster) -> Daemon:
    """A daemon on the cluster's switch that is in no swarm; tests leave it so."""
    daemon = Daemon(cluster.lab.host("out", "10.98.0.60/24"), "out", cluster.folder / "out")
    _SHARED.callback(daemon.destroy)
    return daemon.start("--metrics-addr", "127.0.0.1:9323")
