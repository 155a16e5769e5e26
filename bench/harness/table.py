"""Keeps the recorded figures in `bench/results.json`, and writes them to docs/performance.md and the README.

`python -m bench.harness.table` writes the tables again without measuring anything.
"""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any, NamedTuple, Sequence

import palm

ROOT = Path(__file__).resolve().parents[2]
RESULTS, PAGE, README = "bench/results.json", "docs/performance.md", "README.md"
TABLE = re.compile(r"(?P<begin><!-- figures: (?P<benchmarks>[\w ]+) -->\n).*?(?=<!-- end of figures -->)", re.DOTALL)
"""Matches a table in a page. Its opening comment lists the benchmarks to show, or is `headlines`."""
RELEASE = "previous release"
"""The name of the previous release among a figure's systems. The tables leave it out."""

Results = dict[str, dict[str, Any]]
"""The JSON form of each figure, by its name."""


class Row(NamedTuple):
    benchmark: str
    workload: str
    baseline: str = ""
    """The name under which to show the baseline. The previous release has none, because it is not shown."""


ROWS = {
    "chain": Row("chain", "100-byte messages through three servers", "raw pyzmq"),
    "word_count": Row("word_count", "Word count of the standard library"),
    "word_count_copies": Row("word_count", "Word count of 20 copies of it"),
    "csv_job": Row("csv_job", "CSV to CSV through dataclasses"),
    "everyday_rpc_default": Row("everyday", "`@palm.rpc` with dates, decimals and empty cells, CSV to Parquet"),
    "everyday_rpc": Row("everyday", "The same, direct"),
    "everyday_rpc_shipped": Row("everyday", "The same, shipped"),
    "everyday_record_default": Row("everyday", "The same rows as a dataclass"),
    "everyday_record": Row("everyday", "The same, direct"),
    "everyday_record_shipped": Row("everyday", "The same, shipped"),
    "everyday_model_default": Row("everyday", "Pydantic models with a validator, Parquet to Parquet"),
    "everyday_model": Row("everyday", "The same, direct"),
    "everyday_model_shipped": Row("everyday", "The same, shipped"),
    "everyday_generator_default": Row("everyday", "A generator of up to three dataclasses, CSV to Parquet"),
    "everyday_generator": Row("everyday", "The same, direct"),
    "everyday_generator_shipped": Row("everyday", "The same, shipped"),
    "everyday_dicts_default": Row("everyday", "Nested dicts, JSON Lines to JSON Lines"),
    "everyday_dicts": Row("everyday", "The same, direct"),
    "everyday_dicts_shipped": Row("everyday", "The same, shipped"),
    "everyday_frames": Row("everyday", "pandas on five million rows, Parquet to Parquet, direct"),
    "everyday_frames_shipped": Row("everyday", "The same, shipped"),
    "job_ten_rows": Row("job_costs", "Ten rows, from a new process"),
    "job_tiny_files": Row("job_costs", "2,000 CSV files of 20 rows"),
    "job_slow_rows": Row("job_costs", "2,000 rows for a function that takes 2 ms"),
    "job_quick_rows": Row("job_costs", "500,000 rows of two numbers"),
    "job_retries": Row("job_costs", "The same with `retries`"),
    "job_middleware": Row("job_costs", "The same with middleware"),
    "job_failing_rows": Row("job_costs", "50,000 rows that all fail"),
    "job_memory": Row("job_costs", "Client's peak for five million rows, against half a million"),
    "shipped_distant": Row("shipped_limits", "The first job, shipped to workers 20 ms away"),
    "shipped_large": Row("shipped_limits", "Shipped nearby, ten million rows"),
    "shipped_client": Row("shipped_limits", "Client's peak, a million rows"),
    "shipped_large_client": Row("shipped_limits", "Client's peak, ten million"),
    "shipped_worker": Row("shipped_limits", "Worker's peak, a million rows"),
    "shipped_large_worker": Row("shipped_limits", "Worker's peak, ten million"),
    "shipped_small": Row("shipped_small", "2,000 CSV files of 20 rows, shipped"),
    "model_rows": Row("model_rows", "The job with pydantic models on 200,000 rows"),
    "file_totals": Row("file_totals", "Totals of two million CSV rows for 10,000 keys, without `direct`"),
    "file_partitions_files": Row("file_partitions", "Output of those rows in 100 partitions, direct"),
    "file_night": Row("file_night", "One new file among 20,000 known ones"),
    "file_night_direct": Row("file_night", "The same with `direct=True`"),
    "table_wide": Row("table_wide", "A column added to three million wide rows, direct"),
    "table_wide_default": Row("table_wide", "That job with the default chunk"),
    "table_vectors": Row("table_vectors", "Random vectors for 200,000 texts, direct"),
    "table_frames": Row("table_frames", "CPU time of a pandas function on a million wide rows, direct"),
    "table_frames_large": Row("table_frames", "The same with `chunk=50_000`"),
    "bucket_small_direct": Row("bucket_jobs", "250 small JSON Lines files in a bucket to Parquet, direct"),
    "bucket_small_ordinary": Row("bucket_jobs", "The same without `direct`"),
    "bucket_hive_direct": Row("bucket_jobs", "182 folders with a small Parquet file each, direct"),
    "bucket_hive_ordinary": Row("bucket_jobs", "The same without `direct`"),
    "bucket_night_direct": Row("bucket_jobs", "One new file among 3,000 in 100 folders, direct"),
    "bucket_night_ordinary": Row("bucket_jobs", "The same without `direct`"),
    "bucket_whole_direct": Row("bucket_jobs", "100 files of 150 kB, with an output file for each, direct"),
    "bucket_whole_ordinary": Row("bucket_jobs", "The same without `direct`"),
    "bucket_totals_direct": Row("bucket_jobs", "Totals of 40 JSON Lines files, direct"),
    "bucket_totals_ordinary": Row("bucket_jobs", "The same without `direct`"),
    "bucket_large_direct": Row("bucket_tables", "A million rows of 22 columns in a bucket, direct"),
    "bucket_large_ordinary": Row("bucket_tables", "The same without `direct`"),
    "bucket_partitions_direct": Row("bucket_tables", "100,000 rows to 100 partitions, direct"),
    "bucket_partitions_ordinary": Row("bucket_tables", "The same without `direct`"),
    "bucket_replace_direct": Row("bucket_tables", "Replacing those partitions, direct"),
    "bucket_replace_ordinary": Row("bucket_tables", "The same without `direct`"),
    "postgres_enqueue": Row("postgres_tasks", "Single enqueues"),
    "tasks_one_key": Row("keyed_tasks", "A task of one key"),
    "tasks_many_keys": Row("keyed_tasks", "A task of up to a second, among 100 keys"),
    "limited_sqlite": Row("limited_tasks", "A backlog of 200 ms tasks with `limit=5`, on SQLite"),
    "limited_postgres": Row("limited_tasks", "The same on PostgreSQL"),
    "retry_count_postgres": Row("retry_count", "Counting the retries among a million tasks in PostgreSQL"),
    "distant_one_slot_2ms": Row("distant_tasks", "Tasks of 100 ms in one slot, database 2 ms away"),
    "distant_eight_slots_2ms": Row("distant_tasks", "Tasks of 10 ms in eight slots, database 2 ms away"),
    "distant_functions_2ms": Row("distant_tasks", "Tasks of 100 ms for 20 functions, database 2 ms away"),
    "distant_one_slot_20ms": Row("distant_tasks", "Tasks of 100 ms in one slot, database 20 ms away"),
    "distant_eight_slots_20ms": Row("distant_tasks", "Tasks of 10 ms in eight slots, database 20 ms away"),
    "distant_functions_20ms": Row("distant_tasks", "Tasks of 100 ms for 20 functions, database 20 ms away"),
    "distant_one_slot_40ms": Row("distant_tasks", "Tasks of 100 ms in one slot, database 40 ms away"),
    "distant_eight_slots_40ms": Row("distant_tasks", "Tasks of 10 ms in eight slots, database 40 ms away"),
    "distant_functions_40ms": Row("distant_tasks", "Tasks of 100 ms for 20 functions, database 40 ms away"),
    "startup_script": Row("startup", "A script that makes one call"),
    "startup_worker": Row("startup", "A worker's start, until its first answer"),
    "startup_memory": Row("startup", "That worker's private memory"),
    "reloading": Row("reloading", "An edit under `--reload`, until the new code answers"),
    "preload_private": Row("preloading", "A bare worker's private memory"),
    "preload_bare_memory": Row("preloading", "Memory of eight bare workers"),
    "preload_bare_cpu": Row("preloading", "Their start"),
    "preload_heavy_memory": Row("preloading", "Memory of eight with Django, pandas and a 200 MB array"),
    "preload_heavy_cpu": Row("preloading", "Their start"),
    "serving": Row("serving", "A sleeping model, 64 connections"),
    "serving_latency": Row("serving", "Its median latency, one connection"),
    "serving_minilm": Row("serving_minilm", "MiniLM, 64 connections"),
    "serving_minilm_latency": Row("serving_minilm", "Its median latency, one connection"),
    "large": Row("large", "1 MiB payloads", "raw pyzmq"),
    "unary_plain": Row("unary", "One call at a time to a `def` function"),
    "unary_threaded": Row("unary", "The same with `concurrency=16`"),
    "unary_async": Row("unary", "The same with `async def`, from `AsyncClient`"),
    "unary_threaded_callers": Row("unary", "16 threads that call with `concurrency=16`"),
    "unary_async_callers": Row("unary", "16 tasks that call `async def`"),
    "preview_age": Row("small_results", "Latency of results that come every 10 ms"),
    "live_age": Row("small_results", "The same, live"),
    "preview_rate": Row("small_results", "Streams of 1,000 small results"),
    "live_rate": Row("small_results", "The same, live"),
    "live_64k": Row("large_results", "Live results of 64 KiB"),
    "live_1m": Row("large_results", "Live results of 1 MiB"),
    "live_64k_20ms": Row("large_results", "64 KiB, 20 ms away"),
    "live_1m_20ms": Row("large_results", "1 MiB, 20 ms away"),
    "live_memory": Row("live_costs", "A stream ten times as long"),
    "live_idle": Row("live_costs", "1,000 idle streams"),
    "many_clients_p50": Row("many_clients", "Median latency of a 0.2 s function at 70% load"),
    "many_clients_p99": Row("many_clients", "The p99 latency of the same calls"),
    "queued_calls_p99": Row("queued_calls", "The p99 latency with 12 real clients and 12 workers"),
    "many_workers_time": Row("many_workers", "Time of a job on 200 real workers"),
    "many_workers_cpu": Row("many_workers", "CPU time to distribute each of its messages"),
    "model_machine": Row("model_machine", "A `ModelMachine` on a correct counter"),
    "model_shrinking": Row("model_machine", "Its failures on six servers with a bug"),
    "model_example": Row("model_passes", "An auction with tasks on PostgreSQL"),
    "model_auction": Row("model_passes", "The same, with the default settings"),
    "model_orders": Row("model_passes", "An order service with the store and an HTTP API"),
    "model_lease": Row("model_clock", "A lease on Redis, with a clock", "without a clock"),
    "model_seat": Row("model_clock", "A hold with a periodic cleanup, with a clock", "without a clock"),
}

