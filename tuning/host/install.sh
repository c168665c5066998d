#!/bin/sh
# Installs the programs of a directory, with their units, completions, man pages and the manual, and creates the user
# distribkv. It starts nothing, and refuses a server that could not start the nodes of this host. With ROOT, it only
# copies the files of a package there.
#
# RUNNER is the emulator for programs of another architecture.
set -eu
umask 022

case $#:${1-} in
  1:[!-]*) root='' prefix=/usr/local units=/etc/systemd/system zsh=site-functions ;;
  2:[!-]*) root=${2:?} prefix=/usr units=/lib/systemd/system zsh=vendor-completions ;;
  *) echo "usage: $0 PROGRAM_DIRECTORY [ROOT]" >&2; exit 2 ;;
esac
host=$(dirname "$0")
bin=$root$prefix/bin share=$root$prefix/share
programs="kvserver kvctl"
for name in $programs; do
  [ -x "$1/$name" ] || { echo "$0: $1 has no program $name" >&2; exit 2; }
done
[ ! -x "$1/loadgen" ] || programs="$programs loadgen"
# A program for another CPU or a newer glibc must not replace one that works.
for name in $programs; do
  ${RUNNER-} "$1/$name" -V >/dev/null || { echo "$0: $1/$name does not run here; nothing was changed" >&2; exit 2; }
done

mkdir -p "$bin" "$root$units" "$share/bash-completion/completions" "$share/fish/vendor_completions.d" "$share/zsh/$zsh"
if [ -z "$root" ]; then
  # The sandbox of a node hides /tmp and /home.
  install "$1/kvserver" "$bin/kvserver.new"
  trap 'rm -f "$bin/kvserver.new"' EXIT
  "$host/check-settings.sh" "$bin/kvserver.new" ||
    { echo "$0: nothing was changed. Change the settings, or stop and disable that unit" >&2; exit 2; }
fi
for name in $programs; do
  install "$1/$name" "$bin/"
  ${RUNNER-} "$bin/$name" --man-pages "$share/man/man1"
  ${RUNNER-} "$bin/$name" --completions bash >"$share/bash-completion/completions/$name"
  ${RUNNER-} "$bin/$name" --completions fish >"$share/fish/vendor_completions.d/$name.fish"
  ${RUNNER-} "$bin/$name" --completions zsh >"$share/zsh/$zsh/_$name"
done
for unit in "$host"/*.service; do
  file=$root$units/${unit##*/}
  sed "s|/usr/local/bin/|$prefix/bin/|; s|/etc/systemd/system/|$units/|" "$unit" >"$file.new"
  if [ -f "$file" ] && ! cmp -s "$file" "$file.new"; then
    cp --backup=numbered "$file" "$file.old"
    echo "$0: replaced $file; the earlier one is $file.old. Repeat any edits with systemctl edit" >&2
  fi
  mv "$file.new" "$file"
done
# Minimal systems omit /usr/share/doc, so the templates have a place of their own.
install -D -m 644 -t "$root/usr/share/distribkv" "$host"/*.conf "$host"/*.env "$host/../three-nodes.toml"
install "$host/check-settings.sh" "$root/usr/share/distribkv/"
"$host/install-manual.sh" "$root/usr/share/doc/distribkv"

[ -z "$root" ] || exit 0
getent group distribkv >/dev/null || groupadd --system distribkv
getent passwd distribkv >/dev/null ||
  useradd --system --gid distribkv --home-dir /var/lib/distribkv --shell /usr/sbin/nologin distribkv
[ ! -d /run/systemd/system ] || systemctl daemon-reload
