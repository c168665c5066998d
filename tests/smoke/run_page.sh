#!/usr/bin/env bash
# Usage: run_page.sh PAGE PROGRAMS
#
# Types the commands of a page's `console` blocks into shells, and compares their output with the page.
# PROGRAMS is the directory of kvserver and kvctl. The shells have a new home directory in TMPDIR, and no
# other programs than those two and the TOOLS below. The ports of the page must be free.
#
#   # Terminal N                  selects the shell of the following lines
#   $ COMMAND                     must exit with 0, and print the lines below it
#   $ COMMAND  # repeat ...       is repeated until it does
#   $ COMMAND  # keeps running    must print the lines below it, and those of later blocks for its terminal
#   ^C                            interrupts that command, which must end and print the lines below
#   ...                           stands for any number of lines
#
# `normalize` lists the parts of a line that may vary. kvctl may print notes that the page omits, because its
# lines of progress depend on the speed of the host.
set -euo pipefail

readonly TOOLS=(cut date find mkdir rm)
readonly WAIT_SECONDS_MAX=120

if (($# != 2)); then
  echo "usage: $0 PAGE PROGRAMS" >&2
  exit 2
fi
page=$1
work=$(realpath "$(mktemp -d)")
# For each terminal: its shell, the shell's input, its last command, and the output that the page shows.
declare -A shells inputs commands expected
terminal=1

clean_up() {
  for shell in "${shells[@]}"; do
    kill -KILL -- "-$shell" 2>/dev/null || true
  done
  rm -rf "$work"
}
trap clean_up EXIT

fail() {
  {
    echo "$page: $1"
    printf -- '--- terminal %s: $ %s\n' "$terminal" "${commands[$terminal]}"
    printf -- '--- expected:\n%s' "${expected[$terminal]}"
    tail -v -n 40 "$work"/*.out
  } >&2
  exit 1
}

# Replaces times, ids, the reason for an unreachable node, sizes of an archive, and three columns of tables.
normalize() {
  sed -E 's/[0-9]{4}-[0-9-]{5}T[0-9:.]+Z/TIME/g; s/\b[0-9a-f]{16,}\b/ID/g; s/unreachable: .*/unreachable/
    s/[0-9]+ (bytes|other objects)/N \1/g' |
    awk -F '  +' '
      /^[A-Z ]+$/ { columns = split($0, names) }
      NF == columns && !/^[A-Z ]+$/ {
        for (i = 1; i <= NF; i++) if (names[i] ~ /^(VERSION|UPTIME|LEADS)$/) $i = "-"
      }
      { $1 = $1; print }'
}

output_matches() {
  local shown line pattern='' printed=''
  shown=$(printf %s "${expected[$terminal]}" | normalize)
  # Each line stands between two newlines of its own, so `*` matches whole lines.
  while IFS= read -r line; do
    case $line in
      '') ;;
      ...) pattern+='*' ;;
      *) pattern+=$'\n'$line$'\n' ;;
    esac
  done < <(printf '%s\n' "$shown" | sed 's/[][\\*?(]/\\&/g')
  while IFS= read -r line; do
    if [[ -n $line && ($line != 'kvctl: '* || $'\n'$shown$'\n' == *$'\n'"$line"$'\n'*) ]]; then
      printed+=$'\n'$line$'\n'
    fi
  done < <(normalize <"$work/$terminal.out")
  # shellcheck disable=SC2053 # The right side is a pattern.
  [[ $printed == $pattern ]]
}

open_terminal() {
  local input
  mkfifo "$work/$terminal.in"
  # As in a real terminal, the shell leads a process group, and survives the Ctrl-C that ends its command.
  setsid env --default-signal=INT -i -C "$work/home" HOME="$work/home" TMPDIR="$work" PATH="$work/bin" \
    "$BASH" --norc <"$work/$terminal.in" >>"$work/$terminal.out" 2>&1 &
  shells[$terminal]=$!
  disown
  exec {input}>"$work/$terminal.in"
  inputs[$terminal]=$input
  echo 'trap : INT' >&"$input"
}

start_command() {
  rm -f "$work/$terminal.status"
  : >"$work/$terminal.out"
  printf '{ %s\n} </dev/null; echo $? >%q\n' "${commands[$terminal]}" "$work/$terminal.status" \
    >&"${inputs[$terminal]}"
}

has_ended() {
  [[ -s $work/$terminal.status ]]
}

# Waits between two checks of a condition, which is named for the case that the time is over.
pause() {
  ((SECONDS < deadline)) || fail "no $1 within $WAIT_SECONDS_MAX s"
  sleep 0.1
}

wait_for_end() {
  until has_ended; do pause "end of the command"; done
  status=$(<"$work/$terminal.status")
}

# Checks the lines of the page that were read since the last check.
check() {
  deadline=$((SECONDS + WAIT_SECONDS_MAX))
  case $pending in
    running)
      until output_matches; do
        if has_ended; then fail "the command has ended"; fi
        pause "expected output"
      done
      ;;
    repeated)
      until wait_for_end && ((status == 0)) && output_matches; do
        pause "expected output"
        start_command
      done
      ;;
    once | interrupted)
      wait_for_end
      [[ $status == 0 || $pending == interrupted ]] || fail "exit status $status"
      output_matches || fail "the output is not the one that the page shows"
      ;;
  esac
  pending=
}

mkdir "$work/home" "$work/bin"
ln -s "$(realpath -e "$2/kvserver")" "$work/bin/kvserver"
ln -s "$(realpath -e "$2/kvctl")" "$work/bin/kvctl"
for tool in "${TOOLS[@]}"; do
  ln -s "$(command -v "$tool")" "$work/bin/$tool"
done

pending=
fence='```'
mapfile -t lines < <(sed -n "/^${fence}console\$/,/^$fence\$/p" "$page")
for line in "${lines[@]}"; do
  case $line in
    "$fence"*) check ;;
    '# Terminal '*)
      check
      terminal=${line##* }
      ;;
    '$ '*)
      check
      echo "terminal $terminal: $line"
      if [[ ! -v shells[$terminal] ]]; then
        open_terminal
      elif ! has_ended; then
        fail "the terminal is not free for: $line"
      fi
      commands[$terminal]=${line#'$ '}
      expected[$terminal]=
      start_command
      case $line in
        *'# keeps running') pending=running ;;
        *'# repeat '*) pending=repeated ;;
        *) pending=once ;;
      esac
      ;;
    '^C')
      check
      if has_ended; then fail "the command has ended"; fi
      kill -INT -- "-${shells[$terminal]}"
      pending=interrupted
      ;;
    *)
      expected[$terminal]+=$line$'\n'
      pending=${pending:-running}
      ;;
  esac
done
if [[ -z ${commands[*]} ]]; then
  echo "$page: no commands" >&2
  exit 1
fi
echo "$page: all commands work"
