"""Compare large puts and gets of a remote client with and without TLS, in alternating rounds."""

from __future__ import annotations

import statistics
from dataclasses import replace

from benchmarks import remote_rates
from benchmarks.markdown import paragraph, spread, table
from blockstore.ids import MiB
from blockstore_cli.bench.command import BUCKETS, BenchScenario, Rates

ROUNDS, SECONDS = 3, 2
WORKLOADS = [
    BenchScenario(operation, policy, 4 * MiB, 16) for operation in ("get", "put") for policy in BUCKETS
]


def measure(rounds: int = ROUNDS, seconds: float = SECONDS) -> str:
    rates: Rates = {}
    for _ in range(rounds):
        for security in ("tls", "plain"):
            workloads = [replace(workload, security=security) for workload in WORKLOADS]
            results = remote_rates.measure_round(workloads, security, seconds)
            for workload, rate in zip(workloads, results, strict=True):
                rates.setdefault(workload, []).append(rate)
    rows = []
    for workload in WORKLOADS:
        cells, scale = remote_rates.describe(workload)
        tls, plain = rates[replace(workload, security="tls")], rates[workload]
        cells += [spread((rate * scale for rate in side), ",.0f") for side in (tls, plain)]
        rows.append([*cells, f"{statistics.median(tls) / statistics.median(plain):.2f}"])
    method = f"""To show the cost of TLS, new clusters with and without it take turns, in {rounds} rounds of
        {seconds:g} s per workload. Puts create new objects here. Command: `python -m benchmarks.tls_cost`."""
    return (
        f"{paragraph(method)}\n\n{table(['Workload', 'Policy', 'In flight', 'TLS', 'Plain', 'Ratio'], rows)}"
    )


if __name__ == "__main__":
    print(measure())
