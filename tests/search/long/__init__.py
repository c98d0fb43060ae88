"""Tests that take too long for CI. Run them with `python -m pytest -s tests/search/long`."""
