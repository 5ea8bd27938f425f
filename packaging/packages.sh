#!/bin/sh
# Install missing Debian or Ubuntu packages. Never removes a package, and never replaces a container engine.
#
#     packaging/packages.sh             what a node needs, with Docker if the host has no engine
#     packaging/packages.sh GROUP...    what a make target needs: python, compiler, git, demo, smoke, browser, test, apps, bench, postgres or vm
set -eu
PATH=$PATH:/usr/local/sbin:/usr/sbin:/sbin:/snap/bin
export DEBIAN_FRONTEND=noninteractive
export NEEDRESTART_SUSPEND=1 # or installing a package could restart the host's other services

NETWORK="nftables libnftables1 iproute2 conntrack curl ca-certificates"
FEATURES="haproxy rsync restic" # HTTP ingress, volume moves, backups
SLOW_LINKS="vde-switch vde-wirefilter"
TEST_SERVERS="openssh-server docker-registry"
EXFAT="exfat-fuse exfatprogs"
LOCK_TIMEOUT=${APT_LOCK_TIMEOUT:-900} # seconds
updated=""

fail() { echo "packages.sh: $*" >&2; exit 1; }
has_program() { command -v "$1" >/dev/null; }
is_installed() { dpkg-query -W -f '${db:Status-Status}\n' "$1" 2>/dev/null | grep -qx installed; }
is_available() { LC_ALL=C apt-cache policy "$1" 2>/dev/null | grep -q 'Candidate: [^(]'; }
is_root() { [ "$(id -u)" = 0 ]; }
missing_of() { for package in "$@"; do is_installed "$package" || printf ' %s' "$package"; done; }

# Repeats a command while another process, such as unattended-upgrades, holds a lock. apt's own timeout covers
# neither its lists nor its archives.
run_when_unlocked() {
    waited=0
    until errors=$(LC_ALL=C "$@" 2>&1 >/dev/null); do
        if [ $waited -ge $LOCK_TIMEOUT ] || ! echo "$errors" | grep -qE 'Could not get lock|locked by another process'; then
            echo "$errors" >&2
            return 1
        fi
        [ $waited != 0 ] || echo "Waiting for another package manager to finish."
        sleep 2
        waited=$((waited + 2))
    done
    [ -z "$errors" ] || echo "$errors" >&2
}

update_once() {
    if is_root && [ -z "$updated" ]; then run_when_unlocked apt-get -qq update; fi
    updated=yes
}

install() {
    missing=$(missing_of "$@")
    [ -n "$missing" ] || return 0
    if ! is_root; then
        echo "Missing packages:$missing. To install them, run as root: packaging/packages.sh $groups"
        [ -z "${CI:-}" ] || fail "CI is set, so tests may not be skipped for missing packages"
        return 0
    fi
    echo "Installing packages:$missing"
    update_once
    # shellcheck disable=SC2086
    run_when_unlocked apt-get -qq install -y --no-remove --no-install-recommends $missing ||
        fail "cannot install$missing: see apt's message above. No package was removed"
    # Shoal runs its own HAProxy process. An HAProxy that was already installed, even manually, keeps its service.
    [ ! -e /etc/systemd/system/haproxy.service ] || return 0
    case "$missing " in *" haproxy "*) systemctl disable --now haproxy >/dev/null 2>&1 || true ;; esac
}

# The restic of Ubuntu 22.04 is too old for backups, and that of Debian 12 has limits that the manual lists.
# The next release's package needs no newer library. apt checks its signature, without keeping the source.
upgrade_restic() {
    release=$(. /etc/os-release && echo "${VERSION_CODENAME:-}")
    case $release in
        bookworm) source="trixie main" ;;
        jammy) source="noble universe" ;;
        *) return 0 ;;
    esac
    mirror=$(apt-get --print-uris update | sed -n "s#^'\(.*\)/dists/$release/InRelease' .*#\1#p" | head -n 1)
    folder=$(mktemp -d)
    chmod 755 "$folder"
    mkdir -p "$folder/lists/partial" "$folder/cache/archives/partial"
    echo "deb [target=Packages] $mirror $source" >"$folder/sources.list"
    # The host's hooks refresh its own catalogs, such as AppStream's.
    printf '#clear APT::Update::%s;\n' Pre-Invoke Post-Invoke Post-Invoke-Success >"$folder/apt.conf"
    set -- apt-get -qq -c "$folder/apt.conf" -oDir::Etc::sourcelist="$folder/sources.list" -oDir::Etc::sourceparts=- \
        -oDir::State::Lists="$folder/lists" -oDir::Cache="$folder/cache"
    if (cd "$folder" && "$@" update && "$@" download restic) >/dev/null 2>&1 &&
        run_when_unlocked apt-get -qq install -y --no-remove --no-install-recommends "$folder"/restic_*.deb; then
        echo "Installed the newer restic of ${source% *}."
    else
        echo "Cannot install the newer restic of ${source% *}. See docs/guides/back-up-volumes.md#restic-versions."
    fi
    rm -rf "$folder"
}

install_features() {
    if has_program restic; then had_restic=yes; else had_restic=""; fi
    # shellcheck disable=SC2086
    install $NETWORK $FEATURES
    if [ -z "$had_restic" ] && has_program restic; then upgrade_restic; fi
}

