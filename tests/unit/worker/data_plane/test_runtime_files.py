"""What a daemon that was killed finds again: all that the one before it had written."""

import tempfile
from collections.abc import Mapping
from pathlib import Path

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from shoal_common.api.network.endpoint import Backend, ServiceEndpoint
from testkit.data_plane.plane_histories import generate_history
from tests.soak import seeds
from worker.data_plane.plan.node_state import EndpointView, LocalTask, NodeNetworkState
from worker.data_plane.plan.service_changes import diff_services
from worker.data_plane.plan.state_records import Record, RecordLayout
from worker.data_plane.runtime_files import StateFile, write_task_file

SERVICES = {
    f"s{number}": ServiceEndpoint(service_id=f"s{number}", name=f"web{number}") for number in range(50)
}


def known(services: Mapping[str, ServiceEndpoint], version: int = 1) -> NodeNetworkState:
    return NodeNetworkState(
        view=EndpointView(version=version, services=services),
        tasks={"t": LocalTask(task_id="t", service_id="s1", addresses={"net": f"10.0.0.{version % 250}"})},
    )


def renamed(key: str, name: str) -> ServiceEndpoint:
    return msgspec.structs.replace(SERVICES[key], name=name)


@settings(deadline=None)  # it writes files
@given(
    st.lists(
        st.dictionaries(st.sampled_from(sorted(SERVICES)[:4]), st.sampled_from("xyz"), max_size=4),
        min_size=1,
        max_size=20,
    )
)
def test_what_was_saved_last_is_loaded_whatever_came_and_went_before(names: list[dict[str, str]]) -> None:
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder) / "state"
        memory = StateFile(path)
        for version, those in enumerate(names, 1):
            state = known({key: renamed(key, name) for key, name in those.items()}, version)
            memory.save(state)
            assert StateFile(path).load() == state


def test_of_many_services_only_the_one_that_changed_is_written_and_the_file_does_not_grow_for_ever(
    tmp_path: Path,
) -> None:
    path = tmp_path / "state"
    memory, services, sizes = StateFile(path), dict(SERVICES), []
    for version in range(1, 200):
        services = {**services, "s7": renamed("s7", f"name{version}")}
        memory.save(known(services, version))
        sizes.append(path.stat().st_size)
    assert sizes[1] - sizes[0] < sizes[0] / 5
    assert max(sizes) < 3 * sizes[0]
    assert StateFile(path).load() == known(services, 199)


def read_like_previous_release(content: bytes) -> dict[str, dict[str, Backend]]:
    """Return the backends by service. Release 1.1 merges whole services, and knows no other kind of record."""
    services = {}
    while content:
        length, content = int.from_bytes(content[:4]), content[4:]
        record, content = msgspec.msgpack.decode(content[:length]), content[length:]
        services |= msgspec.convert(record["known"]["View"], EndpointView).services
        services = {key: service for key, service in services.items() if key not in record.get("gone", ())}
    return {
        key: {backend.task_id: backend for backend in service.backends} for key, service in services.items()
    }


@pytest.mark.parametrize("seed", seeds(3, quick=1))
def test_patched_file_is_current_for_this_release_and_the_previous_one(tmp_path: Path, seed: int) -> None:
    path, patches = tmp_path / "state", 0
    file = StateFile(path)
    for state in generate_history(seed, 60):
        if file.try_patch(state):
            patches += 1
        else:
            file.save(state)
        assert StateFile(path).load().view == state.view
        for key, backends in read_like_previous_release(path.read_bytes()).items():
            assert backends.pop("", Backend(task_id="", node_id="")) == Backend(task_id="", node_id="")
            assert backends == {backend.task_id: backend for backend in state.view.services[key].backends}
    assert patches > 15


def with_backends(*backends: Backend) -> NodeNetworkState:
    return known({"s1": msgspec.structs.replace(SERVICES["s1"], backends=backends)})


