"""What every test needs: grpc's environment before anything imports it, and properties that no slow machine
refutes.
"""

import fcntl
import gc
import os
import sys
from collections.abc import Generator, Iterator
from contextlib import contextmanager, nullcontext, suppress
from pathlib import Path

import pytest
from _pytest import runner
from hypothesis import HealthCheck, settings
from hypothesis.internal.conjecture import providers

from shoal_common.rpc.environment import configure_grpc_environment
from testkit.host_settings import isolate_from_host

_HOME, _ROOT = isolate_from_host(), Path(__file__).parent
# After a run as root, a user can't write to the caches.
if any(path.stat().st_uid != os.geteuid() for path in (_ROOT, *_ROOT.glob(".hypothesis"))):
    os.environ.setdefault("HYPOTHESIS_STORAGE_DIRECTORY", str(_HOME / "hypothesis"))
configure_grpc_environment()
# Tests start some hundred daemons and clients. Without bytecode on the disk each compiles all of its modules
# again: a second for a daemon.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
sys.dont_write_bytecode = False
# The same examples in each run, and more of them in `make soak`. `make nightly` draws others.
settings.register_profile(
    "random", deadline=None, suppress_health_check=[HealthCheck.too_slow], print_blob=True
)
settings.register_profile("seeded", settings.get_profile("random"), derandomize=True)
settings.register_profile("quick", settings.get_profile("seeded"), max_examples=30)
settings.load_profile("quick")
# pytest would delete PYTEST_CURRENT_TEST between tests, which raises KeyError in a fixture's thread that is
# copying the environment. It has no setting for that.
_set_test = runner._update_current_test_var  # noqa: SLF001
runner._update_current_test_var = lambda item, when: _set_test(item, when or "teardown")  # noqa: SLF001


def pytest_sessionstart() -> None:
    """Keep the terminal's settings from the programs under test. pytest itself has read them by now."""
    for name in ("COLUMNS", "LINES", "NO_COLOR", "FORCE_COLOR", "CLICOLOR_FORCE"):
        os.environ.pop(name, None)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--nightly", action="store_true", help="also run the cases that are marked as nightly")


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> Iterator[None]:
    """Leave out the `nightly` cases, or else treat them as `soak` tests. See testkit/sampling.py."""
    nightly = [item for item in items if item.get_closest_marker("nightly")]
    for item in nightly:
        item.add_marker(pytest.mark.soak)
    if nightly and not config.option.nightly:
        items[:] = [item for item in items if not item.get_closest_marker("nightly")]
        config.hook.pytest_deselected(items=nightly)
    return (yield)


def pytest_configure(config: pytest.Config) -> None:
    """Register the marker, and lower the CPU priority of workers that were started with `nice`.

    With autogroups, a nice value applies only within a session, and each test daemon has its own session.
    At an autogroup nice value of 5, the fast tests would finish minutes after the integration tests.
    """
    config.addinivalue_line("markers", "nightly: a repetition, which runs only with --nightly")
    if hasattr(config, "workerinput") and os.nice(0) > 0:
        with suppress(OSError):  # not every kernel does so
            os.setsid()
            Path("/proc/self/autogroup").write_text("3")


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Skip a test whose markers ask for more than this machine can do, before its fixtures start."""
    needs_engine = item.get_closest_marker("engine")
    if needs_engine or item.get_closest_marker("root"):
        from testkit import netlab  # noqa: PLC0415 - most unit tests need none of its imports

        if reason := netlab.engine_skip_reason() if needs_engine else netlab.lab_skip_reason():
            pytest.skip(reason)


@pytest.hookimpl(wrapper=True)
def pytest_collection(session: pytest.Session) -> Generator[None, object, object]:
    """Do without the garbage collector while the tests are read: nothing of them is garbage."""
    gc.disable()
    config = session.config
    if "not slow" in config.option.markexpr:  # only in `make test`
        # Hypothesis would parse every loaded module for constants to try, and has no setting for that. It
        # takes longer than the collection, and makes the examples depend on unrelated code.
        providers.is_local_module_file = lambda _: False
    target = Path(config.args[0].partition("::")[0])
    with _first_worker_first(target) if hasattr(config, "workerinput") and target.is_dir() else nullcontext():
        return (yield)


@contextmanager
def _first_worker_first(directory: Path) -> Iterator[None]:
    """Let one xdist worker collect the directory before the others, which then find its bytecode.

    In a fresh clone, compiling the tests takes twice as long as the rest of the collection.
    """
    fd = os.open(directory, os.O_RDONLY)
    try:
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            fcntl.flock(fd, fcntl.LOCK_SH)
        yield
    finally:
        os.close(fd)


@pytest.hookimpl(trylast=True)
def pytest_collection_finish() -> None:
    gc.freeze()  # they stay until the end
    gc.set_threshold(10_000)  # with the default of 700, collections take 8% of the CPU time
    gc.enable()
