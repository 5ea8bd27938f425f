#!/bin/sh
# Run make targets in a fresh clone of HEAD on a machine that is in use, and check that they leave it as it was.
#
#     packaging/used_machine.sh ACCOUNT:TARGET...    for example root:demo user:test
#
# The machine is an overlay of this Debian or Ubuntu host, with its own mounts, processes and network. It has
# Docker and containerd with images and a container, logins, firewall rules, the dynamically linked BusyBox, and
# unusual personal settings. Only the installation of packages uses the host's network.
set -eu
PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
ACCOUNT=shoal-tester
CLONE="/srv/my projects/shoal"
PROXY_PORT=3128

start() {
    [ "$(id -u)" = 0 ] || { echo "used_machine.sh: must run as root" >&2; exit 1; }
    for step in "${@:-}"; do
        case $step in
            root:?* | user:?*) ;;
            *) echo "used_machine.sh: invalid step '$step': use root:TARGET or user:TARGET" >&2; exit 2 ;;
        esac
    done
    cd "$(dirname "$0")/.."
    packaging/engines.sh 28
    disk=$(mktemp -d /var/tmp/shoal-used-XXXXXX)
    trap 'rm -rf --one-file-system "$disk"' EXIT
    trap 'exit 130' INT TERM
    USED_MACHINE_STAGE=build unshare --mount --pid --fork --kill-child packaging/used_machine.sh "$disk" "$@"
}

build() {
    disk=$1 root=$1/root
    shift
    umask 022
    mkdir "$disk/changes" "$root"
    mount -t tmpfs none "$disk/changes"
    for directory in / /usr /var; do
        mountpoint -q $directory || continue
        layer=$(mktemp -d -p "$disk/changes")
        mkdir "$layer/upper" "$layer/work"
        mount -t overlay -o "lowerdir=$directory,upperdir=$layer/upper,workdir=$layer/work" none "$root$directory"
    done
    # Engines can't keep their data on an overlay.
    for directory in /tmp /srv /etc/docker /etc/containerd /var/lib/docker /var/lib/containerd; do
        [ ! -L "$root$directory" ] || rm "$root$directory"
        mkdir -p "$disk/data$directory" "$root$directory"
        mount --bind "$disk/data$directory" "$root$directory"
    done
    chmod 1777 "$root/tmp"
    mount -t tmpfs -o mode=755 none "$root/run"
    mount -t proc none "$root/proc"
    for directory in /dev /sys; do mount --rbind $directory "$root$directory"; done
    cp --remove-destination /etc/resolv.conf "$root/etc/"
    cp -rL .engines/28/bin "$root/srv/docker"
    cp "$0" "$root/srv/used_machine.sh"
    (umask 002 && git -c advice.detachedHead=false clone -q --no-hardlinks . "$root$CLONE")
    mkdir "$root/srv/host"
    cd "$root"
    pivot_root . srv/host
    umount -l /srv/host
    mount --make-rshared /

    unset MAKEFLAGS MAKELEVEL REPORT TMPDIR LC_ALL DOCKER_CONFIG DOCKER_CONTEXT
    export HOME=/root DOCKER_HOST=unix:///run/docker.sock
    install_programs
    useradd --create-home --user-group $ACCOUNT
    for home in /root /home/$ACCOUNT; do write_personal_files "$home"; done
    export TZ=America/Los_Angeles LANG=de_DE.UTF-8 LANGUAGE=de
    umask 002
    cd "$CLONE"
    list_packages >/srv/packages
    make setup-smoke
    if list_packages | grep -vxFf - /srv/packages; then
        echo "FAILED: the setup removed or replaced the packages above"
        exit 1
    fi
    USED_MACHINE_STAGE=check exec unshare --net /srv/used_machine.sh "$@"
}

list_packages() { dpkg-query -W -f '${db:Status-Status} ${binary:Package} ${Version}\n' | grep ^installed; }

