"""Takes the README's picture. pytest runs this file only if it is named. `.ci/long page` installs the tools.

cargo build --release --workspace
PROGRAMS=target/release PYTHONPATH=tests/clients \
  target/tools/python/bin/python -B -m pytest -p no:cacheprovider tests/page/picture.py
"""

from pathlib import Path

from playwright.sync_api import Page, expect

from fleet import Fleet
from processes import Process, run
from test_page import fact, tile, visit

PICTURE = Path(__file__).parents[2] / "tuning/status-page.png"
WIDTH = 1160
MARGIN = 20
KEYS = 100_000
# Six nodes and the browser share the host with this load.
RATE = 1000
CHART_SECONDS = 30


def test_take_the_picture(cluster: Fleet, page: Page) -> None:
    first = cluster.found(6, shards=12, zones="abcabc")
    first.kvctl("placement", "set", "--replicas=3")
    first.kvctl("placement", "--wait")
    program = cluster.store.program.with_name("loadgen")
    loadgen = [str(program), f"--endpoints={first.address}", f"--keys={KEYS}"]
    run(*loadgen, "--load", "--target=clerk", "--in-flight=1024")
    page.set_viewport_size({"width": WIDTH, "height": 800})
    with Process("loadgen", cluster.directory) as load:
        load.command = [*loadgen, "--workload=mixed:80", f"--rate={RATE}", "--duration=5m"]
        load.ready_line = " op/s"
        load.start()
        visit(page, first)
        page.wait_for_timeout(1000 * CHART_SECONDS)
        expect(page.locator("#verdict strong")).to_have_text("Healthy")
        expect(fact(page, "Keys")).to_have_text(f"{KEYS:,}")
        expect(tile(page, "Errors/s")).to_have_text("0")
        assert load.is_running(), load.output()
        bottom = page.locator("#nodes").evaluate("it => Math.ceil(it.getBoundingClientRect().bottom)")
        area = {"x": 0, "y": 0, "width": WIDTH, "height": bottom + MARGIN}
        page.screenshot(path=PICTURE, full_page=True, clip=area)
