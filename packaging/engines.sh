#!/bin/sh
# Unpack container engines and test tools into .engines/, without changing the installed ones.
#
#     packaging/engines.sh NAME...    skips names that are already unpacked, except for `newest`
#
# From Debian, with signature checks, through DEBIAN_MIRROR or else the host's apt mirror:
#     20, 26, 28, 28-containerd, newest    Docker; 28 stands for 28 or later, from Debian unstable
#     containerd, containerd-1.7, podman   other engines
#     nft-old, nft-new                     the oldest supported and the newest nftables
#     rsync-old, restic-old                the oldest supported rsync and restic
#     sshfs                                shared storage; installing it would remove a host's FUSE 2
#     haproxy-3                            HAProxy of Debian 13
#     haproxy-new                          HAProxy 3.2 or later, from Debian unstable
#     buildx-debian                        for Compose, which rejects conda-forge's buildx because it reports no version
# From conda-forge:
#     cli-29, buildx, compose              the Docker CLI and its plugins
#     rclone                               an S3 and REST server for backup tests; Debian's cannot serve S3
#     restic                               the newest version
#     sops                                 for the guide to secret stores
#     nomad, traefik                       benchmark baselines; Traefik is also tested as a client
# From npm:
#     oidc-provider                        an identity provider for SSO tests
set -eu
cd "$(dirname "$0")/.."
keyring=/usr/share/keyrings/debian-archive-keyring.gpg

fail() {
    echo "engines.sh: cannot install $name: $1" >&2
    exit 1
}

# apt with sources, lists and a cache of its own: the machine's stay as they are.
apt_in() {
    folder=$1
    shift
    apt-get -q -c "$folder/apt.conf" -oDir::Etc::sourcelist="$folder/sources.list" -oDir::Etc::sourceparts=- -oDir::State::Lists="$folder/lists" \
        -oDir::Cache="$folder/cache" -oAcquire::Languages=none "$@"
}