HEADLINES = {
    "unary_plain": "One call at a time",
    "live_rate": "A stream of small results, `live=True`",
    "everyday_rpc_default": "A million CSV rows to Parquet",
    "everyday_rpc_shipped": 'The same with `direct="shipped"`',
    "everyday_rpc": "The same with `direct=True`",
    "distant_eight_slots_20ms": "Tasks of 10 ms, `concurrency=8`, database 20 ms away",
}
"""The README's figures, with descriptions that need no neighbouring row."""

BENCHMARKS = tuple(dict.fromkeys(row.benchmark for row in ROWS.values()))


def record(figure: dict[str, Any], root: Path = ROOT) -> None:
    """Save a figure and update the tables, unless the figure has no row."""
    if figure["bench"] in ROWS:
        release = palm.__version__.partition(".dev")[0]
        results = load(root) | {figure["bench"]: figure | {"release": release}}
        lines = [f"{json.dumps(name)}: {json.dumps(results[name])}" for name in ROWS if name in results]
        (root / RESULTS).write_text("{\n" + ",\n".join(lines) + "\n}\n")
        write(root)


def load(root: Path = ROOT) -> Results:
    results: Results = json.loads((root / RESULTS).read_text())
    return results


def write(root: Path = ROOT) -> None:
    for page, text in rendered(load(root), root).items():
        (root / page).write_text(text, encoding="utf-8")


