#!/bin/sh
# Even a purge keeps the data, the archive, the settings with their keys, and the user that owns them.
set -eu

if [ "$1" = purge ]; then
  rm -f /etc/systemd/system/multi-user.target.wants/distribkv@*.service \
    /etc/systemd/system/multi-user.target.wants/distribkv-mirror@*.service \
    /etc/systemd/system/multi-user.target.wants/distribkv-archive.service
  for dir in /var/lib/distribkv /var/lib/distribkv-archive /etc/distribkv; do
    [ ! -d "$dir" ] || echo "distribkv: keeping $dir"
  done
fi
[ ! -d /run/systemd/system ] || systemctl daemon-reload || true
