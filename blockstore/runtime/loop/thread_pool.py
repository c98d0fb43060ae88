"""A small thread pool that wakes exactly one thread per job.

`queue.SimpleQueue` wakes a second thread for each job, which finds nothing and sleeps again. With four
threads that doubles the wake-up cost and adds GIL contention. Here each thread sleeps on its own lock. The
most recently idle thread wakes first, because its data is still in the CPU cache. Threads start on demand.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable

from blockstore.runtime.machine.reentrancy import run_inside


class ThreadPool[T]:
    """A thread pool with an unbounded queue. `put` is thread-safe."""

    def __init__(self, do: Callable[[T], object], n_threads_max: int, name: str) -> None:
        """Create a pool whose threads are named `name` and call `do` for each job."""
        self._do, self._n_threads_max, self._name = do, n_threads_max, name
        self._lock = threading.Lock()
        self._jobs: deque[T] = deque()
        self._sleeping: list[threading.Lock] = []
        self._threads: list[threading.Thread] = []
        self._has_ended = False

    def put(self, job: T) -> None:
        """Queue a job, and wake one idle thread or start one if the limit allows."""
        thread: threading.Thread | None = None
        with self._lock:
            self._jobs.append(job)
            sleeper = self._sleeping.pop() if self._sleeping else None
            if sleeper is None and len(self._threads) < self._n_threads_max:
                thread = threading.Thread(target=run_inside, args=(self._work,), name=self._name, daemon=True)
                self._threads.append(thread)
        if sleeper is not None:
            sleeper.release()
        elif thread is not None:
            self._start(thread)

    def requeue(self, job: T) -> None:
        """Requeue a job without waking a thread. Call this only as the last action of `do`."""
        with self._lock:
            self._jobs.append(job)

    def end(self) -> None:
        """Finish all queued jobs and join the threads."""
        with self._lock:
            self._has_ended = True
            sleeping, self._sleeping = self._sleeping, []
        for sleeper in sleeping:
            sleeper.release()
        for thread in self._threads:
            thread.join()

    def _start(self, thread: threading.Thread) -> None:
        """Start a worker thread, or run the queued jobs inline if that is impossible."""
        try:
            thread.start()
        except RuntimeError:  # the interpreter is shutting down and cannot start threads
            with self._lock:
                self._threads.remove(thread)
                jobs, self._jobs = self._jobs, deque()
            for job in jobs:
                self._do(job)

    def _work(self) -> None:
        """Run queued jobs, sleeping when there are none, until the pool ends."""
        wake = threading.Lock()
        wake.acquire()
        while True:
            with self._lock:
                if self._jobs:
                    job = self._jobs.popleft()
                elif self._has_ended:
                    return
                else:
                    self._sleeping.append(wake)
                    job = None
            if job is None:
                wake.acquire()
            else:
                self._do(job)
