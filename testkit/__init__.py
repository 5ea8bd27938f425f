"""Shared fixtures for unit tests, integration tests and benchmarks. This package is not installed.

The packages hold the tools of one subject:

    consensus    a Raft group of real processes, and the linearizability checker
    console      the console without a cluster: scripted daemons, sign-in, screenshots
    data_plane   generated network states and reference tables
    engines      conformance tests for real and fake engines, image archives, plugins
    fakes        in-memory engine, images, networks, Raft and swarm
    inventory    the product's commands, routes, patterns and examples, for tests that cover them all
    loopback     a cluster whose tasks are processes, for machines that can't run containers
    manual       the generated tables of the manual
    runner       the programs behind `make check` and the longer suites
    samples      generated specs, store objects, settings and usage series
    scale        one manager with a thousand simulated workers
    servers      stand-ins for DNS providers, a CA, an identity provider and proxies

The modules in this directory are for tests on real hosts and clusters, or for any test:

    clusters     cluster_rig, adoption_rig, cloud_lab, console_rig, multi_site_rig, remote_checkout
    hosts        netlab, laptop, ssh_host, sshd, stock_debian, debian_roots, node_disk, exfat, without_linux,
                 kernel_mounts
    engines      engine_choice, worker_rig, containerd_rig, containerd_wrapper, podman, images, tool_versions
    data plane   plane_rig, plane_nodes, plane_tasks, plane_traffic, packet_capture, pings, spread
    services     registry, git_server, pebble, certificates, postgres, restic_repository, notification_sink
    workloads    traffic, wrk, recording_clients, graceful_server, versioned_site
    faults       drain_rig, pause_drill, slow_link, crash_injection, file_corruption
    programs     commands, api_client, forked_cli, forked_daemon, profiled_daemon, pseudo_terminal
    checks       assertions, backtracking, waits, host_state, invariants, doctor, stack_objects, own_files
    the manual   guides, transcripts
    upgrades     releases
    store state  snapshots, virtual_nodes
    test runs    leftovers, privileges, host_settings, ports, sampling

Benchmarks and upgrade tests also load some of these modules from the source trees of earlier releases, so their
paths must stay the same.

Fixtures record the PIDs and directories that they create, and clean up when their block exits. `leftovers`
cleans up after a killed run.
"""
