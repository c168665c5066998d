#!/bin/sh
# Checks that a program can start each node of this host that is running or enabled. It changes no node, and needs root.
#
# The dry run gets a copy of the node's unit with all drop-ins, and so its user, variables, limits and sandbox.
set -eu

case $#:${1-} in
  1:/*) program=$1 ;;
  *) echo "usage: $0 ABSOLUTE_PATH_OF_KVSERVER" >&2; exit 2 ;;
esac
[ -d /run/systemd/system ] || exit 0

# service_of UNIT: prints the lines of its sections [Service], without comments and line breaks.
service_of() {
  systemctl cat "$1" | awk '
    { sub(/^[ \t]+/, "") }
    /^[#;]/ { next }
    { line = line $0 }
    sub(/\\$/, " ", line) { next }
    line ~ /^\[/ { is_service = line ~ /^\[Service\]/ }
    is_service { sub(/[ \t]*=[ \t]*/, "=", line); print line }
    { line = "" }'
}

# dry_run UNIT: fails if the program would refuse to start, and prints the reason.
dry_run() {
  copy=kvserver-dry-run@${1#*@} service=$(service_of "$1")
  command=$(printf '%s\n' "$service" | grep '^ExecStart=' | tail -n 1 |
    sed -nE "s#([=:+! \"'])-?(/[^ \"']*/)?kvserver( |\$)#\\1$program --dry-run --log-format text #p")
  if [ -z "$command" ]; then
    echo "distribkv: $1 does not run kvserver itself. Check its command with --dry-run before a restart" >&2
    return 0
  fi
  : >"$errors"
  # The copy runs no other command, and leaves the files of the running node in place.
  install -m 600 /dev/stdin "/run/systemd/system/$copy" <<END
$(printf '%s\n' "$service" | grep -vE '^(Exec(Start|Stop|Reload|Condition)|PIDFile|Restart|SuccessExitStatus|Watchdog)')
$command
Type=oneshot
RemainAfterExit=no
RuntimeDirectoryPreserve=yes
TimeoutStartSec=5min
StandardOutput=null
StandardError=append:$errors
END
  code=0
  systemctl start "$copy" 2>/dev/null || code=1
  systemctl reset-failed "$copy" 2>/dev/null || true
  rm "/run/systemd/system/$copy"
  [ "$code" != 0 ] || return 0
  echo "distribkv: $1 would not start with $("$program" -V):" >&2
  if [ -s "$errors" ]; then cat "$errors"; else echo "see journalctl -u $copy"; fi >&2
  return 1
}

errors=$(mktemp /run/kvserver-dry-run.XXXXXX)
trap 'rm -f "$errors"' EXIT
systemctl daemon-reload
units=$(systemctl list-units --all --full --plain --no-legend 'distribkv@*.service')
status=0
for unit in $(printf '%s\n' "$units" | cut -d ' ' -f 1); do
  case $(systemctl is-active "$unit"):$(systemctl is-enabled "$unit") in
    *:masked* | inactive:disabled | failed:disabled) ;;
    *) dry_run "$unit" || status=1 ;;
  esac
done
exit "$status"
