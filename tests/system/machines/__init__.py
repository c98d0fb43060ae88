"""The package on booted machines: `make machines`."""
