# start-patroni adds `scope`, the name of the cluster in etcd.
etcd3:
  hosts: etcd-1:2379,etcd-2:2379,etcd-3:2379
restapi:
  listen: 0.0.0.0:8008
postgresql:
  listen: 0.0.0.0:5432
  bin_dir: /usr/lib/postgresql/17/bin
  data_dir: /data/17
  use_unix_socket: true  # without passwords, which may be outdated after a restore
  use_unix_socket_repl: true
  authentication:
    superuser: {username: postgres}
    replication: {username: replicator}
  basebackup: {checkpoint: fast}
  pg_hba:
    - local all all peer
    - local replication replicator trust
    - host all all all scram-sha-256
    - host replication replicator all scram-sha-256

# Applies only to a new cluster. To change `dcs` later, use `patronictl edit-config`.
bootstrap:
  initdb: [data-checksums]
  dcs:
    # A commit waits for one standby, even if none is available. Patroni promotes only a standby that has
    # every acknowledged commit.
    synchronous_mode: quorum
    synchronous_mode_strict: true
    ttl: 20  # seconds until a dead primary is replaced; this is Patroni's minimum
    loop_wait: 2
    retry_timeout: 9
    failsafe_mode: true  # without etcd, the primary continues as long as it reaches all standbys
    postgresql:
      use_pg_rewind: true
      parameters:
        max_slot_wal_keep_size: 10GB  # a lost standby must not fill the primary's disk
