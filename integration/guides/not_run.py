"""The shell blocks of docs/guides that no test extracts: the page, an excerpt of each block, and the reason.

A test that a reason names covers the feature with commands of its own, so it can't find a mistake in the page.
"""

NOT_RUN = (
    # These need something that the lab doesn't have.
    ("https.md", ["acme-staging", "--acme-eab"], "Needs a public CA"),
    ("https.md", ["--name authelia"], "Needs Authelia's image, and omits its settings"),
    ("https.md", ["--traefik-labels"], "Needs a Traefik deployment; see extensions/test_http_ingress.py"),
    ("https.md", ["--web-address", "--web-trusted-proxies"], "Needs a load balancer"),
    ("dns.md", ["io.shoal.web-address"], "Needs a node behind NAT; see ingress/test_dns_failover.py"),
    (
        "shared-storage.md",
        ["type=nfs", "forget-mount", "active MANAGER"],
        "Needs a NAS; see storage/test_data_table.py",
    ),
    ("image-updates.md", ["aws ecr"], "Needs an AWS account"),
    (
        "install.md",
        ["uv tool install"],
        "The laptop gets the same wheel in a venv, to omit the Linux dependencies",
    ),
    ("install-manually.md", ["apt install ./", "systemctl enable"], "Needs systemd; see vm/stock_host.py"),
    ("upgrade.md", ["packaging/install.sh"], "Needs systemd; see vm/stock_host.py"),
    ("maintain-hosts.md", ["poweroff"], "Needs systemd; see vm/stock_host.py"),
    ("ci.md", ["docker stack deploy"], "Needs a stack file; see deployments/test_build_units.py"),
    ("troubleshooting.md", ["local-kv.db"], "Needs a damaged Docker under systemd"),
    (
        "migrate-from-swarm.md",
        ["packaging/install.sh", "adopt plan", "adopt save", "adopt run", "adopt finish"],
        "Needs a Docker Swarm cluster; see adoption/test_adopt_migration.py",
    ),
    (
        "multi-site.md",
        ["firewall-cmd", "swarm init", "swarm join", "--wireguard-port", "--relay"],
        "Needs another cluster, with firewalld and NAT; see network/test_multi_site.py and network/test_wireguard_migration.py",
    ),
    # These are not scripts.
    (
        "repair-managers.md",
        ["force-new-cluster", "shoald quarantine", "shoald rejoin ADDRESS"],
        "A synopsis with optional arguments; see recovery/test_cluster_recovery.py and clients/test_remediations.py",
    ),
    (
        "autolock-and-ca.md",
        ["--autolock", "ca --rotate"],
        "A synopsis with optional arguments; see recovery/test_cluster_recovery.py and clients/test_remediations.py",
    ),
    # These follow a total loss.
    (
        "disaster-recovery.md",
        ["backup ls --recovery-file", "/run/secrets/token"],
        "Needs a project with a secret file, and no daemon; see storage/test_backup_coverage.py",
    ),
    # These repair a failure that the sequence doesn't cause.
    (
        "repair-managers.md",
        ["swarm join --token", "rejoin --token"],
        "Needs a node that the cluster no longer recognizes; see recovery/test_cluster_recovery.py",
    ),
    ("highly-available-database.md", ["service rebuild"], "Needs a lost node; see apps/test_stateful.py"),
    (
        "replicate-volumes.md",
        ["set-primary", "--failover-after"],
        "Needs a lost node; see faults/test_volume_failover.py and storage/test_failover.py",
    ),
    ("maintain-hosts.md", ["--resume"], "Needs a halted reboot; see nodes/test_node_reboot.py"),
    ("upgrade.md", ["--cancel"], "Needs a halted upgrade; see upgrades/test_cluster_upgrade_command.py"),
    # These could run, but are left out to keep the sequence short.
    ("console.md", ["shoal console", "ssh -t -L", "--listen"], "Changes nothing in the cluster"),
    ("monitor.md", ["--log-driver syslog"], "Needs a collector; see services/test_default_log_driver.py"),
    ("monitor.md", ["shoal status"], "Changes nothing in the cluster"),
    (
        "gitops.md",
        ["--git-credential", "--webhook"],
        "Another way to get a commit; see deployments/test_gitops.py",
    ),
    ("highly-available-database.md", ["member remove"], "Needs a fourth replica; see apps/test_stateful.py"),
    (
        "install-manually.md",
        ["make deb", "make dist", "signed-by"],
        "Builds and publishes packages; see installation/test_deb.py",
    ),
    (
        "install-manually.md",
        ["docker context", "docker-socket"],
        "Configures Docker's CLI; see clients/test_docker_socket.py",
    ),
    ("teams.md", ["docker context"], "Configures Docker's CLI; see clients/test_ssh_context.py"),
    ("teams.md", ["team grant"], "Needs a stack with an external secret; see access/test_teams.py"),
    (
        "teams.md",
        ["--oidc-provider", "group:developers"],
        "Needs an identity provider; see access/test_oidc.py",
    ),
)
