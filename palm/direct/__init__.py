"""Direct jobs, in which the workers read and write the files, and the client only sends them splits of the input.

The life of a split:

1. `client.plan` groups the input files into splits, and commits them to the journal.
2. `client.sender` sends a split to a free worker, as a `SplitRequest` for the built-in function `_split`.
3. `worker.attempt` opens its files. If the split is too large for one worker, `worker.cutting` divides it, and the
   worker answers with the pieces, which begin again at step 2.
4. Otherwise `worker.ranges` reads blocks of rows, `worker.calls` passes them to the user's function, and
   `worker.outputs` writes the results to the hidden directory of each sink.
5. After ten seconds at most, the worker sends an `Answer` with its counts, failed rows and files, and the rest of the
   split.
6. `client.plan` replaces the split with its rest, and stores the answer, in one commit. An attempt that is lost before
   this commit leaves only hidden files, and the split runs again.
7. `client.publisher` moves the committed files into place.

A map-reduce writes tables in step 4, and merges them in a second round of splits (`worker.shuffle`).

### Direct jobs

These rules apply to `Client.run` with `direct=True`. The function gets one row, chunk or whole file at a time, with its
type hints, options and middleware. If it has a return hint, only the order of the rows, their ids and their `sequence`
differ from an ordinary job. `into` may be omitted, for functions that have their own effects.

**Refused jobs.** These raise `BadRequest` before the first row:

- a source or sink other than `Files`;
- a route with branches, or with more than one server;
- a `ReduceServer`, `ScatterGatherServer`, `SinkServer`, `KeyedServer`, `TimedServer` or `WindowedServer`, or a server
  in another language;
- a map-reduce without `into`, with `every`, or with another stage;
- a class in `types=` that is not a standard number, text, date or UUID. Declare it in the function's hint instead.

**Permissions.** A worker without `--allow-files` takes no part in direct jobs. `run` raises `BadRequest` if all
instances of the server lack that option, at the start or later for 30 seconds. A worker resolves symbolic links and
`..` before it checks a path, and checks each URL of a chain such as `zip://*.csv::/data/shop/in.zip`. In a secure
cluster, a client needs the right to call one of the server's functions. The gateway and background tasks cannot start
direct jobs.

**Storage errors.** After a storage error, a worker connects again with its current credentials, and tries once more. If
it still cannot reach the files, or sees other files under the same path, it gets no splits for 30 seconds, and the
client logs why. If no worker can reach them, `run` raises `ConnectorError` or `Forbidden` with the cause. Warnings
about the content of an input file appear in the worker's log.

**Splits.** Workers cut a large file only where a record begins, so a quoted cell may contain line breaks. A file's
delimiter, decimal separator and date format are the same in all its splits. A worker answers after about ten seconds,
sooner at the start and end of a job, or when it drains. The rest of its split goes to whichever workers are free. Calls
to the same server do not wait for a split.

**Options.** `window` limits the splits in flight, and not the rows. `deadline` counts for each row and stage from when
the worker queues it, behind at most 63 others. A split ends only after its last started row, so a long `backoff` delays
the commit of its other rows, and the worker's next split. If the backoff outlasts a drain, the whole split runs again.

**Buckets.** A job downloads its input about once, and each worker keeps up to 96 MiB of it in memory. If a large CSV
file has an ambiguous cell such as `1.250`, one worker reads it once more for all. Workers that share a row group of
Parquet each download it up to their rows. Up to 64 MiB of a Parquet file are fetched at once, and less for a slow
function.

**Progress.** `JobInfo.share_done` is the share of the input that is done, which the logger `palm.client.progress` also
reports at the level `INFO`. `palm ps` and the metrics count the rows under the function's name.

**Output.** Each split writes its own files into the sink's hidden `.palm-*` directory. The client commits them to the
journal, and only then moves them into place. Joining them into a single file takes time in proportion to the output. A
result that is a dataclass of `int`, `float`, `str` and `bool` fields goes into a Parquet folder without passing through
JSON, if its function is a `def` without options or middleware.

**Column types in Parquet.** If the return hint allows several types for a column, the first results decide, and other
splits wait for them. A split runs again if it has written another type than the one that was decided meanwhile. The
rows finish in another order than in an ordinary job, so the two kinds of job can choose different types. For example,
an `int` beyond 64 bits makes its column a decimal if it is among the first results, and is rejected if it comes later.
Return such numbers as text.

**Ctrl-C.** The client waits up to four seconds for the rows that the workers have finished, and a second Ctrl-C stops
it at once. In a map-reduce, a row that is still running after that time makes its whole split run again.

**Failed rows.** A row's `self.message.id` ends with its file and line, whatever the split or attempt. `outcomes()`
raises `BadRequest`. If a split crashes two workers, it is cut into 64 parts, and so on until the row that causes the
crashes is alone and becomes a dead letter. For a large file, this costs about eight crashes, and leaves many small
output files.

**Files that change.** A file may change until one of its rows has been committed, so a late upload or a repair does no
harm. If a partly read file changes, or a finished one changes its size, `run` raises `JobChanged`. An incremental job
reports that as one failure instead, and skips the rest of the file. Files that were added while the job was stopped are
read when it continues, and count as the end of the input.

**Map-reduce.** Each split writes its partial results to the hidden directory, divided by key into 64 partitions. A
second round merges each partition, applies `finish` and writes the results. The values of a key are combined in the
order of the input. If a key fails, `failures()` names it, and the ledger leaves the rows in flight, as in an ordinary
job. The partitions are merged only once, so `retry` refuses failed rows and keys, and another `run` raises the same
error.

**Mixed releases.** Instances of releases up to 0.6.0 get no splits, and a client of those releases raises `JobChanged`
for a direct job. Instances of 0.7.0 get no splits of a job with `partition_by` or tables, and while there are any,
Ctrl-C does not wait.
"""
