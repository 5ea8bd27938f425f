"""Node networking: overlay networks, VIPs, published ports and service discovery.

`plane` tracks the state reported by managers and tasks, and a datapath programs the node to match. With the
kernel datapath, each feature is planned in `plan` and then applied:

  published ports     plan/published_ports.py -> kernel/rulesets.py, kernel/port_reservations.py
  SSH ports           ssh_config.py -> ssh_ports.py (never published)
  VIPs                plan/vip.py -> kernel/rulesets.py (in each task's namespace)
  overlay networks    plan/desired.py -> kernel/overlay.py (VXLAN), bridges.py (engine bridges)
  isolation           plan/isolation.py -> kernel/rulesets.py
  host firewall       plan/host_firewall.py -> kernel/host_firewall.py
  DNS                 plan/dns_names.py -> dns/ (helper process)
  encrypted networks  plan/encryption.py -> crypt/ (helper process)
  HTTP ingress        web/ (HAProxy, in front of published ports)

Rules for published ports and VIPs are in the nftables table `ip shoal`. Without kernel privileges, only
published ports work: userspace_datapath.py -> userspace/ (helper process).
"""