unpack() {
    command -v apt-get >/dev/null || fail "apt-get is not installed"
    [ -f "$keyring" ] || fail "$keyring is missing (apt-get install debian-archive-keyring)"
    release=$(. /etc/os-release && [ "$ID" = debian ] && echo "${VERSION_CODENAME:-}") || release=
    mirror=${DEBIAN_MIRROR:-}
    [ -n "$mirror" ] || mirror=$(apt-get --print-uris update | sed -n "s#^'\(.*\)/dists/$release/InRelease' .*#\1#p" | head -n 1)
    [ -n "$mirror" ] || fail "apt has no source for Debian. Set DEBIAN_MIRROR to the URL of a Debian mirror"

    echo "Unpacking $name from Debian $suite"
    new=$PWD/.engines/$engine.new
    rm -rf "$new"
    mkdir -p "$new/lists/partial" "$new/cache/archives/partial" "$new/root" "$new/bin"
    echo "deb [signed-by=$keyring target=Packages] $mirror $suite main" > "$new/sources.list"
    # The machine's hooks refresh its own catalogs, such as AppStream's.
    printf '#clear APT::Update::%s;\n' Pre-Invoke Post-Invoke Post-Invoke-Success > "$new/apt.conf"
    # shellcheck disable=SC2086
    (cd "$new/cache" && apt_in "$new" -opkgCacheFile::Generate=false update && apt_in "$new" download $packages) > "$new/log" 2>&1 || fail "$(grep ^E: "$new/log" || tail -n 3 "$new/log")"
    for package in "$new"/cache/*.deb; do
        dpkg -x "$package" "$new/root"
    done
    for program in $programs; do
        (cd "$new/bin" && ln -s ../root/usr/*bin/$program .)
    done
    case $engine in nft-* | haproxy-* | sshfs) with_own_libraries "${engine%-*}" ;; esac
    rm -rf "$new/cache" "$new/lists" ".engines/$engine"
    mv "$new" ".engines/$engine"
}

# The program runs with the libraries that it was built for, the C library too.
with_own_libraries() {
    (
        cd "$new/root"
        loader=$(find . -name 'ld-linux*.so.*' | head -n 1)
        libraries=$(find . -name '*.so.*' -exec dirname {} + | sort -u | sed 's/^/$root\//' | paste -sd:)
        printf '#!/bin/sh\nroot=$(dirname "$(readlink -f "$0")")/../root\nexec "$root/%s" --library-path "%s" "$root"/usr/*bin/%s "$@"\n' \
            "$loader" "$libraries" "$1"
    ) > "$new/bin/$1"
    chmod +x "$new/bin/$1"
}

# Docker 28 with containerd's image store, which is a setting there and the default from 29 on.
with_containerd_images() {
    mkdir -p ".engines/$engine.new/bin"
    ln -s ../../28/bin/docker-proxy ../../28/bin/containerd ../../28/bin/containerd-shim-runc-v2 ".engines/$engine.new/bin"
    printf '#!/bin/sh\nexec "%s" --feature containerd-snapshotter=true "$@"\n' "$PWD/.engines/28/bin/dockerd" > ".engines/$engine.new/bin/dockerd"
    chmod +x ".engines/$engine.new/bin/dockerd"
    mv ".engines/$engine.new" ".engines/$engine"
}

# containerd alone: a Docker's, without the Docker.
containerd_of() {
    mkdir -p ".engines/$engine.new/bin"
    for program in containerd containerd-shim-runc-v2 ctr; do
        ln -s "../../$1/root/usr/bin/$program" ".engines/$engine.new/bin"
    done
    mv ".engines/$engine.new" ".engines/$engine"
}

# A single program from conda-forge: from_conda_forge PROGRAM PACKAGE
from_conda_forge() {
    command -v micromamba >/dev/null || fail "micromamba is not installed"
    echo "Installing $name from conda-forge"
    new=$PWD/.engines/$engine.new
    rm -rf "$new"
    mkdir -p "$new/bin"
    micromamba create -y -r "$new/conda" -p "$new/all" --override-channels -c conda-forge "$2" > "$new/log" 2>&1 || fail "$(tail -n 3 "$new/log")"
    mv "$new/all/bin/$1" "$new/bin"
    rm -rf "$new/conda" "$new/all"
    mv "$new" ".engines/$engine"
}

# The installed one, if it can serve S3. Otherwise conda-forge's.
rclone_with_s3() {
    if installed=$(command -v rclone) && "$installed" serve s3 --help | grep -q -- --auth-key; then
        mkdir -p .engines/rclone/bin
        ln -s "$installed" .engines/rclone/bin
    else
        from_conda_forge rclone 'rclone>=1.65'
    fi
}

identity_provider() {
    new=$PWD/.engines/oidc-provider.new
    rm -rf "$new"
    mkdir -p "$new"
    command -v npm >/dev/null || fail "npm is not installed"
    echo "Installing oidc-provider from npm"
    npm install --prefix "$new" --no-audit --no-fund --ignore-scripts oidc-provider@9.18.0 > "$new/log" 2>&1 || fail "$(tail -n 3 "$new/log")"
    mv "$new" .engines/oidc-provider
}

for engine in "$@"; do
    name="Docker $engine" programs="dockerd docker-proxy containerd containerd-shim-runc-v2"
    case $engine in
        20) suite=bookworm packages="docker.io=20.10.* containerd=1.6.*" ;;
        26) suite=trixie packages="docker.io=26.1.* containerd=1.7.*" ;;
        28) suite=sid packages="docker.io/sid containerd/sid" ;;
        newest) name="the newest Docker" suite=sid packages="docker.io containerd" programs="$programs ctr" ;;
        28-containerd)
            packaging/engines.sh 28
            [ -d ".engines/$engine" ] || with_containerd_images
            continue
            ;;
        containerd | containerd-1.7)
            docker=28
            [ "$engine" = containerd ] || docker=26
            packaging/engines.sh $docker
            [ -d ".engines/$engine" ] || containerd_of $docker
            continue
            ;;
        podman)
            name="Podman 4.3" programs="podman conmon" suite=bookworm
            packages="podman=4.3.* conmon netavark aardvark-dns containernetworking-plugins"
            packages="$packages libassuan0 libglib2.0-0 libgpgme11 libsubid4"
            ;;
        nft-old | nft-new)
            name=nftables programs= suite=sid packages=
            [ $engine = nft-new ] || suite=bullseye
            for package in nftables libnftables1 libnftnl11 libmnl0 libxtables12 libjansson4 libedit2 libbsd0 libmd0 libgmp10 libtinfo6 libc6; do
                packages="$packages $package/$suite"
            done
            ;;
        # Ubuntu's version. Debian 12 has a later one only in its security archive, which isn't used here.
        rsync-old) name="rsync 3.2.7" programs=rsync suite=bookworm packages="rsync=3.2.7-*" ;;
        restic-old) name="restic 0.14" programs=restic suite=bookworm packages="restic=0.14.*" ;;
        sshfs) name=SSHFS programs= suite=bookworm packages="sshfs libfuse3-3 libglib2.0-0 libpcre2-8-0 libc6" ;;
        haproxy-3 | haproxy-new)
            name="HAProxy 3" programs= suite=trixie packages=
            [ $engine = haproxy-3 ] || suite=sid
            for package in haproxy libc6 libcrypt1 libgcc-s1 libjemalloc2 liblua5.4-0 libopentracing-c-wrapper0t64 libopentracing1 libpcre2-8-0 libssl3t64 libstdc++6 libzstd1 zlib1g; do
                packages="$packages $package/$suite"
            done
            ;;
        traefik)
            name=$engine
            [ -d ".engines/$engine" ] || from_conda_forge traefik 'traefik=3.7'
            continue
            ;;
        rclone)
            name=$engine
            [ -d ".engines/$engine" ] || rclone_with_s3
            continue
            ;;
        restic)
            name=$engine
            [ -d ".engines/$engine" ] || from_conda_forge restic 'restic>=0.18'
            continue
            ;;
        sops)
            name=$engine
            [ -d ".engines/$engine" ] || from_conda_forge sops 'go-sops>=3.9'
            continue
            ;;
        cli-29)
            name="Docker CLI 29"
            [ -d ".engines/$engine" ] || from_conda_forge docker 'docker-cli=29'
            continue
            ;;
        buildx)
            name=$engine
            [ -d ".engines/$engine" ] || from_conda_forge docker-buildx 'docker-buildx=0.34'
            continue
            ;;
        buildx-debian) name=buildx programs= suite=sid packages=docker-buildx ;;
        compose)
            name=$engine
            [ -d ".engines/$engine" ] || from_conda_forge docker-compose 'docker-compose=5.5'
            continue
            ;;
        nomad)
            name=$engine
            [ -d ".engines/$engine" ] || from_conda_forge nomad 'nomad=1.11'
            continue
            ;;
        oidc-provider)
            name=$engine
            [ -d ".engines/$engine" ] || identity_provider
            continue
            ;;
        *) name=$engine; fail "unknown name. Use 20, 26, 28, 28-containerd, containerd, containerd-1.7, podman, newest, nft-old, nft-new, rsync-old, rclone, restic, restic-old, sops, cli-29, buildx, buildx-debian, compose, haproxy-3, haproxy-new, traefik, nomad or oidc-provider" ;;
    esac
    [ "$engine" != newest ] && [ -d ".engines/$engine" ] || unpack
done
