"""Seeds of the full-cluster simulation that have found bugs.

`make soak` replays them first, and `python -m tests.search.recorded_seeds` replays them alone.
"""

from __future__ import annotations

from tests.support.simulation.recorded_bug import RecordedBug

REGRESSION_SEEDS: dict[int, RecordedBug] = {
    12: RecordedBug(
        "A clone got no owner, because its takeover did not search for a shared run that had moved.",
        ("takeover_does_not_locate_moved_runs",),
    ),
    15: RecordedBug(
        "A client's chunk was sealed at a length that too few members had, so its repair never finished.",
        ("client_chunk_sealed_at_unreadable_length",),
    ),
    16: RecordedBug(
        "A chunk that one member had never received stayed open for as long as its client was connected.",
        ("chunk_stays_open_without_a_member",),
    ),
    1: RecordedBug(
        "A node did not restart when a sector of its vote file was unreadable.",
        ("raft_unreadable_vote_prevents_start",),
    ),
    451561132: RecordedBug(
        "A chunk was sealed below the end of a run, at the length of a disk that had lost a write.",
        ("run_ends_where_a_member_says",),
    ),
    955656876: RecordedBug(
        "A clone searched for its parent's chunks too slowly to keep track of the fragments that moved.",
        ("foreign_search_pauses_after_each_page",),
    ),
    4: RecordedBug(
        "The status allowed stopping and removing a node whose suspect disk had the last copy of a chunk.",
        ("suspect_disk_has_no_last_copy",),
    ),
    8: RecordedBug(
        "The status ignored a last copy on a suspect disk, and trusted a report that an owner had sent "
        "before it learned of a node's return.",
        ("suspect_disk_has_no_last_copy", "report_from_before_a_return_is_trusted"),
    ),
    631030793: RecordedBug(
        "A takeover kept an erasure-coded append that only one disk had, so the status reported lost data.",
        ("takeover_keeps_what_nobody_can_read",),
    ),
    632154402: RecordedBug(
        "A disk that had lost a journal fragment's header reported no fragment, so the chunk was sealed as "
        "empty.",
        ("lost_header_not_noticed",),
    ),
    10000: RecordedBug(
        "A scrub reported a fragment as damaged while its seal was being written to a slow disk.",
        ("fragment_damaged_by_its_own_seal",),
    ),
    2: RecordedBug(
        "A disk whose first listing failed was retried after all other disks, and the status understated "
        "the redundancy meanwhile.",
        ("unverified_disk_waits_for_all_others",),
    ),
    57: RecordedBug(
        "The oracle expected exact reports while a slow link made one of three voters appear offline.",
        ("oracle_ignores_slow_links",),
    ),
    918708044: RecordedBug(
        "An older copy of one disk made the source's takeover seal a chunk before the head of a new clone.",
        ("seal_cuts_off_a_clones_head",),
    ),
}
"""These seeds run without outages, `settings.RELAYED` and `settings.RETIRING`."""

RETIRING_SEEDS: dict[int, RecordedBug] = {
    4: RecordedBug(
        "The oracle missed a fragment that was repaired onto a node just before the node was stopped.",
        ("oracle_misses_state_before_stop", "oracle_misses_state_before_restart"),
    ),
    593: RecordedBug(
        "The oracle expected exact reports while connection resets kept a new owner from listing a disk.",
        ("oracle_ignores_connection_resets",),
    ),
    902276593: RecordedBug(
        "An owner repacked the same small values forever, because their padding counted as reclaimable.",
        ("stripe_padding_counts_as_gain",),
    ),
}
"""These seeds run with `settings.RETIRING`."""

SPACE_SEEDS: dict[int, RecordedBug] = {
    18: RecordedBug(
        "After a canceled drain, writes failed until rebalancing had relieved the other disks.",
        ("full_disks_refuse_before_rebalancing",),
    ),
    80: RecordedBug(
        "Under a rolling snapshot, the overridden bytes of a device filled the disk.",
        ("retained_bases_are_never_merged",),
    ),
    88: RecordedBug("A clone froze its source's garbage, and later puts failed.", ("clone_freezes_garbage",)),
    2011: RecordedBug(
        "Rebalancing took minutes, because a small volume moved only its share of the excess every 30 s.",
        ("rebalancing_has_no_follow_up", "hibernation_ends_rebalancing"),
    ),
    2049: RecordedBug(
        "Two bases asked one clone forever, because each question replaced the answer to the other.",
        ("question_replaces_another_answer",),
    ),
    160578621: RecordedBug(
        "On unequal disks, rebalancing forever moved the journal chunk that had recorded its last move.",
        ("rebalancing_chases_its_journal",),
    ),
}
"""These seeds run with `--space`."""