@pytest.mark.parametrize("name_length", [10, 300, 2000, 5000, 200_000])
def test_backend_of_any_size_is_saved_within_one_page_or_appended(tmp_path: Path, name_length: int) -> None:
    path = tmp_path / "state"
    file = StateFile(path)
    backend = Backend(task_id="t1", node_id="n1", container_name="x" * name_length)
    file.save(with_backends(Backend(task_id="t1", node_id="n1")))
    file.save(with_backends(backend, Backend(task_id="t2", node_id="n1")))
    before = path.read_bytes()
    state = with_backends(msgspec.structs.replace(backend, ready=True), Backend(task_id="t2", node_id="n1"))
    assert file.try_patch(state) is (name_length < 4000)
    changed = [
        offset for offset, (old, new) in enumerate(zip(before, path.read_bytes(), strict=True)) if old != new
    ]
    assert len({offset // 4096 for offset in changed}) <= 1
    file.save(state)
    assert StateFile(path).load() == state


def test_no_write_in_place_crosses_a_page_boundary() -> None:
    backends = [Backend(task_id=f"t{number}", node_id="n1") for number in range(100)]
    before, after = with_backends(*backends), with_backends()
    for offset in (0, 1000, 4090):
        layout = RecordLayout()
        layout.encode(Record(boot="", state=before), offset)
        writes = layout.patch(diff_services(before.view.services, after.view.services).values(), 2)
        assert len(writes) > 100
        assert all(start // 4096 == (start + len(content) - 1) // 4096 for start, content in writes)


def test_truncated_file_is_rewritten_instead_of_patched(tmp_path: Path) -> None:
    path = tmp_path / "state"
    file = StateFile(path)
    file.save(with_backends())
    path.write_bytes(b"")
    state = with_backends(Backend(task_id="t1", node_id="n1"))
    assert not file.try_patch(state)
    file.save(state)
    assert StateFile(path).load() == state


@pytest.mark.slow
def test_what_was_cut_short_counts_for_nothing(tmp_path: Path) -> None:
    path, services = tmp_path / "state", dict(list(SERVICES.items())[:8])
    memory = StateFile(path)
    memory.save(known(services, 1))
    whole = path.stat().st_size
    memory.save(known({**services, "s1": renamed("s1", "other")}, 2))
    content = path.read_bytes()
    for length in range(whole, len(content)):
        path.write_bytes(content[:length])
        assert StateFile(path).load() == known(services, 1)
    path.write_bytes(content[: whole - 1])
    assert StateFile(path).load() == NodeNetworkState()


def test_a_file_that_somebody_took_away_is_written_whole_again(tmp_path: Path) -> None:
    path = tmp_path / "state"
    memory = StateFile(path)
    memory.save(known(SERVICES, 1))
    path.unlink()
    memory.save(known({**SERVICES, "s1": renamed("s1", "other")}, 2))
    assert StateFile(path).load() == known({**SERVICES, "s1": renamed("s1", "other")}, 2)


def test_a_file_of_another_boot_is_not_believed(tmp_path: Path) -> None:
    path = tmp_path / "state"
    StateFile(path).save(known(SERVICES))
    boot = Path("/proc/sys/kernel/random/boot_id").read_bytes()
    path.write_bytes(path.read_bytes().replace(boot, b"0" * len(boot)))
    assert StateFile(path).load() == NodeNetworkState()


def test_nobody_else_reads_what_is_known(tmp_path: Path) -> None:
    path = tmp_path / "state"
    path.write_bytes(b"of an earlier version")
    path.chmod(0o644)
    StateFile(path).save(known(SERVICES))
    assert path.stat().st_mode & 0o777 == 0o600


def test_a_running_task_never_finds_its_resolv_conf_empty(tmp_path: Path) -> None:
    """It is mounted, so it stays the same file; and it is only written if it changes."""
    path = write_task_file(tmp_path, "resolv.conf", "nameserver 10.0.1.1\noptions ndots:0\n")
    before = path.stat()
    write_task_file(tmp_path, "resolv.conf", "nameserver 10.0.1.1\noptions ndots:0\n")
    assert path.stat().st_mtime_ns == before.st_mtime_ns
    write_task_file(tmp_path, "resolv.conf", "nameserver 10.0.2.1\n")
    assert (path.read_text(), path.stat().st_ino) == ("nameserver 10.0.2.1\n", before.st_ino)