install_programs() {
    printf '#!/bin/sh\nexit 101\n' >/usr/sbin/policy-rc.d
    chmod +x /usr/sbin/policy-rc.d
    apt-get -qq update
    DEBIAN_FRONTEND=noninteractive apt-get -qq install -y --no-install-recommends busybox locales tzdata >/dev/null
    localedef -i de_DE -f UTF-8 de_DE.UTF-8
    ln -sf /srv/docker/* /usr/local/sbin/
    # As in Docker 29, every engine uses the containerd image store.
    rm /usr/local/sbin/dockerd
    printf '#!/bin/sh\nexec /srv/docker/dockerd --feature containerd-snapshotter=true "$@"\n' >/usr/local/sbin/dockerd
    chmod +x /usr/local/sbin/dockerd
    echo '{"log-driver": "none", "bip": "10.99.0.1/16"}' >/etc/docker/daemon.json
}

write_personal_files() {
    rm -rf "$1/.docker" "$1/.gitconfig"
    mkdir "$1/.docker"
    echo '{"auths": {"localhost:5000": {"auth": "YW5uOnNlY3JldA=="}}, "psFormat": "{{.ID}}"}' >"$1/.docker/config.json"
    printf '%s\n' '[user]' 'name = Jürgen' 'email = j@example.org' 'signingKey = 0123456789ABCDEF' \
        '[commit]' 'gpgSign = true' '[tag]' 'gpgSign = true' '[init]' 'defaultBranch = trunk' >"$1/.gitconfig"
    chown -R --reference="$1" "$1/.docker" "$1/.gitconfig"
}

wait_for() { timeout 120 sh -c "until $1 >/dev/null 2>&1; do sleep 0.5; done" || { tail /srv/log; exit 1; }; }

start_services() {
    ip link set lo up
    nft 'add table inet own; add chain inet own input { type filter hook input priority 0; }; add rule inet own input tcp dport 23 drop'
    containerd >>/srv/log 2>&1 &
    wait_for 'test -S /run/containerd/containerd.sock'
    dockerd >>/srv/log 2>&1 &
    wait_for 'docker version'
    archive=$(.venv/bin/python -c 'import pathlib, testkit.images as i; print(i.busybox_archive(pathlib.Path("/srv")))')
    for name in running unused; do docker import -m $name "$archive" localhost/$name >/dev/null; done
    trap 'docker rm --force own >/dev/null' EXIT # or its cgroup would remain on the host
    docker run --detach --name own --publish 8080:80 localhost/running httpd -f >/dev/null
    # The proxy logs each request, and rejects it.
    .venv/bin/python -m http.server --bind 127.0.0.1 --directory "$(mktemp -d)" $PROXY_PORT >/dev/null 2>/srv/proxy.log &
    unset no_proxy NO_PROXY all_proxy ALL_PROXY
    for name in http_proxy https_proxy HTTP_PROXY HTTPS_PROXY; do export "$name=http://127.0.0.1:$PROXY_PORT"; done
}

describe_machine() {
    docker images --all --no-trunc --format '{{.Repository}}:{{.Tag}} {{.ID}}' | sort
    docker ps --all --quiet | xargs docker inspect --format '{{.Name}} {{.State.Status}} {{.State.StartedAt}}'
    for kind in volume network; do docker $kind ls --quiet; done
    for namespace in $(ctr namespaces ls --quiet); do
        for kind in images containers tasks content; do ctr -n "$namespace" $kind ls --quiet | sort; done
        ctr -n "$namespace" snapshots ls
    done
    ls /run/containerd/s
    grep -hE 'docker|containerd|haproxy' /proc/[0-9]*/comm 2>/dev/null | sort
    for home in /root /home/$ACCOUNT; do find "$home/.docker" "$home/.gitconfig" -type f -exec sha256sum {} +; done
    find /etc/docker -type f -exec sha256sum {} +
    nft --stateless list ruleset 2>/dev/null
    iptables-save | sed '/^#/d; s/\[[0-9:]*\]//'
    ip -brief link | cut -d ' ' -f 1
    ip netns list
    list_packages
    git status --porcelain
    cat /srv/proxy.log
}

run_as() {
    if [ "$1" = root ]; then
        make "$2"
    else
        setpriv --reuid=$ACCOUNT --regid=$ACCOUNT --clear-groups \
            env HOME=/home/$ACCOUNT USER=$ACCOUNT LOGNAME=$ACCOUNT PATH=/usr/local/bin:/usr/bin:/bin make "$2"
    fi
}

check() {
    start_services
    describe_machine >/srv/before
    failed=""
    for step in "$@"; do
        echo "== Used machine: $step"
        run_as "${step%%:*}" "${step#*:}" || failed="$failed $step"
        describe_machine >/srv/after
        diff -U 1 /srv/before /srv/after || failed="$failed $step (changed the machine)"
        mv /srv/after /srv/before
    done
    [ -z "$failed" ] || { echo "FAILED on the used machine:$failed"; exit 1; }
    echo "PASSED on the used machine, which is unchanged: $*"
}

stage=${USED_MACHINE_STAGE:-start}
unset USED_MACHINE_STAGE
"$stage" "$@"
