"""A node's persistent cluster membership state.

directory            the state directory: node metadata, certificate and Raft log
keylock, key_files   private keys and autolock
copies               autolock for the state's copies outside the Raft log
quarantine           Raft logs of fenced managers
mount_ledger         the mount points that have held tasks' data
durable              crash-safe file writes
"""
