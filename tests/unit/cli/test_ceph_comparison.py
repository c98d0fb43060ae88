"""The workloads and the table of the comparison with Ceph."""

from __future__ import annotations

from benchmarks.ceph import format_section, list_workloads


def test_filters_select_from_36_remote_plain_workloads() -> None:
    workloads = list_workloads()
    assert len(set(workloads)) == 36
    assert {(workload.security, workload.client) for workload in workloads} == {("plain", "remote")}
    assert len(list_workloads(["get 4 KiB", "device read 1 MiB ec"])) == 5


def test_table_shows_medians_losses_and_spread() -> None:
    large, small = list_workloads(["get 4 MiB ec(4,2) x16", "put 4 KiB ec(4,2) x16"])
    theirs = {large: [100.0, 90.0, 500.0], small: [1000.0] * 3}
    ours = {large: [200.0, 100.0, 400.0], small: [500.0] * 3}
    page = format_section(theirs, ours, "16.2", 2)
    assert "| 16 | 419 | 839 | 2.00 | 0.25 |" in page
    assert "| 16 | 1,000 | 500 | **0.50** | 1.00 |" in page
    assert "1 of 2 workloads" in " ".join(page.split())


def test_encrypted_workloads_get_their_own_section() -> None:
    rates = {workload: [1.0] for workload in list_workloads(security="tls")}
    assert format_section(rates, rates, "16.2", 2).startswith("## Comparison with Ceph, encrypted")
