"""Tests that take too long for CI. Run them with `make test-long`."""
