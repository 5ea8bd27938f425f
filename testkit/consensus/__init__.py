"""A Raft group of real processes, and the linearizability checker for clients' histories."""
