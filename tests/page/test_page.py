"""The status page of real nodes in Chromium. States that are hard to hold are edited into status.json."""

import re
import socket
import urllib.request
from contextlib import ExitStack

from playwright.sync_api import Locator, Page, expect

from fleet import Fleet, Node
from processes import free_port

MARKUP = "<img/src=x><i>text</i>"


def visit(page: Page, member: Node) -> None:
    page.goto(f"http://{member.address}/")
    expect(page.locator("main")).to_be_visible()


def edit_status(page: Page, member: Node) -> dict:
    """Freezes the member's status.json. The page receives any later change to the result."""
    status = page.request.get(f"http://{member.address}/status.json").json()
    page.route("**/status.json", lambda route: route.fulfill(json=status))
    return status


def edit_nodes(page: Page, member: Node) -> list[dict]:
    return edit_status(page, member)["nodes"]


def fact(page: Page, name: str) -> Locator:
    return page.locator(f"#keyspaces dt:text-is('{name}') + dd")


def tile(page: Page, name: str) -> Locator:
    return page.locator("#tiles article", has_text=name).locator("b")


def test_the_page_leads_with_the_etcd_keyspace(cluster: Fleet, page: Page) -> None:
    first = cluster.found(3, "--quota-backend-bytes", str(1 << 20))
    for number in range(9):
        first.gateway.call("kv/put", key=b"%d" % number, value=bytes(100_000))
    first.gateway.call("kv/compaction", revision=4)
    first.gateway.call("lease/grant", TTL=600)
    with ExitStack() as watches:
        for member in cluster.nodes:
            watches.enter_context(member.gateway.watch(key=b"0"))
        visit(page, first)
        expect(page.locator("#verdict strong")).to_have_text("Healthy")
        for name, value in {"Keys": 9, "Revision": 10, "Compacted": 4, "Watchers": 3, "Leases": 1}.items():
            expect(fact(page, name)).to_have_text(str(value))
    expect(page.locator("main > :first-child")).to_contain_text("of the 1 MiB quota in use (85.")
    expect(page.locator("#keyspaces .bar .warn")).to_be_visible()
    expect(page.locator("#groups td:first-child")).to_have_text(["etcd", "system"])

    with first.gateway.post("kv/put", {"key": b"large", "value": bytes(200_000)}) as answer:
        assert answer.status == 429
    expect(page.locator("#keyspaces .badge")).to_have_text("NOSPACE")


def test_the_page_leads_with_the_api_that_has_more_keys(cluster: Fleet, page: Page) -> None:
    first = cluster.found(1)
    first.gateway.call("kv/put", key=b"a")
    first.kvctl("put", "a", "value")
    visit(page, first)
    titles = page.locator("main > :first-child h2")
    expect(fact(page, "Keys")).to_have_text(["1", "1"])
    expect(titles).to_have_text(["etcd keyspace", "Native API"])
    first.kvctl("put", "b", "value")
    expect(titles).to_have_text(["Native API", "etcd keyspace"])


def test_unused_parts_are_folded_until_they_are_used(cluster: Fleet, page: Page) -> None:
    first = cluster.found(1)
    first.gateway.call("kv/range", key=b"key")
    visit(page, first)
    expect(fact(page, "Compacted")).to_have_text("never")
    expect(page.locator("#keyspaces")).to_contain_text("No quota: the disk allows")
    expect(page.locator("summary")).to_have_text(["1 idle call", "5 empty groups"])
    # The system group always has the key of the instance.
    expect(page.locator("td:first-child:visible")).to_have_text(["system"])

    page.get_by_text("5 empty groups").click()
    first.kvctl("put", "key", "value")
    expect(page.locator("#calls")).to_contain_text("Put")
    expect(page.locator("#keyspaces h2")).to_have_text(["Native API"])
    expect(page.locator("#groups-folded tbody tr:visible")).to_have_count(4)
    first.gateway.call("kv/put", key=b"a")
    first.gateway.call("kv/put", key=b"b")
    expect(fact(page, "Keys")).to_have_text(["2", "1"])