def rendered(results: Results, root: Path = ROOT) -> dict[str, str]:
    """Return the text of each page, with these results in its tables."""

    def fill(table: re.Match[str]) -> str:
        benchmarks = table["benchmarks"].split()
        rows = _headline_table(results) if benchmarks == ["headlines"] else table_of(benchmarks, results)
        return f"{table['begin']}{rows}\n"

    return {page: TABLE.sub(fill, (root / page).read_text(encoding="utf-8")) for page in (PAGE, README)}


def table_of(benchmarks: Sequence[str], results: Results) -> str:
    """Return the figures of these benchmarks as a Markdown table."""
    lines = [["Benchmark", "Workload", "PALM", "Compared with", "Rounds", "Release"]]
    for name, row in ROWS.items():
        if row.benchmark not in benchmarks:
            continue
        if name in results:
            figure = results[name]
            others = _listed(_peers(name, figure))
            cells = [_palm_cell(figure), others, str(_rounds(figure)), figure.get("release", "")]
        else:
            cells = ["not measured", "", "0", ""]
        lines.append([f"`{row.benchmark}`", row.workload, *cells])
    return _markdown(lines)


def _headline_table(results: Results) -> str:
    lines = [["Workload", "PALM", "Compared with the best peer"]]
    for name, workload in HEADLINES.items():
        if name not in results:
            lines.append([workload, "not measured", ""])
            continue
        figure = results[name]
        if _rounds(figure) == 1:
            workload += " (one round)"
        lines.append([workload, _palm_cell(figure), _comparison(name, figure)])
    return _markdown(lines)


