#!/bin/sh
# Even a purge keeps the data, the archive, the settings with their keys, and the user that owns them.
set -eu

# preinst and postinst create these files.
case $1 in
  upgrade) rm -f /usr/bin/kvserver.new ;;
  abort-upgrade) rm -f /usr/bin/kvserver.earlier ;;
  remove) rm -f /usr/bin/kvserver.new /usr/bin/kvserver.earlier ;;
esac

if [ "$1" = purge ]; then
  rm -f /etc/systemd/system/multi-user.target.wants/distribkv@*.service \
    /etc/systemd/system/multi-user.target.wants/distribkv-mirror@*.service \
    /etc/systemd/system/multi-user.target.wants/distribkv-archive.service
  for dir in /var/lib/distribkv /var/lib/distribkv-archive /etc/distribkv; do
    [ ! -d "$dir" ] || echo "distribkv: keeping $dir"
  done
fi
[ ! -d /run/systemd/system ] || systemctl daemon-reload || true
