#!/usr/bin/env bash
# Lints and tests the Python Clerk. kvctl must be beside kvserver. The tools are installed below target/tools.
set -euo pipefail
KVSERVER=$(realpath -e "${1:?usage: check.sh KVSERVER [ARGUMENTS OF PYTEST]}")
export KVSERVER
cd "$(dirname "$0")/../../.."
venv=$(realpath -m "${CARGO_TARGET_DIR:-target}")/tools/python-clerk
cd src/clients/python

python=$venv/bin/python
export PYTHONPYCACHEPREFIX=$venv/bytecode
unset PYTHONDONTWRITEBYTECODE
pins=(
  ruff==0.17.9 mypy==2.5.0 pytest==9.2.0 aetcd==1.0.0 grpcio==1.86.1 grpcio-tools==1.86.1 protobuf==7.37.1
  types-grpcio==1.86.1.20261226 types-protobuf==7.37.0.20261227
  Django==6.1.4 gevent==26.9.0 gunicorn==27.0.1 freezegun==1.5.5
)
if [[ ! -x $python || ! -f $venv/pins || $(<"$venv/pins") != "${pins[*]}" ]]; then
  python3 -m venv --clear "$venv"
  timeout 10m "$python" -m pip install --quiet --disable-pip-version-check --no-compile "${pins[@]}"
  echo "${pins[*]}" >"$venv/pins"
fi

"$python" -m ruff check --no-cache
"$python" -m ruff format --no-cache --check
"$python" -m mypy --strict --cache-dir "$venv/mypy" distribkv generate.py
"$python" generate.py --check
timeout --kill-after 10 5m "$python" -m pytest -q --tb=short -p no:cacheprovider "${@:2}"
