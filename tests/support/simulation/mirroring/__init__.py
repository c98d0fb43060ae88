"""Seeded simulation of a mirrored volume in two clusters."""
