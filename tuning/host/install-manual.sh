#!/bin/sh
# Copies the manual to a directory, with the files that it links to. The links are relative, so the pages keep the
# layout of the checkout.
set -eu

case $#:${1-} in
  1:[!-]*) ;;
  *) echo "usage: $0 DIRECTORY" >&2; exit 2 ;;
esac
destination=$(realpath -m "$1")
cd "$(dirname "$0")/../.."

for file in README.md AGENTS.md LICENSE benches/README.md benches/*.svg loadgen/*.md src/README.md \
  tests/clients/README.md; do
  install -D -m 644 "$file" "$destination/$file"
done
find proto tuning -type f | while IFS= read -r file; do
  if [ -x "$file" ]; then mode=755; else mode=644; fi
  install -D -m "$mode" "$file" "$destination/$file"
done
