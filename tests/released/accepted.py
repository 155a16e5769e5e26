"""The accepted differences between the working tree and releases 0.4.0 to 0.15.0. Any other difference fails a test.

Each entry names the wrong result that it corrects. If the releases disagree, PALM keeps the behaviour that loses
no work silently. A test that a release passed may be rewritten only if an entry lists it.
"""

from __future__ import annotations

from typing import NamedTuple


class Difference(NamedTuple):
    name: str
    wrong_result: str
    rewritten_tests: tuple[str, ...] = ()
    """The node ids of the released tests that may fail. An id without parameters stands for all its parameters."""


_CONTRACT = "tests/django/project/contract.py"
_NESTED = "tests/sim/test_nested_cancellation.py"
_REQUESTS = "tests/sim/test_stop_requests.py"

FINISHES_WORK = Difference(
    "started work is finished",
    "0.5.0 stopped a function between two effects when its caller left, and so made half of a transfer. A program of "
    "0.5.0 may now finish work that it used to drop.",
    (
        f"{_NESTED}::test_only_what_the_function_waits_for_is_cancelled[gathers-5-expected0]",
        f"{_NESTED}::test_waiting_async_generator_is_closed_when_its_reader_leaves_or_its_deadline_passes",
    ),
)
POLLING_STOPS = Difference(
    "a nested function that polls stops",
    "0.4.0 told a nested function that its result was needed after the caller had left. So did 0.5.0 if an "
    "asynchronous batch function with middleware had made the call.",
    (  # only their stand-ins for a child process have changed, which is now told the kind of notice
        f"{_NESTED}::test_call_that_shares_its_process_is_not_interrupted_while_it_cleans_up",
        "tests/runtime/test_children.py::test_child_is_killed_a_second_after_its_call_is_abandoned[None-True-1.0]",
        "tests/runtime/test_children.py::test_child_that_finishes_while_being_killed_gets_no_more_work",
    ),
)
REDUCER_CAN_POLL = Difference(
    "a reduce function that polls sees its cancellation",
    "0.4.0 told a reduce function that its result was needed after its job had been cancelled.",
)
BATCH_SERVES_ALL = Difference(
    "a batch continues while any of its callers waits",
    "0.4.0, and 0.5.0 under middleware, let the caller of a batch's first message cancel the work of the others.",
)
TIMEOUT_IS_NO_DEADLINE = Difference(
    "a timeout acts like a cancellation",
    "Both releases refused or dropped the nested calls of a started function, including its clean-up, once its "
    "caller's timeout had passed.",
)
ABANDONED_CALLS_END = Difference(
    "nested calls end 30 s after the caller's timeout",
    "0.6.0 let a loop of nested calls hold its worker forever, and spread the outage of a server to its callers.",
)
EVERY_CALL_IS_TOLD = Difference(
    "every nested call sees a timeout within ten seconds",
    "0.6.0 never stopped a polling function that was awaited through `wait`, `as_completed` or `wait_for(gather())`.",
)
OWN_TIMEOUT_ENDS_WAIT = Difference(
    "a plain function's timeout ends its wait for a nested call",
    "0.4.0 and 0.6.0 kept it waiting, so that a slow server had the workers of its callers replaced as hung.",
)
WAITING_GENERATOR_CONTINUES = Difference(
    "a generator that waits for a nested call is not idle",
    "0.6.0 cancelled it after five seconds, between two of its effects.",
    (
        f"{_REQUESTS}::test_cancelling_an_idle_generator_spares_what_it_awaits",
        f"{_REQUESTS}::test_cancelling_a_generator_between_two_calls_is_logged",
    ),
)
IDLE_TASK_GROUP_ENDS = Difference(
    "an idle `TaskGroup` gets its `JobCancelled` after 30 s",
    "0.6.0 held the function's slot for a minute if the group's other tasks needed the semaphore of a stopped one.",
    (f"{_REQUESTS}::test_task_group_that_needs_the_stopped_task_is_cancelled_after_a_minute",),
)
DRAINING_LEADER_KEEPS_STORE = Difference(
    "a leader keeps the store while all instances drain",
    "Every release let it leave, so a graceful stop made a debit without its credit. A draining instance may now lead.",
    ("tests/core/test_butterfly.py::test_draining_instance_does_not_start_leading",),
)
SLOW_LINK_KEEPS_PRIMARY = Difference(
    "a store's primary is replaced only once a client's connection to it is down",
    "Every release deposed it again and again during a slow upload. One that is cut off may now last 0.5 s longer, so "
    "the scenario store/unheard-primary allows 5 s instead of 4.8.",
)
CHILD_CLEANS_UP = Difference(
    "a child process has five seconds to clean up",
    "0.4.0 killed a child process within a second, in the middle of its `finally` blocks.",
)
IDLE_GENERATOR_ENDS = Difference(
    "an idle asynchronous generator is cancelled after five seconds",
    "0.4.0 never closed an asynchronous generator that was waiting for an item when its reader left.",
)
POISON_IS_DEAD_LETTERED = Difference(
    "a message that crashes a reduction's child processes is a dead letter",
    "0.5.0 failed the message's key instead, and so lost the other messages of that key without a dead letter.",
    ("tests/sim/test_reduce_jobs.py::test_reduction_in_child_processes_loses_only_the_key_of_a_poison_message",),
)
REDUCER_FAILS_KEY = Difference(
    "a reduce function that raises fails its key",
    "0.4.0 guessed which message was at fault, and delivered a total that lacked it.",
    ("tests/runtime/test_invoker.py::test_reducer_runs_like_other_functions",),
)
UNSENT_IS_DEFINITE = Difference(
    "the error of a call that was never sent is definite",
    "Both releases said that such a call may have run, and the gateway answered 500 or 504 instead of 503.",
)
MANY_FUNCTIONS = Difference(
    "a server may have over 4 KiB of function names",
    "0.4.0 refused to start such a server. One that older clients may misread now warns instead.",
    (
        "tests/sim/test_many_functions.py::test_server_near_the_limit_warns_and_serves",
        "tests/sim/test_many_functions.py::test_server_over_the_limit_does_not_start",
        "tests/sim/test_many_functions.py::test_server_with_a_hundred_functions_is_found_with_its_types",
    ),
)
CHECKED_NEEDS_EVIDENCE = Difference(
    "`palm check` needs more runs to call a function checked",
    "0.5.0 passed racy functions if its budget ended before it had tested their writes.",
    (
        "tests/check/test_correct_examples.py::test_django_bank_has_its_bug_until_it_is_fixed",
        "tests/check/test_verdicts.py::test_correct_server_has_no_error",
    ),
)
NEIGHBOUR_DECIDES_NO_FATE = Difference(
    "a Django task survives another task's crash",
    "0.5.0 failed an `at_most_once` task with `FateUnknown` if another task crashed the process that they shared.",
    (f"{_CONTRACT}::test_neighbours_run_once_beside_timeouts_cancellations_and_a_held_gil_and_outlast_crashes",),
)
TASK_IS_NO_JOB = Difference(
    "a running task is not among the running jobs",
    "0.4.0 listed the internal job with which a worker sent tasks to itself, as if a client had submitted it.",
    ("tests/tasks/test_dispatch.py::test_long_task_is_not_mistaken_for_a_nested_call_of_its_server",),
)
PACKAGED_ETCD_IS_USED = Difference(
    "a scenario on real processes finds the etcd of the `dev` extra",
    "0.4.0 refused to run, and asked for etcd, although it was installed.",
    ("tests/cli/test_simulate.py::test_real_world_without_etcd_says_what_to_install",),
)
ERRORS_APPEAR_AT_ONCE = Difference(
    "`palm check` prints each error to stderr when it is confirmed",
    "0.9.0 printed nothing until the end, so a check that was killed lost the errors that it had found.",
    ("tests/check/test_command.py::test_example_prints_the_output_on_its_page",),
)
LIBRARY_WRITE_IS_A_NOTE = Difference(
    "`palm check` lists a library's unreached write as a note, once the function has changed data",
    "0.6.0 left correct servers unchecked because they did not use a library's optional features.",
    ("tests/check/test_properties.py::test_race_that_no_call_reaches_passes_at_no_budget",),
)
UNAUTHORIZED_HAS_A_CHALLENGE = Difference(
    "a function's 401 has the header WWW-Authenticate",
    "0.10.0 omitted the header that RFC 9110 requires, so Jetty's client threw instead of returning the response. "
    "0.11.0 sent it without the parameter that RFC 6750 requires, so httplib2 raised.",
    ("tests/gateway/test_application_errors.py::test_all_protocols_carry_the_same_answer",),
)
DETAILS_ARE_LIKE_RESULTS = Difference(
    "an application error's details may hold whatever a result may hold",
    "0.10.0 turned a 404 into a 500 if its details held a UUID, a date, a decimal or a set.",
    ("tests/core/test_application_errors.py::test_invalid_details_name_the_cause",),
)
FAILED_TIMER_HOLDS_EVENTS = Difference(
    "a failed timer holds back the later events of its key",
    "0.7.0 applied them to the state that the timer had yet to report, so two visits became one, and a retry cleared "
    "the failure without a result.",
    ("tests/named_jobs/streams/test_model_of_timers.py::test_timed_stream_equals_a_plain_loop",),
)
ONLY_TIMES_WITHIN_ARE_PREDICTED = Difference(
    "a later window predicts only times within the earlier window",
    "0.7.0 assumed that a fixed distance from the window would last, and lost an hour when the clocks went back.",
    ("tests/named_jobs/streams/test_model_of_chains.py::test_chained_windows_equal_a_plain_loop",),
)
OUTAGE_IS_NO_SILENCE = Difference(
    "a stalled source, or an earlier stage that holds events, delays the watermark",
    "0.7.0 took either for silence, closed windows too soon, and made the missing events late.",
)
SNOOZES_TAKE_TURNS = Difference(
    "snoozed and fresh tasks take turns",
    "0.8.0 made a snooze of a second last as long as the whole backlog, so that tasks missed their own deadlines.",
    (
        "tests/tasks/test_snooze.py::test_snoozed_tasks_take_turns_with_each_other_and_with_later_tasks",
        "tests/django/test_django.py::test_snoozing_is_fair_beside_pauses_and_rates",
    ),
)
ROLLBACK_DROPS_CHECKPOINT = Difference(
    "a rollback drops a Django task's checkpoint unless its transaction is READ ONLY",
    "0.8.0 took a log in another database for the task's work, so a retry skipped rows that had not been saved.",
    ("tests/django/test_django.py::test_model_of_checkpoints",),
)
DELETES_IN_BULK = Difference(
    "a replacement on S3 deletes the old files in bulk",
    "0.8.0 sent a request for each file, during which readers saw both versions. Its test waits for such a request.",
    ("tests/connectors/test_nights_on_s3.py::test_nightly_load_with_kills_and_a_corrected_partition",),
)
LARGE_DIRECT_TABLES = Difference(
    "a table in a direct job may exceed the limit for messages",
    "0.8.0 failed a chunk for the size of a message that it would never have sent.",
    ("tests/connectors/test_tables.py::test_an_oversized_table_names_a_remedy_that_works[True]",),
)
ETCD_TIMEOUT_ADVICE = Difference(
    "a timeout of etcd does not advise raising `timeout_s`",
    "0.8.0 advised an option that users do not have.",
    ("tests/net/test_etcd_calls.py::test_rule_14_silent_endpoint_raises_timeout",),
)
EMPTY_FLOATS_STAY_FLOATS = Difference(
    "a float column without values is written as floats if the source has numbers",
    "0.9.0 gave it the source's integer type, so that DuckDB read a later 19.99 as 20.",
    (
        "tests/connectors/test_empty_columns.py::test_a_wrong_type_changes_no_published_file",
        "tests/connectors/test_empty_columns.py::test_a_replacement_warns_of_a_wrong_provisional_type_in_other_partitions",
    ),
)
REAL_RUN_TAKES_ENV = Difference(
    "a scenario with `env` runs on real processes",
    "0.9.0 refused it, so an ordinary service could only be simulated.",
    ("tests/scenario/test_services.py::test_real_run_lists_the_simulator_only_features",),
)
REPORT_COUNTS_REPEATS = Difference(
    "a scenario's JSON has the further key `repeated`",
    "0.9.0 reported only that each message was delivered once, even if most had run twice.",
    ("tests/cli/test_simulate.py::test_json_prints_one_object_per_seed",),
)
LARGE_RESULTS_ARE_STREAMED = Difference(
    "a result of up to 1 MiB is streamed while its function runs",
    "0.10.0 held back a result of over 64 KiB and all later ones, so a feed that does not end delivered nothing more.",
    ("tests/server/test_stream.py::test_large_result_and_later_ones_arrive_at_the_end",),
)
FINISH_MAY_YIELD = Difference(
    "finish may yield",
    "0.10.0 refused to start a server whose `finish` was a generator, and its error for an async one said so too.",
    ("tests/server/test_map_reduce_finish.py::test_unusable_finish_is_refused_at_startup",),
)
OLD_TIMES_KEEP_THEIR_INSTANT = Difference(
    "a time from Parquet keeps its instant if its zone's offset has seconds",
    "0.10.0 rounded the offset to minutes, which moved a time of 1843 in London by 15 s.",
    ("tests/released/test_readers.py::test_generated_files_give_the_payloads_errors_and_blocks_of_the_release",),
)
PARQUET_KEEPS_VALUES = Difference(
    "a value keeps its type in Parquet, or fails its row with the cause",
    "0.10.0 turned a column into text for one NaN or one overlong duration, and stored a long decimal as another "
    "number. For too many decimal places, it advised a return hint that the function already had.",
    ("tests/released/test_typed_jobs.py::test_generated_jobs_end_as_in_the_release",),
)
RECEIVED_FAILURE_IS_NO_WARNING = Difference(
    "a `StartFailed` that the test has received gives no warning",
    "0.11.0 warned about it too, and so failed a test that expected the error under `-W error`.",
    ("tests/testing/web/test_requests.py::test_a_failed_lifespan_names_its_cause",),
)
SCENARIO_TAKES_AN_ORDINARY_SERVICE = Difference(
    "a scenario takes a mail service, payloads that are not bytes, and `service.down` on real processes",
    "0.12.0 refused them, so the scenario of an ordinary service ran in neither world.",
    (
        "tests/cli/test_bad_input.py::test_runtime_mistake_is_one_line[payloads of text]",
        "tests/scenario/test_postgres.py::test_a_service_that_cannot_run_is_rejected_when_the_file_is_read",
        "tests/testbed/test_service.py::test_unsupported_part_is_refused_by_name_before_anything_starts",
    ),
)
SQLITE_BELONGS_TO_ITS_THREAD = Difference(
    "a server's SQLite connection works only on the thread that opened it",
    "0.13.0 let any simulated thread use it, and so passed servers that fail on every call in production.",
    (
        "tests/check/test_verdicts.py::test_correct_server_has_no_error[Outbox-60]",
        "tests/testing/test_classic_bugs.py::test_the_bug_is_found_and_explained[Seats]",
        "tests/testing/test_classic_bugs.py::test_the_fix_passes[Seats-0.3]",
        "tests/testing/test_classic_bugs.py::test_the_fix_passes[Seats-10]",
        "tests/testing/test_classic_bugs.py::test_writes_to_different_rows_are_not_called_a_race",
    ),
)

