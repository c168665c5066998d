#!/bin/bash
# Runs in the guest, and executes the commands that arrive on a virtio port. A request is the line
# `SECONDS COMMAND`, and its answer `EXIT_CODE OUTPUT`, both with the text in base64.
port=/dev/virtio-ports/commands
# systemd would wait only 90 s for the device, which a busy host exceeds.
until [[ -e $port ]]; do sleep 2; done
exec <>"$port" >&0
echo booted
while read -r seconds command; do
  timeout --kill-after=5 "$seconds" bash -e -o pipefail -c "$(base64 -d <<<"$command")" \
    </dev/null >/run/agent-output 2>&1
  echo "$? $(base64 -w 0 /run/agent-output)"
done
