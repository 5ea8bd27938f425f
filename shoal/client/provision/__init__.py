"""Installs Shoal on a remote host over SSH, for `shoal cluster create` and `shoal node add`.

wheel        rebuilds this client's wheel from its installed files
remote_host  the SSH connection, which runs `packaging/provision.sh` and reaches the host's daemon
plan         decides from the host's facts whether and how it can become a node
firewall     the ufw or firewalld rules that a node lacks
"""
