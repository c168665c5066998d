#!/bin/sh
# Starts and restarts nothing: a node needs its settings first, and an upgrade takes one node at a time.
set -eu
[ "$1" = configure ] || exit 0

getent group distribkv >/dev/null || groupadd --system distribkv
getent passwd distribkv >/dev/null ||
  useradd --system --gid distribkv --home-dir /var/lib/distribkv --shell /usr/sbin/nologin distribkv

for file in /usr/local/bin/kvserver /usr/local/bin/kvctl /etc/systemd/system/distribkv*.service; do
  [ ! -f "$file" ] ||
    echo "distribkv: $file hides the file of this package. Remove it; first move a unit's edits into a drop-in" >&2
done

# A crash or a boot starts /usr/bin/kvserver. So that stays the earlier server until the new one passes the check.
server=/usr/bin/kvserver
if [ -e $server.earlier ]; then
  ln -f $server $server.new
  mv $server.earlier $server
fi
if [ -e $server.new ]; then
  if ! /usr/share/distribkv/check-settings.sh $server.new; then
    echo "distribkv: $server stays at the earlier version, so the nodes keep running and can restart." >&2
    echo "distribkv: Change the settings, or stop and disable that unit. Then run: dpkg --configure distribkv" >&2
    echo "distribkv: see /usr/share/doc/distribkv/tuning/install/packages.md" >&2
    exit 1
  fi
  mv $server.new $server
fi

[ -d /run/systemd/system ] || exit 0
systemctl daemon-reload || true
if [ -n "${2-}" ] && systemctl is-active --quiet 'distribkv*.service'; then
  echo "distribkv: the services still run the earlier version. Restart them, one node at a time:"
  echo "distribkv: see /usr/share/doc/distribkv/tuning/upgrade.md"
fi
