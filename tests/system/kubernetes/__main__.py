"""Test the manifests on a real Kubernetes with three nodes. `make kubernetes` runs this as root.

The cluster runs in its own namespaces and has no route to the outside. Its processes and mounts disappear
with this process. Its directory is removed on exit, except after SIGKILL.
"""

from __future__ import annotations

import argparse
import os
import signal
import sys
import time
from pathlib import Path

from tests.support.bare_debian import check_root_on_debian, stop
from tests.system.containers.scenarios import run_scenario, summarize
from tests.system.kubernetes.programs import provide_programs
from tests.system.kubernetes.sandbox import print_component_logs, run_cluster


def main() -> int:
    parser = argparse.ArgumentParser(prog="python3 -m tests.system.kubernetes", description=__doc__)
    parser.add_argument("archive", type=Path, help="the image that `make image` builds")
    parser.add_argument(
        "--keep", action="store_true", help="run no checks, and keep the cluster running until Ctrl-C"
    )
    args = parser.parse_args()
    if not args.archive.is_file():
        parser.error(f"{args.archive} does not exist. Build it with `make image`.")
    check_root_on_debian()
    os.umask(0o022)
    for number in (signal.SIGTERM, signal.SIGHUP, signal.SIGINT):
        signal.signal(number, stop)
    programs, began = provide_programs(), time.monotonic()
    with run_cluster(args.archive, programs) as work:
        print(f"The cluster started in {time.monotonic() - began:.0f} s.", flush=True)
        if args.keep:
            print(f"Use it with `{work}/enter kubectl get nodes`, and stop it with Ctrl-C.", flush=True)
            os.wait()  # returns only if the cluster fails
            print_component_logs(work)
            return 1
        return 0 if check_all(work) else 1


def check_all(work: Path) -> bool:
    # These modules need what `provide_programs` installs.
    from tests.system.kubernetes.claim_checks import ClaimChecks
    from tests.system.kubernetes.csi_checks import DriverInstallationChecks, RestartChecks, SharingChecks
    from tests.system.kubernetes.kubectl import print_pod_logs
    from tests.system.kubernetes.store_checks import EvictionChecks, InstallationChecks

    def print_logs() -> None:
        print_component_logs(work)
        print_pod_logs()

    outcomes = []
    for kind in (
        InstallationChecks,
        EvictionChecks,
        DriverInstallationChecks,
        SharingChecks,
        ClaimChecks,
        RestartChecks,
    ):
        # All scenarios share one cluster, whose state is unknown after a failure.
        outcomes += run_scenario(kind(work), print_logs, is_blocked=not all(outcomes))
    return summarize(outcomes)


if __name__ == "__main__":
    sys.exit(main())