def test_a_join_is_no_repair(cluster: Fleet, page: Page) -> None:
    first = cluster.found(1)
    first.kvctl("put", "key", "value")
    first.kvctl("snapshot")
    # After a restart the log begins at the snapshot, so the new member needs tables.
    first.restart()
    cluster.add_member(cluster.native_node("second"))
    visit(page, first)
    expect(page.locator("#verdict")).to_contain_text("2 nodes up")
    joined = edit_nodes(page, first)[1]
    assert joined["summary"]["totals"]["distribkv_table_fetches_total"] > 0
    expect(page.get_by_text("Repairs")).to_be_hidden()

    joined.update(state="joining", problems=[{"name": "fetching", "count": 1}])
    joined["summary"]["replicas"][0]["fetched_percent"] = 40
    expect(page.locator("#verdict strong")).to_have_text("Changing members")
    expect(page.locator("#verdict.warn, .badge.warn")).to_have_count(0)

    joined["summary"]["totals"]["distribkv_damages_found_total"] = 1
    expect(page.locator("#repairs td:visible")).to_have_text(["2", "1", "0", "0"])


def test_failures_are_not_folded(cluster: Fleet, page: Page) -> None:
    first = cluster.found(3)
    visit(page, first)
    cluster.nodes[2].stop()
    expect(page.locator("#verdict strong")).to_have_text("Degraded")
    expect(page.get_by_text("5 empty groups")).to_be_visible()
    cluster.nodes[1].stop()
    expect(page.locator("#groups tbody tr")).to_have_count(6)
    expect(page.locator("#keyspaces .badge")).to_have_text("no leader")
    first.stop()
    expect(page.locator("#verdict strong")).to_have_text("Node 1 is unreachable")


def test_rates_cover_the_recent_summaries(cluster: Fleet, page: Page) -> None:
    first = cluster.found(1)
    summary = edit_nodes(page, first)[0]["summary"]
    summary["totals"]["distribkv_block_cache_misses_total"] = 1000
    visit(page, first)
    summary["uptime_ms"] += 2000
    for name, increase in [
        ("block_cache_hits_total", 50),
        ("block_cache_misses_total", 15),
        ("value_cache_hits_total", 25),
        ("value_cache_misses_total", 10),
        ("merge_debt_bytes", 3 << 20),
        ("mvcc_current_revision", 80),
    ]:
        summary["totals"][f"distribkv_{name}"] += increase
    expect(tile(page, "Cache hits")).to_have_text("75 %")
    expect(tile(page, "Merge debt")).to_have_text("3 MiB")
    expect(page.locator("#keyspaces")).to_contain_text("+40/s")


def test_names_stay_text_and_fit_any_window(cluster: Fleet, page: Page) -> None:
    first = cluster.found(1)
    first.gateway.call("kv/put", key=b"key")
    nodes = edit_nodes(page, first)
    nodes[0]["name"] = MARKUP * 5
    nodes[0]["summary"]["totals"]["distribkv_mvcc_current_revision"] = 10**12
    nodes.append({**nodes[0], "id": 2, "summary": None, "link_error": MARKUP})
    visit(page, first)
    expect(page.locator("#nodes")).to_contain_text(MARKUP * 5)
    expect(page.locator("#verdict")).to_contain_text(MARKUP)
    expect(page.locator("img, i")).to_have_count(0)
    page.get_by_text("empty groups").click()
    backgrounds = set()
    for scheme, width in [("light", 320), ("dark", 320), ("light", 830), ("dark", 1400)]:
        page.emulate_media(color_scheme=scheme)
        page.set_viewport_size({"width": width, "height": 800})
        assert page.evaluate("document.documentElement.scrollWidth") <= width
        backgrounds.add(page.evaluate("getComputedStyle(document.body).backgroundColor"))
    assert len(backgrounds) == 2


def test_created_keyspaces_have_their_own_table(cluster: Fleet, page: Page) -> None:
    first = cluster.found(1)
    visit(page, first)
    expect(page.locator("#created")).to_be_hidden()
    port = free_port()
    first.kvctl("keyspace", "create", "blue")
    first.kvctl("keyspace", "create", "green", "--port", str(port), "--quota", str(1 << 20))
    first.kvctl("--keyspace", "green", "put", "key", "value")
    size, rate = re.compile(r"\d+ B of 1 MiB"), re.compile(r"\d")
    cells = page.locator("#created tr:nth-child(2) td")
    expect(cells).to_have_text(["green", "serving", "node 1", "1", size, rate, str(port)])
    expect(page.locator("#verdict strong")).to_have_text("Healthy")
    expect(page.get_by_label("Filter")).to_be_hidden()
    expect(page.locator("#keyspaces article")).to_have_count(0)
    first.kvctl("put", "key", "value")
    expect(fact(page, "Keys")).to_have_text("1")

    first.stop()
    with socket.create_server(("127.0.0.1", port)):
        first.start()
        expect(page.locator("#created tbody tr").first).to_contain_text(f"127.0.0.1:{port} is in use")
        expect(page.locator("#verdict")).to_contain_text("has 1 keyspace without a leader or a port")
    expect(page.locator("#verdict strong")).to_have_text("Healthy")

    alarm = b'{"action": "ACTIVATE", "alarm": "NOSPACE"}'
    urllib.request.urlopen(f"http://127.0.0.1:{port}/v3/maintenance/alarm", alarm, timeout=10).close()
    expect(page.locator("#verdict strong")).to_have_text("Degraded")
    expect(page.locator("#verdict")).to_contain_text("stops the writes of 1 keyspace")


