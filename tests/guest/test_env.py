"""Runs the unit tests of the executors on Debian's kernel. ENV_TESTS names the test program of `env`."""

import os
import shutil
from contextlib import closing
from pathlib import Path

from guest import Guest, make_system


def test_the_executors_work_with_multishot_and_single_polls(tmp_path: Path) -> None:
    files = tmp_path / "files"
    files.mkdir()
    shutil.copy(os.environ["ENV_TESTS"], files / "tests")
    with closing(Guest(make_system(Path(os.environ["GUEST_CACHE"])), files, tmp_path)) as guest:
        guest.wait_for_boot()
        guest.run("mount -o ro /dev/vdb /mnt && mkfs.xfs -q /dev/nvme0n1 && mount /dev/nvme0n1 /srv")
        # The guest has no strace, and is too slow for a million calls.
        tests = "ring:: socket:: executor:: busy_poll:: --skip threads_stall --skip heap"
        output = guest.run(f"TMPDIR=/srv /mnt/tests --test-threads 2 {tests}")
    assert "everything_works_with_single_polls ... ok" in output and "SKIPPED" not in output
    shutil.rmtree(tmp_path)