ASYNCPG_IS_REDIRECTED = Difference(
    "asyncpg reaches the simulated database from any address, as psycopg does",
    "0.13.0 refused its connections in `palm reproduce` and `palm check`, although PostgreSQL is simulated there.",
    ("tests/check/test_setup.py::test_only_the_setup_may_connect_and_only_to_its_own_database[other_database]",),
)
INVALID_INPUT_IS_SAMPLED = Difference(
    "up to three different refusals of an endpoint are replayed although they look like invalid input",
    "0.14.0 replayed none, and so passed an application that oversold its last seat if it had cached the count.",
    (
        "tests/testing/suite_check/test_last_seat.py::test_refusal_is_overlapped_only_if_the_write_may_have_caused_it",
        (
            "tests/testing/suite_check/test_last_seat.py::"
            "test_refusal_that_looks_like_invalid_input_is_counted_and_replayed_on_request"
        ),
    ),
)

MISSING_COLUMN_IS_REPORTED = Difference(
    "a CSV file that lacks a column gets a warning",
    "0.14.0 silently gave a field its default if a later file had renamed its column. A join that reads different "
    "files with one glob now logs that warning too, and keeps its rows.",
    ("tests/manual/test_recipes.py::test_beam_recipes_agree_with_duckdb_on_many_rows_with_skewed_keys",),
)

