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

A shipped job takes the same steps with the function `_shipped`, but its workers open no files. `worker.shipped_files`
passes their reads and writes through `worker.file_channel` to `client.file_server`, and `client.grant` checks them.

The blocks of ordinary jobs arrive through that function too, and `worker.blocks` runs them.
"""
