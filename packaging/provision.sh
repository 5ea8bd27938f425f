#!/bin/sh
# The host's side of `shoal cluster create` and `shoal node add`, which send this script over SSH and run one step
# of it as root. `inspect`, `resolve` and `probe` change nothing, and every other step can be repeated.
set -eu
umask 022
export LC_ALL=C.UTF-8 PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin:/snap/bin

STAGE=/var/cache/shoal-install # the client uploads installer.tar here
LOCK=/run/shoal-install.lock
LOG=/var/log/shoal-install.log

fail() { echo "$*" >&2; exit 1; }
has_program() { command -v "$1" >/dev/null; }
has_systemd() { [ -d /run/systemd/system ] && has_program systemctl; }
report() { echo "shoal-fact $*"; } # the prefix sets facts apart from the output of login scripts
report_each() { while read -r line; do report "$1" "$line"; done; }
get_source_address() { ip -4 route get "$1" 2>/dev/null | sed -n 's/.* src \([0-9.]*\).*/\1/p'; }
get_setting() { sed -n "s/.*\"$2\" *: *\"\([^\"]*\)\".*/\1/p" "$1" 2>/dev/null | grep . || echo "$3"; }

find_engine() {
    if has_program dockerd; then
        echo docker
    elif has_program podman; then
        echo podman
    elif has_program containerd && ! has_program docker; then
        echo containerd
    fi
}

# Runs a command that finishes even if the connection drops, so that apt and pip are never cut off halfway.
run_logged() {
    trap '' HUP
    exec 9>$LOCK
    flock 9
    start=$(($(cat $LOG 2>/dev/null | wc -l) + 1))
    "$@" >>$LOG 2>&1 9>&- || { tail -n +$start $LOG | tail -n 15 >&2; exit 1; }
}

# Turns the zones that firewall-cmd lists into the commands that configure them, which begin with $1.
list_zone_rules() {
    $1 --list-all-zones | awk -v command="$1" '
        /^[^ \t]/ { add = command " --zone=" $1 " --add-" }
        $1 ~ /^(port|interface|source|service)s:$/ {
            for (i = 2; i <= NF; i++) print add substr($1, 1, length($1) - 2) "=" $i
        }
        $1 == "rule" { $1 = $1; print add "rich-rule=" $0 }'
}

# Reports each rule as the command that adds it, and the ports of the applications and services that they name.
inspect_firewall() {
    if ufw status 2>/dev/null | grep -q '^Status: active'; then
        report firewall ufw
        rules=$(ufw show added | sed -n "s/ comment '.*//; /^ufw /p")
        ufw app list | sed -n 's/^  //p' | while read -r name; do
            case $rules in *"$name"*)
                report firewall_service "$name=$(ufw app info "$name" | sed '1,/^Ports*:/d' | xargs)" ;;
            esac
        done
        # ufw doesn't list what before.rules and after.rules add.
        { iptables -S; ip6tables -S; } 2>/dev/null | grep -E '^-A (INPUT|ufw6?-(before|after)-input) .*--dport' |
            sed 's/^/iptables /' | report_each firewall_rule
    elif firewall-cmd --state >/dev/null 2>&1; then
        report firewall firewalld
        report default_zone "$(firewall-cmd --get-default-zone)"
        rules=$(list_zone_rules firewall-cmd; list_zone_rules "firewall-cmd --permanent")
        echo "$rules" | sed -n 's/.*--add-service=//p; s/.* service name="\([^"]*\)".*/\1/p' | sort -u | while read -r name; do
            report firewall_service "$name=$(firewall-cmd --permanent --service="$name" --get-ports)"
        done
    fi
    echo "${rules:-}" | grep . | report_each firewall_rule
}

