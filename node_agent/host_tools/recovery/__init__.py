"""Disaster recovery commands for a swarm that has lost its managers.

They operate directly on the state directory and do not need a daemon.

  recover_command             `shoald recover`: lists what survived and prints recovery commands
      inventory               inspects this host and queries the managers
      advice                  diagnoses the failure, using the `case_*` and `damaged` modules
      steps, advice_model     helpers shared by the cases
  offline                     `shoald force-new-cluster`, `restore` and `rejoin`
  quarantine_command          `shoald quarantine`: manages quarantined Raft logs
  restore                     creates a single-manager cluster from a snapshot

Recovery from a manager's Raft log is in `node_agent.membership.recover`, because the daemon also uses it.
"""
