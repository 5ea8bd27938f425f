"""Benchmarks of starting, replacing and adopting tasks, compared with other orchestrators."""
