"""Programs whose tests stop or move the clocks."""

import json
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

TESTS = Path(__file__).resolve().parent
PAST, FUTURE = "2012-01-14", "2200-01-01"
# The arguments of `freeze_time`, and further variables.
CASES = [
    # It moves the clock of the event loop backward.
    ({"time_to_freeze": "1970-01-01"}, {}),
    ({"time_to_freeze": PAST, "tick": True}, {"DISTRIBKV_GRPCIO_FAST_PATH": "0"}),
    ({"time_to_freeze": FUTURE}, {"IMPORT_FROZEN": "1"}),
    ({"time_to_freeze": FUTURE, "real_asyncio": True, "ignore": ["grpc"]}, {}),
]


def test_calls_succeed_and_time_out_under_freezegun(address):
    def run(arguments, variables):
        env = {**os.environ, **variables, "FREEZE": json.dumps(arguments)}
        env["PYTHONPATH"] = f"{TESTS.parent}{os.pathsep}{TESTS}"
        command = [sys.executable, TESTS / "programs/frozen.py", address]
        done = subprocess.run(command, env=env, capture_output=True, text=True, timeout=120, check=False)
        return done.returncode, done.stderr if "Traceback" in done.stderr else ""

    with ThreadPoolExecutor(len(CASES)) as pool:
        assert list(pool.map(lambda case: run(*case), CASES)) == [(0, "")] * len(CASES)
