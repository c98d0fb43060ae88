"""Benchmarks beside other programs. `docs/measured.md` has their commands and results."""
