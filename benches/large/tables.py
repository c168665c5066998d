"""The Markdown tables of large.py. A figure whose measurement is missing is left out, or shown as `-`."""

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass

from cluster import Json

# The results by scenario and side.
Results = dict[str, dict[str, Json]]
Measure = Callable[[Json], float]

KEY_BYTES = 40
MAIN = ("1gb-3", "4gb-1")
LATENCY = (*MAIN, "small-objects")
CATCH_UP = ("wiped", "join")


@dataclass
class Figure:
    name: str
    scenarios: tuple[str, ...]
    measure: Measure
    # A bound such as ">= 3". It applies to the ratio to the side `against`, if there is one.
    must: str = ""
    aim: str = ""
    against: str | None = None


def attempt(measure: Measure, result: Json) -> float | None:
    try:
        return measure(result)
    except (LookupError, TypeError, ValueError, ZeroDivisionError):
        return None


def number(value: float | None) -> str:
    if value is None:
        return "-"
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"


def rate(phase: str) -> Measure:
    return lambda result: result["phases"][phase]["rate_per_s"]


def throughput(load: str) -> Measure:
    return lambda result: result["loads"][load]["throughput_per_s"]


def failed_calls(result: Json) -> float:
    counts = [phase["errors"] for phase in result["phases"].values()]
    if not counts:
        raise LookupError("no phase has a result")
    return float(sum(counts))


def longest_s(result: Json) -> float:
    """The longest write or get. Pages do not count."""
    calls = (
        phase["updates" if name.startswith(("list", "keys")) else "calls"]
        for name, phase in result["phases"].items()
    )
    return float(max(it["longest_us"] or 0 for it in calls)) / 1e6


def watch_lag_s(result: Json) -> float:
    return float(max(phase["watch"]["lag_us"]["p99"] or 0 for phase in result["phases"].values())) / 1e6


def cpu_us(phase: Json) -> float:
    calls = phase["calls"]["operations"] + phase["updates"]["operations"]
    return float(phase["usage"]["cpu_s"] * 1e6 / calls)


def amplification(phase: str, counter: str) -> Measure:
    def measure(result: Json) -> float:
        updated = result["phases"][phase]["objects"] * (KEY_BYTES + result["value_size"])
        return float(result["phases"][phase]["usage"][counter] / updated)

    return measure


def files_per_data(result: Json) -> float:
    update = result["phases"]["update"]
    versions = result["keys"] + min(update["uncompacted_revisions"], update["objects"])
    return float(update["usage"]["files_bytes"] / (versions * (KEY_BYTES + result["value_size"])))


def native_ratio(result: Json) -> float:
    return throughput("put-4gb")(result) / throughput("put-0.1gb")(result)


def native_refusals(result: Json) -> float:
    return float(result["loads"]["put-0.1gb"]["errors"] + result["loads"]["put-4gb"]["errors"])


def join_ratio(result: Json) -> float:
    during, before = (result["phases"][name]["calls"]["latency_us"]["p99"] for name in ("join", "before"))
    return float(during / before)


def longest_put_s(load: str) -> Measure:
    return lambda result: result["loads"][load]["latency_us"]["max"] / 1e6


STEADY = "bytes written for one updated, after three updates of each key"
SMALL = ("small-benchmarks",)
FIGURES = [
    Figure("**failed calls**", (*LATENCY, "incompressible", "20gb", *CATCH_UP, "soak"), failed_calls, "<= 0"),
    Figure("**longest write or get**, s", LATENCY, longest_s, "<= 1", "<= 0.2"),
    Figure("**p99 of the watch lag**, s", LATENCY, watch_lag_s, "<= 0.5", "<= 0.05"),
    Figure("creates a second", MAIN, rate("create"), ">= 3", ">= 6", "etcd"),
    Figure("updates a second", MAIN, rate("update"), ">= 3", ">= 6", "etcd"),
    Figure(
        "CPU for an update, µs", MAIN, lambda it: cpu_us(it["phases"]["update"]), "<= 0.2", "<= 0.1", "etcd"
    ),
    Figure("gets a second", MAIN, rate("get"), ">= 2.5", ">= 4", "etcd"),
    Figure("list in pages of 500, objects a second", MAIN, rate("list-500"), ">= 1.5", ">= 2.5", "etcd"),
    Figure("list in pages of 10,000, objects a second", MAIN, rate("list-10000"), ">= 1.5", ">= 2.5", "etcd"),
    Figure("`keys_only` list, keys a second", MAIN, rate("keys"), ">= 0.8", ">= 1.5", "etcd"),
    Figure("bytes written for one updated", MAIN, amplification("update", "written_bytes")),
    Figure("bytes read for one updated", MAIN, amplification("update", "read_bytes")),
    Figure(STEADY, ("1gb-3",), amplification("steady", "written_bytes"), "<= 2.5"),
    Figure(STEADY, ("incompressible",), amplification("steady", "written_bytes"), "<= 4"),
    Figure("creates a second", ("small-objects",), rate("create"), "", ">= 3", "etcd"),
    Figure("updates a second", ("small-objects",), rate("update"), "", ">= 3", "etcd"),
    Figure("overwrites a second at 4 GB", ("native",), throughput("put-4gb")),
    Figure("overwrites at 4 GB against 0.1 GB", ("native",), native_ratio, ">= 0.5", ">= 0.8"),
    Figure("refused or failed overwrites", ("native",), native_refusals, "<= 0"),
    Figure("puts a second, against the baseline", SMALL, throughput("put"), ">= 0.9", "", "baseline"),
    Figure("gets a second, against the baseline", SMALL, throughput("get"), ">= 0.9", "", "baseline"),
    Figure(
        "etcd Puts a second, against the baseline", SMALL, throughput("etcd-put"), ">= 0.9", "", "baseline"
    ),
    Figure("etcd Puts a second", SMALL, throughput("etcd-put"), "", ">= 6", "etcd"),
    Figure("time of the delete, s", ("deletes",), lambda it: it["loads"]["delete"]["command_s"]),
    Figure("longest Put during the delete, s", ("deletes",), longest_put_s("delete"), "<= 2"),
    Figure("time of the revoke, s", ("deletes",), lambda it: it["loads"]["revoke"]["command_s"]),
    Figure("longest Put during the revoke, s", ("deletes",), longest_put_s("revoke"), "<= 2"),
    Figure("time to serve after `kill -9`, s", ("20gb",), lambda it: it["restart_s"], "<= 3"),
    Figure("files without the log, against data and history", ("20gb",), files_per_data, "<= 1.5"),
    Figure("updates a second, against 4gb-1", ("20gb",), rate("update"), "", ">= 0.5", "4gb-1"),
    Figure("kills before the end of the transfer", ("wiped",), lambda it: int(it["was_interrupted"]), ">= 1"),
    Figure("time until the node has caught up, s", CATCH_UP, lambda it: it["caught_up_s"]),
    Figure("p99 of updates, against the time before", ("join",), join_ratio, "<= 2"),
]


