"""Settings of daemon.json that containerd does not support are reported."""

from node_agent.engine_setup.containerd import find_unsupported_options


def test_keys_that_only_a_dockerd_heeds_are_told() -> None:
    heeded = {
        "registry-mirrors": [],
        "insecure-registries": [],
        "max-concurrent-downloads": 3,
        "default-runtime": "crun",
        "dns": [],
    }
    runtimes = {"kata": {"runtimeType": "io.containerd.kata.v2"}, "own": {"path": "/x", "runtimeArgs": []}}
    found = find_unsupported_options({**heeded, "bip": "10.0.0.1/24", "runtimes": runtimes})
    assert found == ["bip", "runtimes.kata.runtimeType", "runtimes.own.runtimeArgs"]
    assert find_unsupported_options(heeded) == []
