#!/bin/sh
# A removal stops the services. An upgrade leaves them running.
set -eu

if [ "$1" = remove ] && [ -d /run/systemd/system ]; then
  systemctl stop 'distribkv@*.service' 'distribkv-mirror@*.service' distribkv-archive.service
fi
