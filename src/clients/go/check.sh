#!/usr/bin/env bash
# Checks the Go Clerk: formatting, generated code, vet, and the tests and examples with the race detector.
set -euo pipefail

if [[ $# != 1 || ! -x $1 || ! -x $(dirname "$1")/kvctl ]]; then
  echo "usage: $0 KVSERVER    (the path of kvserver, with kvctl in the same directory)" >&2
  exit 2
fi
kvserver=$(realpath --no-symlinks "$1")
cd "$(dirname "$0")"

unformatted=$(gofmt -l .)
if [[ -n $unformatted ]]; then
  echo "run gofmt -w on: $unformatted" >&2
  exit 1
fi
go run ./internal/generate --check
# The versions are those of tests/clients/etcd_go, so this reuses its analysis of gRPC.
go vet ./...
# The race detector needs its own build of every package, which is faster without optimization.
KVSERVER=$kvserver go test -race -gcflags='all=-N -l -dwarf=false' -vet=off -count=1 -parallel=8 -timeout=8m .
