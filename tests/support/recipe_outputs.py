"""The rows that the manual's named jobs must write.

A job whose rows all fail still writes a file, and a page cannot print every output. So `tests/manual/test_docs.py`
reads every sink of every job with another library, and a new recipe fails until its rows are listed here.
"""

from pathlib import Path

import duckdb

from palm import Files, Query, Table
from palm.connectors.files.connector import FilesInternals

RECIPE_OUTPUTS = {
    "sources-and-sinks": {
        "invoices: invoices.parquet": ["id,total", "1,39.98", "3,0.50"],
        "invoices: invoices": ['{"id":1,"total":"39.98"}', '{"id":3,"total":"0.50"}'],
    },
    "direct-jobs": {
        "bills: bills": ["id,euros", "1,2.5", "3,1.0"],
        "totals: totals.jsonl": ['["ada",350]'],
    },
    "file-jobs": {
        "sales: lake": ["euros,day", "10.0,2026-12-29", "2.5,2026-12-29", "4.0,2026-12-30"],
        "sales-correction-1: lake": ["euros,day", "10.0,2026-12-29", "2.5,2026-12-29", "4.0,2026-12-30"],
        "silver: silver": ["euros,day", "10.0,2026-12-30", "12.5,2026-12-29", "3.125,2026-12-29", "5.0,2026-12-30"],
        "sales-correction-2: lake": ["euros,day", "10.0,2026-12-29", "2.5,2026-12-29", "8.0,2026-12-30"],
        "silver-correction-2: silver": ["euros,day", "10.0,2026-12-30", "12.5,2026-12-29", "3.125,2026-12-29"],
        "sales-2: lake": ["euros,day", "1.5,2026-12-31", "10.0,2026-12-29", "2.5,2026-12-29", "8.0,2026-12-30"],
    },
    "servers": {
        "averages: averages.csv": ["city,degrees", "Oslo,1.5", "Rome,20.5"],
    },
    "recipes": {
        "embed: vectors": ["id,text,vector", "1,two boats,384 x {0.0}", "2,a lamp,384 x {0.0}"],
    },
    "tables": {
        "totals: totals": ["id,customer,quantity,cents,total", "1,ada,2,120,240", "2,bo,1,5,5", "3,ada,3,100,300"],
        "large: large.parquet": ["id,customer,quantity,cents,total", "1,ada,2,120,240", "3,ada,3,100,300"],
        "spending: spending.parquet": ["customer,total", "ada,540", "bo,5"],
    },
    "from-beam-spark": {
        "fees-d4735e3a265e: fees-d4735e3a265e.csv": [
            "shop,at,cents",
            "a,2026-05-01T10:05:00,11",
            "a,2026-05-01T10:30:00,7",
            "b,2026-05-01T09:00:00,9",
        ],
        "top: top.csv": ["shop,at,cents", "a,2026-05-01T10:05:00,9", "b,2026-05-01T09:00:00,7"],
        "join: joined.csv": ["city,cents", "Oslo,5", "Oslo,9"],
        "lookup: lookup.csv": ["city,cents", "Oslo,5", "Oslo,9"],
        "split: out": [
            "at,cents,shop",
            "2026-05-01 09:00:00,7,b",
            "2026-05-01 10:05:00,9,a",
            "2026-05-01 10:30:00,5,a",
        ],
        "top-a: top-a.csv": ["shop,at,cents", "a,2026-05-01T10:05:00,9"],
        "hours: hours.csv": ["shop,at,cents", "a,2026-05-01T10:00:00,14", "b,2026-05-01T09:00:00,7"],
    },
}
"""For each page, the header and sorted rows of each job's sinks. A job that runs several times has its last state."""


def record_outputs(client, patch):
    """Return a dict that gets the rows in the sinks of each job that the client runs."""
    written, run = {}, client.run

    def run_and_read(name, source, route, **options):
        job = run(name, source, route, **options)
        sinks = options.get("into") or []
        for sink in sinks if isinstance(sinks, list) else [sinks]:
            if isinstance(sink, Files):
                path = Path(FilesInternals(sink).url)
                written[f"{name}: {path.parent.name if '{id}' in path.name else path.name}"] = _rows_of_files(path)
            elif isinstance(sink, Table):
                query = Query(f"SELECT * FROM {sink._name}", url=sink._database and sink._database.url)
                copy = run(f"read {name}", query, f"{route.partition('.')[0]}._ping")
                written[f"{name}: {sink._name}"] = sorted(row.payload.decode() for row in copy.outcomes())
        return job

    patch.setattr(client, "run", run_and_read)
    return written


def _rows_of_files(path):
    if path.suffix != ".parquet":
        lines = path.read_text().splitlines()
        header_count = int(path.suffix == ".csv")
        return lines[:header_count] + sorted(lines[header_count:])
    table = duckdb.read_parquet(str(path).replace("{id}", "**/*"), hive_partitioning=True)
    return [",".join(table.columns), *sorted(",".join(map(_cell, row)) for row in table.fetchall())]


def _cell(value):
    return f"{len(value)} x {set(value)}" if isinstance(value, list) else str(value)
