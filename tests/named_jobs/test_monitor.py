"""`Monitor` wakes a thread once its condition is true, and leaves the others asleep."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor

from palm.named_jobs.monitor import Monitor

TIMEOUT_S = 60


def test_threads_take_turns_although_they_notify_first_and_wait_with_the_lock_held_twice():
    monitor, order = Monitor(), []

    def take_turns(number):
        with monitor, monitor:
            for _ in range(200):
                assert monitor.wait_for(lambda: len(order) % 4 == number, TIMEOUT_S)
                with monitor:
                    monitor.notify_all()
                order.append(number)

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(take_turns, range(4), timeout=TIMEOUT_S / 2))

    assert order == [0, 1, 2, 3] * 200


def test_thread_sleeps_through_changes_that_do_not_concern_it():
    monitor, is_waiting, changes, evaluated_by = Monitor(), threading.Event(), [], []

    def is_done():
        evaluated_by.append(threading.current_thread())
        is_waiting.set()
        return len(changes) == 100

    def wait():
        with monitor:
            monitor.wait_for(is_done, TIMEOUT_S)

    (waiter := threading.Thread(target=wait)).start()
    is_waiting.wait(TIMEOUT_S)
    for change in range(100):
        with monitor:
            changes.append(change)
            monitor.notify_all()
    waiter.join(TIMEOUT_S / 2)

    assert not waiter.is_alive() and evaluated_by.count(waiter) <= 3


def test_wait_returns_false_after_its_timeout():
    with (monitor := Monitor()):
        assert not monitor.wait_for(lambda: False, 0.001)
