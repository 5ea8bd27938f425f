#!/bin/sh
# Uninstall Shoal: run `shoald purge`, which prompts unless --yes is passed, and remove the files of install.sh.
set -eu
fail() { echo "purge.sh: $*" >&2; exit 1; }
[ "$(id -u)" = 0 ] || fail "must run as root"

prefix=$(readlink /usr/local/bin/shoald || true)
prefix=${PREFIX:-${prefix%/bin/shoald}}
prefix=${prefix:-/opt/shoal}
[ "$prefix" = / ] || prefix=${prefix%/} # to match the link targets
[ -x "$prefix/bin/shoald" ] || fail "$prefix/bin/shoald not found: set PREFIX to the installation directory"
"$prefix/bin/shoald" purge "$@"
for word in "$@"; do
    case $word in --help | -h | -[!-]*h*) exit ;; esac # only the help was printed
done

for name in shoal shoald; do
    if [ "$(readlink "/usr/local/bin/$name" || true)" = "$prefix/bin/$name" ]; then rm "/usr/local/bin/$name"; fi
done
rm -f /etc/systemd/system/shoald.service /etc/systemd/system/shoald.socket /etc/needrestart/conf.d/shoal-local.conf
rmdir /etc/needrestart/conf.d /etc/needrestart /sys/fs/cgroup/shoal-background 2>/dev/null || true
rm -rf "${prefix%/*}/.${prefix##*/}-upgrade" # left by a canceled upgrade
if [ -d /run/systemd/system ] && command -v systemctl >/dev/null; then systemctl daemon-reload; fi
for file in /etc/bash_completion.d/shoal /usr/share/bash-completion/completions/shoal \
    /usr/share/zsh/vendor-completions/_shoal /usr/local/share/zsh/site-functions/_shoal \
    /etc/fish/completions/shoal.fish /usr/share/fish/vendor_completions.d/shoal.fish; do
    if grep -qs _SHOAL_COMPLETE "$file"; then rm "$file"; fi
done

case $prefix in
    / | /usr | /usr/local) "$prefix/bin/python" -I -m pip uninstall --yes --quiet shoal ;;
    *)
        # Remove only what install.sh created.
        (
            cd "$prefix"
            rm -rf .previous bin include lib lib64 pyvenv.cfg share/doc share/man share/purge.sh
            if grep -qs '^# Created by venv' .gitignore; then rm .gitignore; fi # from Python 3.13 on
        )
        rmdir "$prefix/share" "$prefix" 2>/dev/null || true
        # Installations in the same directory share their Python.
        grep -qs /shoal-python/ "${prefix%/*}"/*/pyvenv.cfg || rm -rf "${prefix%/*}/shoal-python"
        ;;
esac
for left in "$prefix" /etc/shoal; do
    [ ! -e "$left" ] || [ "$prefix" = / ] || echo "Kept $left, which may contain your own files."
done