def test_a_thousand_keyspaces_begin_with_their_problems(cluster: Fleet, page: Page) -> None:
    first = cluster.found(1)
    first.kvctl("keyspace", "create", "model")
    status = edit_status(page, first)
    keyspaces = [{**status["keyspaces"][0], "name": f"t{number:03}", "leader": 1} for number in range(1000)]
    status["keyspaces"] = keyspaces
    keyspaces[500].update(state="replacing")
    keyspaces[600].update(bytes=90, quota_bytes=100)
    keyspaces[700].update(leader=None)
    keyspaces[800].update(has_alarm=True)
    keyspaces[900].update(port_error=MARKUP * 5, name="x" * 63)
    page.set_viewport_size({"width": 320, "height": 800})
    visit(page, first)
    badges = ["no leader", "NOSPACE", "port failed", "near quota", "replacing"]
    expect(page.locator("#created .badge")).to_have_text(badges)
    expect(page.locator("#created-note")).to_contain_text("1,000 keyspaces besides etcd, 4 with a problem")
    expect(page.locator("#created")).to_contain_text("980 more")
    expect(page.locator("#created")).to_contain_text(MARKUP)
    assert page.evaluate("document.documentElement.scrollWidth") <= 320

    names = page.locator("#created td:first-child")
    expect(names).to_have_count(20)
    for text, found in [(" T999", ["t999"]), ("nospace", ["t800"]), ("(", [])]:
        page.get_by_label("Filter").fill(text)
        expect(names).to_have_text(found)

    page.get_by_label("Filter").fill("t04")
    page.get_by_label("Order").select_option(label="Busiest first")
    status["nodes"][0]["summary"]["uptime_ms"] += 2000
    keyspaces[42]["revision"] += 80
    keyspaces[49]["revision"] += 1 << 40
    expect(page.locator("#created td:nth-child(6)")).to_have_text(["40", *["0"] * 8, "–"])


def test_a_mirror_shows_its_stage_and_its_lag(cluster: Fleet, page: Page) -> None:
    first = cluster.found(1)
    first.kvctl("keyspace", "create", "blue")
    status = edit_status(page, first)
    status["keyspaces"][0]["mirror"].update(stage=2, lag_micros=42e6)
    totals = status["nodes"][0]["summary"]["totals"]
    totals.update(distribkv_mirror_stage=4, distribkv_mirror_switching=1, distribkv_mirror_lag_seconds=1e6)
    visit(page, first)
    expect(page.locator("#created .badge.warn")).to_have_text("mirror: following, 42 s behind")
    expect(page.locator("#keyspaces .badge.warn")).to_have_text("mirror: sealed, 1 s behind")
    status["keyspaces"][0]["mirror"].update(stage=5, lag_micros=0)
    expect(page.locator("#created .badge.accent")).to_have_text("fenced")


def test_archivers_show_their_state_and_their_oldest_points(cluster: Fleet, page: Page) -> None:
    first = cluster.found(1)
    status = edit_status(page, first)
    visit(page, first)
    expect(page.locator("#archivers")).to_be_hidden()
    ages = {"native": 5000, "etcd": 1000, "a": 1000, "b": 180_000, "c": None, "d": 2000}
    status["archivers"] = [
        {"url": "/all", "stopped": False, "report_age_ms": 0, "restorable_age_ms": ages},
        {"url": MARKUP, "stopped": True, "report_age_ms": 40_000, "restorable_age_ms": {"a": 41_000}},
    ]
    stopped = [MARKUP, "stopped last report 40 s ago", "–", "–", "a: 41 s"]
    running = ["/all", "running", "5 s", "1 s", "c: noneb: 3 mind: 2 s1 more, none of them older"]
    expect(page.locator("#archivers td")).to_have_text(stopped + running)
    expect(page.locator("img, i")).to_have_count(0)
    expect(page.locator("#verdict strong")).to_have_text("Healthy")