inspect() {
    report kernel "$(uname -s)"
    report system "$(sed -n 's/^PRETTY_NAME="*\([^"]*\).*/\1/p' /etc/os-release 2>/dev/null)"
    if has_systemd; then report systemd yes; fi
    if has_program apt-get; then report apt yes; fi
    report engine "$(find_engine)"
    for program in python3 nft ip conntrack haproxy rsync restic; do
        has_program $program || report missing $program
    done
    ip -o -4 address show scope global 2>/dev/null | sed 's/.* inet \([0-9.]*\).*/\1/' | report_each address
    device=$(ip -4 route show default 2>/dev/null | sed -n '1s/.* dev \([^ ]*\).*/\1/p')
    ip -o -4 address show dev "$device" scope global 2>/dev/null | sed -n '1s/.* inet \([0-9.]*\).*/\1/p' |
        report_each default_address
    ss -Hltn 2>/dev/null | awk '{ sub(/.*:/, "", $4); print $4 }' | report_each listening
    ip -o -4 address show scope global 2>/dev/null | awk '$2 != "shoal_wg" { sub("/.*", "", $4); print $4, $2 }' | report_each interface
    inspect_firewall
    if cloud-init status 2>/dev/null | grep -q '^status: running'; then report booting yes; fi

    # A stopped engine returns to its swarm when it starts.
    state=$(timeout 30 docker -H unix:///var/run/docker.sock info --format '{{.Swarm.LocalNodeState}}' 2>/dev/null) || state=""
    if [ -n "$state" ]; then report docker_running yes; fi
    root=$(get_setting /etc/docker/daemon.json data-root /var/lib/docker)
    if [ -z "$state" ] && [ -e "$root/swarm/docker-state.json" ]; then state=stopped; fi
    case $state in "" | inactive) ;; *) report docker_swarm yes ;; esac

    root=$(get_setting /etc/shoal/daemon.json data-root /var/lib/shoal)
    if [ -e "$root/swarm/node.json" ]; then report cluster_state "$root"; fi
    report node_id "$(grep -os '"node_id": *"[^"]*' "$root/swarm/node.json" | sed -n '1s/.*"//p')"
    if has_program shoal && [ -S /run/shoal/shoal.sock ]; then report socket yes; fi
    if program=$(readlink /usr/local/bin/shoald); then
        prefix=${program%/bin/shoald}
        if [ ! -e "$prefix/lib/incomplete" ] && "$prefix/bin/python" -P -c 'import node_agent.daemon, shoal.cli.main' 2>/dev/null; then
            report build_id "$(cat "$prefix/lib/shoal-build-id" 2>/dev/null)"
        else
            report broken yes
            sed -n 's/^Version: //p' "$prefix"/lib/*/site-packages/shoal-*.dist-info/METADATA 2>/dev/null | report_each version
        fi
    fi
}

# cloud-init may still install an engine or enable a firewall. Whether it succeeds is not Shoal's concern.
await_boot() { timeout 900 cloud-init status --wait >/dev/null || [ $? != 124 ] || fail "cloud-init is still running after 15 minutes"; }

# resolve HOSTNAME
resolve() { getent ahostsv4 -- "$1" | awk 'NR == 1 { print $1 }' | report_each address; }

# probe ADDRESS PORT [ADDRESS PORT...]: tries to connect to the managers.
probe() {
    while [ $# != 0 ]; do
        # shellcheck disable=SC2016
        if timeout 5 bash -c 'exec 3<>"/dev/tcp/$0/$1"' "$1" "$2" 2>/dev/null; then
            get_source_address "$1" | report_each source_address
        elif has_program bash; then
            report unreachable "$1 $2"
        fi
        shift 2
    done
}

# unpack SHA256
unpack() {
    cd $STAGE
    echo "$1  installer.tar" | sha256sum --check --status || fail "the upload does not match its SHA-256 checksum"
    tar --no-same-owner -xf installer.tar
}

packages() {
    # A new Docker keeps its containers running when it restarts. An existing engine's settings stay as they are.
    if [ -z "$(find_engine)" ] && [ ! -e /etc/docker/daemon.json ]; then
        mkdir -p /etc/docker
        echo '{"live-restore": true}' >/etc/docker/daemon.json
    fi
    $STAGE/packaging/packages.sh
}

# install WHEEL BUILD_ID
install() {
    BUILD_ID=$2 $STAGE/packaging/install.sh "$STAGE/$1" && rm -r $STAGE
}

# reinstall WHEEL BUILD_ID: the marker makes install.sh start with an empty environment.
reinstall() {
    program=$(readlink /usr/local/bin/shoald)
    touch "${program%/bin/shoald}/lib/incomplete" 2>/dev/null || true
    install "$@"
}

start() {
    case $(find_engine) in
        podman) systemctl enable --now podman.socket ;;
        containerd) # never detected automatically
            mkdir -p /etc/shoal
            [ -e /etc/shoal/daemon.json ] || echo '{"engine": "containerd"}' >/etc/shoal/daemon.json
            ;;
    esac
    systemctl --quiet enable shoald
    # The unit has no start timeout, because the daemon waits for its engine.
    timeout 300 systemctl restart shoald || fail "shoald did not start:
$(journalctl --no-pager --output cat --lines 10 --unit shoald 2>/dev/null)"
}

# grant USER: the group `docker` owns the API socket.
grant() { usermod --append --groups docker -- "$1"; }

# The exit status only repeats the findings.
doctor() { shoald doctor --format json "$@" | report_each findings; }

# The script itself is on standard input, so nothing else may read that.
case $1 in
    packages | install | reinstall) run_logged "$@" ;;
    inspect | await_boot | resolve | probe | unpack | start | grant | doctor | ufw | firewall-cmd) "$@" ;;
    *) fail "unknown step $1" ;;
esac </dev/null
