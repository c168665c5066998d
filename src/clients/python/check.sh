#!/usr/bin/env bash
# Lints and tests the Python Clerk. kvctl must be beside kvserver. The tools are installed below target/tools.
# With LONG=1, more tests also run on the oldest grpcio.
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
  ruff==0.17.8 mypy==2.5.0 pytest==9.0.2 aetcd==1.0.0 grpcio==1.86.1 grpcio-tools==1.85.1 protobuf==7.37.1
  types-grpcio==1.85.0.20261028 types-protobuf==7.37.0.20261227
  Django==5.2.20 gevent==26.9.0 gunicorn==27.0.1 freezegun==1.5.5
)
# The oldest allowed versions. They have no wheels for Python 3.13 and later, where their tests are skipped.
oldest=(grpcio==1.60.0 protobuf==4.22.0)
if [[ ! -x $python || ! -f $venv/pins || $(<"$venv/pins") != "${pins[*]} ${oldest[*]}" ]]; then
  python3 -m venv --clear "$venv"
  install=(timeout 10m "$python" -m pip install --quiet --disable-pip-version-check --no-compile)
  "${install[@]}" "${pins[@]}"
  if "$python" -c 'import sys; sys.exit(sys.version_info >= (3, 13))'; then
    "${install[@]}" --no-deps --target "$venv/oldest" "${oldest[@]}"
  fi
  echo "${pins[*]} ${oldest[*]}" >"$venv/pins"
fi

"$python" -m ruff check --no-cache
"$python" -m ruff format --no-cache --check
"$python" -m mypy --strict --python-version 3.10 --cache-dir "$venv/mypy" distribkv generate.py
"$python" generate.py --check
timeout --kill-after 10 5m "$python" -m pytest -q --tb=short -p no:cacheprovider "${@:2}"