STRICT_FIELD_REFUSES_FLOAT = Difference(
    "a strict field refuses a file's whole float",
    "0.15.0 alone let `2.0` in a file fill a strict pydantic integer, so a job that checked a feed against its "
    "contract silently passed such rows. They now fail, and can be retried.",
    tuple(
        f"tests/connectors/test_exports.py::test_whole_float_fills_an_int_only_in_a_file[{kind}-strict]"
        for kind in ("ordinary", "direct")
    ),
)

ACCEPTED = (
    STRICT_FIELD_REFUSES_FLOAT,
    MISSING_COLUMN_IS_REPORTED,
    INVALID_INPUT_IS_SAMPLED,
    ASYNCPG_IS_REDIRECTED,
    SQLITE_BELONGS_TO_ITS_THREAD,
    SCENARIO_TAKES_AN_ORDINARY_SERVICE,
    LARGE_RESULTS_ARE_STREAMED,
    REPORT_COUNTS_REPEATS,
    REAL_RUN_TAKES_ENV,
    EMPTY_FLOATS_STAY_FLOATS,
    LARGE_DIRECT_TABLES,
    ETCD_TIMEOUT_ADVICE,
    DELETES_IN_BULK,
    SNOOZES_TAKE_TURNS,
    ROLLBACK_DROPS_CHECKPOINT,
    FAILED_TIMER_HOLDS_EVENTS,
    ONLY_TIMES_WITHIN_ARE_PREDICTED,
    OUTAGE_IS_NO_SILENCE,
    FINISHES_WORK,
    POLLING_STOPS,
    REDUCER_CAN_POLL,
    BATCH_SERVES_ALL,
    TIMEOUT_IS_NO_DEADLINE,
    ABANDONED_CALLS_END,
    EVERY_CALL_IS_TOLD,
    OWN_TIMEOUT_ENDS_WAIT,
    WAITING_GENERATOR_CONTINUES,
    IDLE_TASK_GROUP_ENDS,
    DRAINING_LEADER_KEEPS_STORE,
    SLOW_LINK_KEEPS_PRIMARY,
    CHILD_CLEANS_UP,
    IDLE_GENERATOR_ENDS,
    POISON_IS_DEAD_LETTERED,
    REDUCER_FAILS_KEY,
    UNSENT_IS_DEFINITE,
    MANY_FUNCTIONS,
    CHECKED_NEEDS_EVIDENCE,
    NEIGHBOUR_DECIDES_NO_FATE,
    TASK_IS_NO_JOB,
    PACKAGED_ETCD_IS_USED,
    LIBRARY_WRITE_IS_A_NOTE,
    ERRORS_APPEAR_AT_ONCE,
    UNAUTHORIZED_HAS_A_CHALLENGE,
    DETAILS_ARE_LIKE_RESULTS,
    FINISH_MAY_YIELD,
    OLD_TIMES_KEEP_THEIR_INSTANT,
    PARQUET_KEEPS_VALUES,
    RECEIVED_FAILURE_IS_NO_WARNING,
)
