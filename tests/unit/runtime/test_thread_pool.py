from __future__ import annotations

import threading
from collections import Counter
from queue import SimpleQueue

import pytest

from blockstore.runtime.loop.thread_pool import ThreadPool
from tests.support.waiting import LIMIT_SECONDS, wait_until

N_WORKERS = 4


def test_each_job_runs_once_with_many_producers() -> None:
    """This includes requeued jobs and jobs that arrive as all workers go to sleep."""
    done, n_producers, n_jobs = SimpleQueue[tuple[int, int]](), 3, 2_000
    again = set[tuple[int, int]]()

    def work(job: tuple[int, int]) -> None:
        if job[1] % 5 == 0 and job not in again:
            again.add(job)
            jobs.requeue(job)
        else:
            done.put(job)

    def produce() -> None:
        producer = producers.get()
        for number in range(n_jobs):
            jobs.put((producer, number))

    jobs = ThreadPool(work, N_WORKERS, "worker")
    producers = SimpleQueue[int]()
    for producer in range(n_producers):
        producers.put(producer)
        threading.Thread(target=produce, daemon=True).start()
    seen = Counter(done.get(timeout=LIMIT_SECONDS) for _ in range(n_producers * n_jobs))
    assert seen == Counter((producer, number) for producer in range(n_producers) for number in range(n_jobs))
    assert 1 <= n_workers("worker") <= N_WORKERS
    jobs.end()
    assert n_workers("worker") == 0


def test_shutdown_finishes_queued_jobs() -> None:
    done = list[int]()
    jobs = ThreadPool(done.append, 1, "one")
    assert n_workers("one") == 0
    for job in range(100):
        jobs.put(job)
    jobs.end()
    assert done == list(range(100))


def test_no_more_threads_than_there_is_work_for() -> None:
    done = SimpleQueue[int]()
    jobs = ThreadPool(done.put, N_WORKERS, "calm")
    for job in range(20):
        jobs.put(job)
        assert done.get(timeout=LIMIT_SECONDS) == job
        # A job that finds the worker still awake starts another.
        wait_until(lambda: jobs._sleeping, poll_seconds=0.001)
    assert n_workers("calm") == 1
    jobs.end()


def test_work_is_done_when_no_thread_can_begin(monkeypatch: pytest.MonkeyPatch) -> None:
    """As at the end of the interpreter, when the store is closed."""

    def refuse(_: threading.Thread) -> None:
        raise RuntimeError("can't create new thread at interpreter shutdown")

    monkeypatch.setattr(threading.Thread, "start", refuse)
    done = list[int]()
    jobs = ThreadPool(done.append, N_WORKERS, "none")
    jobs.put(1)
    jobs.put(2)
    jobs.end()
    assert done == [1, 2]


def n_workers(name: str) -> int:
    return sum(thread.name == name for thread in threading.enumerate())