install_docker() {
    if has_program dockerd || is_installed docker-ce || is_installed moby-engine; then return 0; fi
    update_once
    # The distribution's docker.io conflicts with every package from Docker's own repository.
    if is_installed docker-ce-cli || is_installed containerd.io; then
        install docker-ce docker-ce-cli docker-buildx-plugin
        return
    fi
    set -- docker.io
    for package in docker-cli docker-buildx; do # separate packages in newer releases
        if is_available "$package"; then set -- "$@" "$package"; fi
    done
    if [ -d /sys/kernel/security/apparmor ]; then set -- "$@" apparmor; fi
    install "$@" git xz-utils
}

# Docker conflicts with packages such as podman-docker. The demo and the smoke tests can do without it.
try_docker() { (install_docker) || echo "Continuing without Docker, so tasks will be plain processes."; }

install_engine() {
    if has_program dockerd || is_installed docker-ce || is_installed moby-engine; then
        echo "Keeping the installed Docker."
    elif has_program podman; then
        echo "Keeping the installed Podman. Start its API before shoald: systemctl enable --now podman.socket"
    elif has_program containerd && ! is_installed docker-ce-cli; then
        echo "Keeping the installed containerd. Start shoald with --engine containerd (docs/reference/engines.md)."
    else
        install_docker
    fi
}

# Tests start their own instances of these servers. The packages' services would listen on all addresses.
install_test_servers() {
    # shellcheck disable=SC2086
    servers=$(missing_of $TEST_SERVERS)
    [ -n "$servers" ] || return 0
    policy=/usr/sbin/policy-rc.d
    if is_root && [ ! -e $policy ]; then
        trap 'rm -f $policy' EXIT
        # shellcheck disable=SC2016
        printf '#!/bin/sh\n[ -z "$SHOAL_NO_SERVICE_START" ] || exit 101\n' >$policy
        chmod +x $policy
    fi
    export SHOAL_NO_SERVICE_START=1
    # shellcheck disable=SC2086
    install $servers
    unset SHOAL_NO_SERVICE_START
    is_root || return 0
    for package in $servers; do
        service=$package
        case $package in openssh-server) service=ssh ;; nginx-light) service=nginx ;; pdns-server) service=pdns ;; esac
        for unit in "$service.socket" "$service.service"; do systemctl disable "$unit" >/dev/null 2>&1 || true; done
        update-rc.d "$service" disable >/dev/null 2>&1 || true
        echo "The tests need $package. Its service is disabled; to use it: systemctl enable --now $service"
    done
}

groups=$*
if ! has_program dpkg-query; then
    [ $# != 0 ] || fail "this script needs apt. Install a container engine, Python 3 with venv, a C compiler, and: $NETWORK $FEATURES"
    exit 0 # tests report what they lack
fi
[ $# != 0 ] || is_root || fail "must run as root"
# After a power failure, apt refuses to run until this is done.
if [ $# = 0 ] && [ -n "$(ls -A "${DPKG_ADMINDIR:-/var/lib/dpkg}/updates" 2>/dev/null)" ]; then
    run_when_unlocked dpkg --configure -a
fi

# Debian's two BusyBox packages conflict, and the tests work with either.
if has_program busybox || is_installed busybox; then busybox=""; else busybox=busybox-static; fi

# shellcheck disable=SC2086
for group in ${groups:-node}; do
    case $group in
        node) install python3-venv; install_features; install_engine ;;
        python) install python3-venv ;; # fetches uv, if the host lacks Shoal's version of Python
        compiler) install gcc libc6-dev ;;
        git) install git ;;
        demo) install $NETWORK $busybox; try_docker ;;
        smoke) install $NETWORK $FEATURES $busybox; try_docker ;;
        browser) install chromium-headless-shell ;;
        test)
            install $NETWORK $FEATURES $SLOW_LINKS $EXFAT $busybox age pebble redis-tools sudo wireguard-go chromium-headless-shell
            install_docker
            TEST_SERVERS="$TEST_SERVERS prometheus pdns-server unbound"
            install_test_servers
            SHOAL_NO_SERVICE_START=1 install pdns-backend-sqlite3
            ;;
        apps)
            install $NETWORK $FEATURES $SLOW_LINKS $EXFAT $busybox mmdebstrap pebble sudo age pass
            install_docker
            install_test_servers
            SHOAL_NO_SERVICE_START=1 install keepalived
            ;;
        bench)
            install wrk nghttp2-client
            TEST_SERVERS="iperf3 nginx-light"
            install_test_servers
            ;;
        postgres) install openssh-sftp-server; TEST_SERVERS="postgresql caddy"; install_test_servers ;;
        vm)
            install $NETWORK haproxy $busybox pebble mmdebstrap qemu-system-x86 qemu-system-arm kmod e2fsprogs openssh-client
            [ "$(uname -m)" = aarch64 ] || install gcc-aarch64-linux-gnu libc6-dev-arm64-cross # for the arm64 package
            install_docker
            ;;
        *) fail "unknown group $group: use python, compiler, git, demo, smoke, browser, test, apps, bench, postgres or vm" ;;
    esac
done