def _comparison(name: str, figure: dict[str, Any]) -> str:
    """Say how many times as fast or slow PALM is as the best peer. The figure is a rate or a time."""
    # A benchmark can also measure a variant of PALM, which is not a peer.
    peers = {system: value for system, value in _peers(name, figure).items() if not system.startswith("PALM")}
    if not peers:
        return ""
    if figure["unit"].endswith("/s"):
        best = max(peers, key=peers.__getitem__)
        speed = figure["palm"] / peers[best]
    else:
        best = min(peers, key=peers.__getitem__)
        speed = peers[best] / figure["palm"]
    times = f"{max(speed, 1 / speed):.1f}"
    if times == "1.0":
        return f"as fast as {best}"
    if speed > 1:
        return f"{times} times as fast as {best}"
    return f"{times} times as slow as {best}"


def _palm_cell(figure: dict[str, Any]) -> str:
    value, *_ = figure.get("systems", {"PALM": figure["palm"]}).values()
    return f"{_number(value)} {figure['unit']}"


def _peers(name: str, figure: dict[str, Any]) -> dict[str, float]:
    """Return the figures of the other systems, without the previous release."""
    systems = list(figure.get("systems", {}).items())
    peers = {system: value for system, value in systems[1:] if system != RELEASE}
    if baseline := ROWS[name].baseline:
        peers[baseline] = figure["raw"]
    return peers


def _rounds(figure: dict[str, Any]) -> int:
    return len(figure["palm_rounds"]) or 1


def _listed(systems: dict[str, float]) -> str:
    return ", ".join(f"{system} {_number(value)}" for system, value in systems.items())


def _number(value: float) -> str:
    """Format a figure with three significant digits and no exponent."""
    rounded = float(f"{value:.3g}")
    return f"{rounded:,.0f}" if rounded >= 100 else f"{rounded:g}"


def _markdown(rows: list[list[str]]) -> str:
    heading, *body = rows
    return "\n".join(f"| {' | '.join(row)} |" for row in [heading, ["---"] * len(heading), *body])


if __name__ == "__main__":
    write()
