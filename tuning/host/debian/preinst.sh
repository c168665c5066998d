#!/bin/sh
# An upgrade keeps the earlier server, until postinst has checked that the new one can start the nodes.
set -eu

if [ "$1" = upgrade ] && [ -e /usr/bin/kvserver ] && [ ! -e /usr/bin/kvserver.earlier ]; then
  ln /usr/bin/kvserver /usr/bin/kvserver.earlier
fi