def verdict(bound: str, value: float | None) -> str:
    if not bound:
        return ""
    relation, limit = bound.split()
    text = f"{'≤' if relation == '<=' else '≥'} {limit}"
    if value is None:
        return text
    is_met = value <= float(limit) if relation == "<=" else value >= float(limit)
    return f"{text}: {'met' if is_met else 'missed'}"


def figure_rows(results: Results) -> Iterator[list[str]]:
    for figure, scenario in ((it, name) for it in FIGURES for name in it.scenarios):
        sides = {**results.get(scenario, {}), "4gb-1": results.get("4gb-1", {}).get("ours", {})}
        ours, other = (
            attempt(figure.measure, sides.get(it, {})) for it in ("ours", figure.against or "etcd")
        )
        if ours is None and (other is None or figure.against == "4gb-1"):
            continue
        ratio = ours / other if figure.against and ours is not None and other else None
        bounds = [verdict(bound, ratio if figure.against else ours) for bound in (figure.must, figure.aim)]
        yield [figure.name, scenario, number(ours), number(other), number(ratio), *bounds]


def usage_columns(path: str | None) -> dict[str, Measure]:
    def megabytes(*names: str) -> Measure:
        return lambda it: sum((it[path] if path else it)[name] for name in names) / 1e6

    return {
        "RSS, MB": megabytes("rss_bytes"),
        "disk, MB": megabytes("files_bytes", "log_bytes"),
        "without the log, MB": megabytes("files_bytes"),
    }


PHASE_COLUMNS: dict[str, Measure] = {
    "objects/s": lambda it: it["rate_per_s"],
    "p50, ms": lambda it: it["calls"]["latency_us"]["p50"] / 1e3,
    "p99, ms": lambda it: it["calls"]["latency_us"]["p99"] / 1e3,
    "longest, ms": lambda it: it["calls"]["longest_us"] / 1e3,
    "failed": lambda it: it["errors"],
    "lag p99, ms": lambda it: it["watch"]["lag_us"]["p99"] / 1e3,
    "events, %": lambda it: 100 * it["watch"]["events"] / it["watch"]["events_due"],
    "CPU a call, µs": cpu_us,
    "loadgen, µs": lambda it: it["own_cpu_us_per_op"],
    "written, MB": lambda it: it["usage"]["written_bytes"] / 1e6,
    "read, MB": lambda it: it["usage"]["read_bytes"] / 1e6,
    **usage_columns("usage"),
}
SOAK_COLUMNS: dict[str, Measure] = {
    "minute": lambda it: it["to_s"] / 60,
    "updates/s": lambda it: it["rate_per_s"],
    "p99, ms": lambda it: it["p99_us"] / 1e3,
    "longest, ms": lambda it: it["longest_us"] / 1e3,
    "failed": lambda it: it["errors"],
    **usage_columns(None),
}


def cells(columns: dict[str, Measure], source: Json) -> list[str]:
    return [number(attempt(measure, source)) for measure in columns.values()]


def table(title: str, head: list[str], rows: Iterable[list[str]]) -> list[str]:
    lines = [f"| {' | '.join(row)} |" for row in (head, *rows)]
    return [f"### {title}", "", lines[0], "|---" * len(head) + "|", *lines[1:], ""] if lines[1:] else []


def tables(results: Results) -> str:
    runs = [(scenario, side, result) for scenario, sides in results.items() for side, result in sides.items()]
    head = ["", "scenario", "distribKV", "etcd or other side", "ratio", "must", "aim"]
    lines = table("Figures", head, figure_rows(results))
    phases = (
        [scenario, side, name, *cells(PHASE_COLUMNS, phase)]
        for scenario, side, result in runs
        for name, phase in result["phases"].items()
    )
    lines += table(
        "Phases, with the mean use of a node", ["scenario", "side", "phase", *PHASE_COLUMNS], phases
    )
    if soak := results.get("soak", {}).get("ours", {}).get("phases", {}).get("update"):
        points = zip(soak["series"], soak["samples"], strict=False)
        lines += table("Soak", [*SOAK_COLUMNS], (cells(SOAK_COLUMNS, point | use) for point, use in points))
    for scenario, side, result in runs:
        notes = [f"scale {result['scale']}"] if result["scale"] != 1 else []
        if notes := notes + result["failures"]:
            lines.append(f"- {scenario}, {side}: {'; '.join(notes)}")
    return "\n".join(lines).rstrip()
