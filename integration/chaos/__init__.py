"""Random operations and faults on real daemons, engines and namespaces: `make chaos SEED=n DURATION=10m`.

    plan          draws a seed's features and rounds (pure)
    run           alternates the rounds with healing phases
    machines      hosts with their own disk and mount namespace, which can lose power
    faults        injects and ends faults
    operations    what a user does, through the CLI
    workloads     the services under test
    ledger        checks the ledgers' history for lost records and second writers
    etcd          the etcd example, and its client
    world, user   the state of a run, and its access to the CLI and API
    healing       checks convergence and `status`
    leaks         checks containers, addresses, mounts and processes
    checkpoints   measures the daemons at rest, with the help of measured_daemon
    growth        checks those measurements (pure)
    memory_daemon measured_daemon with the in-memory engine, for bench/resources/leaks.py
    history       the record of a run

docs/design/testing.md lists the invariants.
"""
