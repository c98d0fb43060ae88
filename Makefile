# Targets install what they need, so `make demo` and `make test` work in a fresh clone with Python 3.15 or newer.
# Without such a Python, they install one with micromamba.

# Use the interpreter's real path, because tests that switch users cannot follow a link in a private directory.
PYTHON ?= $(shell for python in python3.15 python3; do \
  $$python -c 'import os, sys; assert sys.version_info >= (3, 15); print(os.path.realpath(sys.executable))' 2>/dev/null && exit; \
  done; echo .venv-python/bin/python3)
VENV := .venv
BIN := $(VENV)/bin
MINUTES ?= 60
# Tests run earlier releases, which need Python 3.11, 3.12 or 3.13.
RELEASED_PYTHON ?= /usr/bin/python3
# Skip byte-compiling at installation, because most installed modules are never imported.
QUICKLY := --quiet --disable-pip-version-check --no-compile
.DEFAULT_GOAL := help
# The targets start hundreds of processes. Without cached bytecode, compiling takes half of their startup time.
unexport PYTHONDONTWRITEBYTECODE
# The searches also use the S3 servers that the gate installs.
mutants test-long: export PATH := $(PATH):$(CURDIR)/.venv-seaweedfs/only:$(CURDIR)/.venv-minio-server/only
.PHONY: help demo test test-area test-gate stress release-check test-integration test-extended test-all test-system test-long coverage lint types unit lowest newcomer machines install-programs programs bench cost flow chaos endurance endurance-short mutants soak benchmarks docs reference wheel deb image containers smb mpi nfs kubernetes radosgw clean

help:
	@echo "make demo         Start six local nodes, store files, kill a node and verify the data"
	@echo "make test         Run ruff, mypy, and the unit and smoke tests"
	@echo "make test-area    Run the tests of one area before a commit (AREA=s3, trees, backup, ...)"
	@echo "make test-gate    Run the regression tests, and the tests that mutants and invariants name"
	@echo "make test-integration  Run the other tests of the API, real processes, mounts and simulations"
	@echo "make test-extended  Run the slower of those tests, the tests of tools and the remaining API variants"
	@echo "make test-all     Run test, test-gate, test-integration and test-extended"
	@echo "make stress       Repeat a test beside two busy loops until it fails (TEST=..., RUNS=...)"
	@echo "make release-check  Run the long steps of the release checklist in a fresh clone (root on Debian)"
	@echo "make test-system  Run lowest, newcomer, machines, programs, containers, smb, mpi, nfs, kubernetes and radosgw (root on Debian)"
	@echo "make test-long    Run the tests at full scale, which take hours (root)"
	@echo "make coverage     Measure line and branch coverage of test-all"
	@echo "make lint         Run ruff's linter and format check"
	@echo "make types        Run mypy in strict mode"
	@echo "make unit         Run only the unit tests"
	@echo "make lowest       Test with the oldest supported dependencies"
	@echo "make newcomer     Run the README and the quickstart on a fresh Debian (root on Debian)"
	@echo "make machines     Install, reboot and upgrade the package on three machines (root on Debian)"
	@echo "make programs     Test with pandas, PyTorch, S3 and NBD clients and a browser (downloads 4 GB)"
	@echo "make containers   Test the container image with runc (root)"
	@echo "make smb          Test SMB shares with Samba and smbtorture (root)"
	@echo "make mpi          Test MPI-IO and parallel HDF5 on three mounts (root, micromamba)"
	@echo "make nfs          Test NFS shares with Debian's kernel under qemu (Debian for amd64)"
	@echo "make kubernetes   Test the manifests and the CSI driver on Kubernetes (root; KEEP=1 only starts the cluster)"
	@echo "make radosgw      Test backups, locks, archives and imports with Ceph's S3 gateway"
	@echo "make chaos        Kill and freeze nodes under load, then verify every acknowledged write"
	@echo "make endurance    Run real programs for an hour on a full cluster with modest hardware (root; SEED=..., ENCRYPT=1)"
	@echo "make endurance-short  Run the same test for a few minutes, with a fixed seed (root)"
	@echo "make mutants      Run mutation testing (JOBS=2, SEED=..., CHANGED=REV)"
	@echo "make soak         Replay the recorded seeds, then search with new ones (MINUTES=60, SEED=...)"
	@echo "make bench        Measure the throughput of buckets and block devices"
	@echo "make cost         Count the work per operation, and compare it with the last release (or COMMIT=...)"
	@echo "make flow         Measure transfers over slow links and disks (root; CASES=... selects by name or glob)"
	@echo "make benchmarks   Run the benchmarks and write docs/reference/benchmarks.md, or print SECTIONS=... (root, quiet machine)"
	@echo "make docs         Build the manual into build/site/"
	@echo "make wheel        Build the wheel into dist/"
	@echo "make deb          Build the Debian package into dist/ (micromamba)"
	@echo "make image        Build the container image into dist/ (Debian 12; DEB=... selects a package)"
	@echo "make clean        Remove all build output and virtual environments"

demo: $(VENV)/installed
	@$(BIN)/blockstore demo

bench: $(VENV)/installed
	@$(BIN)/blockstore bench

benchmarks: $(VENV)-benchmarks/installed
	@$(VENV)-benchmarks/bin/python -m benchmarks \
	  $(if $(SECTIONS),$(addprefix --only ,$(SECTIONS)),--output docs/reference/benchmarks.md)

cost: $(VENV)/installed
	@$(BIN)/python -m benchmarks.cost $(COMMIT)
	@$(BIN)/python -m benchmarks.mounts.workday
	@$(BIN)/python -m benchmarks.directories --counts

flow: $(VENV)/installed
	@set -f; $(BIN)/python -m benchmarks.flow $(CASES)

chaos: $(VENV)/installed
	@$(BIN)/python -m chaos

endurance: $(VENV)/installed-programs
	@$(BIN)/python -m chaos.endurance $(if $(SEED),--seed $(SEED)) $(if $(ENCRYPT),--encrypt)

endurance-short: $(VENV)/installed-programs
	@$(BIN)/python -m chaos.endurance --short --seed 1

mutants: $(VENV)/installed-dev
	@$(BIN)/python -m tests.search.mutants $(if $(JOBS),--jobs $(JOBS)) $(if $(SEED),--seed $(SEED)) \
	  $(if $(CHANGED),--changed $(CHANGED))

soak: $(VENV)/installed-dev
	@$(BIN)/python -m tests.search.soak --minutes $(MINUTES) $(if $(SEED),--seed $(SEED))

# --- tests: tests/support/tiers.py decides which target runs a test (CONTRIBUTING.md)

# A fixed hash seed keeps the iteration order of sets constant, which makes seeded tests reproducible.
PYTEST := PYTHONHASHSEED=0 $(BIN)/python -m pytest
REPORTS := build/reports
# Each target lists its failures, its skips and its most expensive files, and keeps the evidence of failures.
REPORT = -rfEs --cpu-report=$(REPORTS)/$@.txt --junitxml=$(REPORTS)/$@.xml --evidence=$(REPORTS)/$@
# Tests that use stores and daemons often wait for I/O, so three workers keep two cores busy.
WORKERS := 3
# Tests of real processes also wait for elections and leases.
test-gate test-integration test-extended: WORKERS := 4
PARALLEL = --numprocesses $(WORKERS) --dist loadfile --no-loadscope-reorder --max-worker-restart 0

test: lint types
	@echo "== pytest: smoke and unit"
	@$(PYTEST) $(PARALLEL) $(REPORT) --tier=fast

AREA_FOLDERS = $(wildcard $(foreach folder,integration api unit,tests/$(folder)/$(AREA)/))
test-area: $(VENV)/installed-dev
	@[ -n "$(AREA)" ] && [ -n "$(AREA_FOLDERS)" ] || { \
	  echo "Set AREA to one of: $(filter-out __pycache__,$(sort $(notdir $(patsubst %/,%,$(dir \
	    $(wildcard $(foreach folder,integration api unit,tests/$(folder)/*/__init__.py)))))))" >&2; exit 64; }
	@$(PYTEST) $(PARALLEL) $(REPORT) --tier=fast --tier=gate --tier=integration $(AREA_FOLDERS)

test-gate: $(VENV)/installed-dev
	@echo "== pytest: regression, repository, and the tests that mutants and invariants name"
	@$(PYTEST) $(PARALLEL) $(REPORT) --tier=gate

test-integration: $(VENV)/installed-dev
	@echo "== pytest: the rest of integration and api"
	@$(PYTEST) $(PARALLEL) $(REPORT) --tier=integration

test-extended: $(VENV)/installed-dev
	@echo "== pytest: extended, and the remaining API variants"
	@$(PYTEST) $(PARALLEL) $(REPORT) --tier=extended

test-area test-gate test-integration test-extended test-long stress coverage mutants: .venv-released/installed

test-all: test test-gate test-integration test-extended

stress: $(VENV)/installed-dev
	@[ -n '$(TEST)' ] || { echo "Set TEST to a test's file or ID." >&2; exit 64; }
	@set -f; .ci/stress $(or $(RUNS),0) env $(PYTEST) --exitfirst $(REPORT) $(TEST)

release-check:
	@.ci/release-check

test-long: install-programs
	@echo "== pytest: long"
	@$(PYTEST) --numprocesses 2 --dist loadfile --no-loadscope-reorder $(REPORT) -vv \
	  -p tests.support.resumable_run --resume=long tests/search/long

# Coverage measurement slows the tests and may cause timeouts, so the report is written even if a test fails.
coverage: $(VENV)/installed-dev
	@rm -rf build/coverage && mkdir -p build/coverage
	@PYTHONHASHSEED=0 $(BIN)/coverage run -m pytest $(PARALLEL) tests/extended tests/integration tests/regression tests/smoke tests/api tests/unit; status=$$?; \
	  $(BIN)/coverage combine --quiet && $(BIN)/coverage html --quiet && $(BIN)/coverage report && \
	  echo "open build/coverage/html/index.html" && exit $$status

test-system: lowest newcomer machines programs containers smb mpi nfs kubernetes radosgw

lint: $(VENV)/installed-dev
	@echo "== ruff check"
	@$(BIN)/ruff check --quiet .
	@echo "== ruff format --check"
	@$(BIN)/ruff format --check --quiet .

types: $(VENV)/installed-dev
	@echo "== mypy --strict"
	@$(BIN)/mypy --no-error-summary

unit: $(VENV)/installed-dev
	@$(PYTEST) $(PARALLEL) $(REPORT) tests/unit

# Exercise each dependency and a small cluster.
lowest: $(VENV)-lowest/installed
	@echo "== pytest with the oldest dependencies"
	@PYTHONHASHSEED=0 $(VENV)-lowest/bin/python -m pytest --numprocesses 2 --dist loadfile $(REPORT) \
	  tests/unit/cli/test_main.py tests/unit/codec tests/unit/schedules/test_slots.py \
	  tests/api/backup/test_s3_*.py tests/api/csi/test_server.py \
	  tests/api/fsspec/test_fsspec.py tests/system/libraries/test_file_objects.py \
	  tests/api/fsspec/test_fsspec_patterns.py tests/api/fsspec/test_fsspec_moving.py tests/api/fsspec/test_fsspec_metadata.py \
	  tests/api/fsspec/test_fsspec_safety.py tests/extended/fsspec/test_fsspec_differential.py \
	  tests/smoke
	@cmp -s $(VENV)-lowest/constraints.txt .ci/lowest.txt || \
	  echo "To spare the gate this step, commit: cp $(VENV)-lowest/constraints.txt .ci/lowest.txt"

install-programs: $(VENV)/installed-programs $(VENV)-clients/installed $(if $(shell command -v npm),$(VENV)-node/installed)
install-programs: $(if $(shell command -v micromamba),.venv-tofu/installed)

programs: install-programs docs
	@echo "== pytest with large libraries, clients of S3 and NBD, and a browser"
	@$(PYTEST) --numprocesses 2 --dist loadfile $(REPORT) --ignore tests/system/smb --ignore tests/system/mpi tests/system

smb: $(VENV)/installed-dev
	@echo "== pytest with Samba"
	@$(PYTEST) $(REPORT) tests/system/smb

mpi: $(VENV)/installed-dev .venv-mpi/installed
	@echo "== pytest with MPI-IO and parallel HDF5"
	@$(PYTEST) $(REPORT) tests/system/mpi

radosgw: $(VENV)/installed-dev
	@echo "== pytest with Ceph's S3 gateway"
	@$(PYTEST) $(REPORT) --tier=radosgw

newcomer: | $(BIN)/python
	@$(BIN)/python -m tests.system.newcomer

machines: $(VENV)/installed
	@$(BIN)/python -m tests.system.machines

docs: $(VENV)/installed-docs
	@PATH="$(abspath $(BIN)):$$PATH" NO_MKDOCS_2_WARNING=1 $(BIN)/python -m mkdocs build --strict
	@echo "Open build/site/index.html. For search, serve it: python3 -m http.server --bind 127.0.0.1 -d build/site"

reference: docs

wheel: | $(BIN)/python
	@$(BIN)/python -m pip wheel --quiet --no-deps --wheel-dir dist .

deb:
	@packaging/build-deb dist

image: $(if $(DEB),,deb) | $(BIN)/python
	@$(BIN)/python packaging/container/build_image.py $(or $(DEB),dist/blockstore-node_*.deb) dist/blockstore-image.tar

containers: image $(VENV)/installed-dev
	@$(BIN)/python -m tests.system.containers dist/blockstore-image.tar

nfs: $(VENV)/installed
	@$(BIN)/python -m tests.system.nfs

kubernetes: image $(VENV)/installed-dev
	@$(BIN)/python -m tests.system.kubernetes dist/blockstore-image.tar $(if $(KEEP),--keep)

# --- setup: stamp files trigger a reinstallation when pyproject.toml changes

$(VENV)/installed: pyproject.toml | $(BIN)/python
	@echo "== installing blockstore into $(VENV)"
	@$(BIN)/python -m pip install $(QUICKLY) --editable .
	@touch $@

# The network partition tests create namespaces with `ip`. They are skipped without root, so only root needs it.
$(VENV)/installed-dev: pyproject.toml | $(BIN)/python
	@if [ "$$(id -u)" = 0 ] && command -v apt-get >/dev/null && ! command -v ip >/dev/null; then \
	  echo "== installing iproute2"; \
	  { apt-get update -qq && DEBIAN_FRONTEND=noninteractive apt-get install -y -qq iproute2 >/dev/null; } \
	    || echo "iproute2 could not be installed: the network partition tests will be skipped." >&2; \
	fi
	@echo "== installing blockstore and its development tools into $(VENV)"
	@$(BIN)/python -m pip install $(QUICKLY) --editable '.[dev]'
	@touch $(VENV)/installed $@

$(VENV)/installed-programs: $(VENV)/installed-dev
	@echo "== installing programs to test with into $(VENV)"
	@$(BIN)/python -m pip install $(QUICKLY) --editable '.[dev,programs]'
	@touch $@

$(VENV)/installed-docs: pyproject.toml | $(BIN)/python
	@echo "== installing MkDocs into $(VENV)"
	@$(BIN)/python -m pip install $(QUICKLY) --editable '.[docs]'
	@touch $@

# LitData needs torchvision, whose build on PyPI makes `import lightning` fail beside a CPU build of PyTorch. The
# benchmarks therefore do not share their packages with the tests.
$(VENV)-benchmarks/installed: pyproject.toml | $(BIN)/python
	@echo "== installing blockstore, PyTorch, LitData, LMDB and WebDataset into $(@D)"
	@$(BIN)/python -m venv --clear $(@D)
	@$(@D)/bin/python -m pip install $(QUICKLY) --editable '.[dev,programs,benchmarks]'
	@touch $@

$(VENV)-clients/installed: tests/system/s3/requirements.txt | $(BIN)/python
	@echo "== installing S3 clients into $(VENV)-clients"
	@$(BIN)/python -m venv --clear --without-pip $(VENV)-clients
	@$(BIN)/python -m pip --python $(VENV)-clients/bin/python install $(QUICKLY) --requirement $<
	@touch $@

.venv-released/installed: tests/support/processes/released_requirements.txt | $(BIN)/python
	@$(RELEASED_PYTHON) -c 'import sys; sys.exit(not (3, 11) <= sys.version_info < (3, 14))' || { \
	  echo "Earlier releases need Python 3.11 to 3.13. Select it with: make RELEASED_PYTHON=/path/to/python3" >&2; exit 1; }
	@echo "== installing the dependencies of earlier releases into $(@D)"
	@$(RELEASED_PYTHON) -m venv --clear --without-pip $(@D)
	@$(BIN)/python -m pip --python $(@D)/bin/python install $(QUICKLY) --requirement $<
	@touch $@

$(VENV)-node/installed: tests/system/s3/package.json
	@echo "== installing the AWS SDK for JavaScript into $(VENV)-node"
	@rm -rf $(VENV)-node && mkdir $(VENV)-node && cp $< $(VENV)-node/
	@npm install --prefix $(VENV)-node --no-package-lock --ignore-scripts --no-audit --no-fund --loglevel=error
	@touch $@

$(VENV)-lowest/installed: pyproject.toml | $(BIN)/python
	@echo "== installing the oldest dependencies into $(VENV)-lowest"
	@$(BIN)/python -m venv --clear $(VENV)-lowest
	@$(BIN)/python -m tests.system.lowest >$(VENV)-lowest/constraints.txt
	@$(VENV)-lowest/bin/python -m pip install $(QUICKLY) --constraint $(VENV)-lowest/constraints.txt --editable '.[dev]' \
	  pandas pyarrow
	@touch $@

.venv-python/bin/python3:
	@command -v micromamba >/dev/null || { \
	  echo "blockstore needs Python 3.15 or newer. Install it or micromamba, or run: make PYTHON=/path/to/python3" >&2; exit 1; }
	@echo "== installing Python 3.15 into .venv-python"
	@packaging/install-python .venv-python

# The ranks have their own Python, so this folder does not depend on VENV.
.venv-mpi/installed:
	@command -v micromamba >/dev/null || { echo "This target needs micromamba on the PATH." >&2; exit 1; }
	@echo "== installing MPICH, mpi4py and h5py into $(@D)"
	@rm -rf $(@D)
	@micromamba create --quiet --yes --prefix $(abspath $(@D)) --override-channels --channel conda-forge \
	  'mpich>=5' mpi4py 'h5py=*=mpi_mpich*' >/dev/null
	@touch $@

.venv-tofu/installed:
	@echo "== installing OpenTofu and Terraform's AWS provider into $(@D)"
	@rm -rf $(@D)
	@micromamba create --quiet --yes --prefix $(abspath $(@D)) --override-channels --channel conda-forge \
	  'opentofu>=1.11' 'terraform-provider-aws>=6' >/dev/null
	@touch $@

$(BIN)/python: | $(filter .venv-python/%,$(PYTHON))
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 15))' || { \
	  echo "blockstore needs Python 3.15 or newer. Select it with: make PYTHON=/path/to/python3" >&2; exit 1; }
	@$(PYTHON) -c 'import ensurepip, venv' 2>/dev/null || { \
	  if [ "$$(id -u)" = 0 ] && command -v apt-get >/dev/null; then \
	    echo "== installing python3-venv"; \
	    apt-get update -qq && DEBIAN_FRONTEND=noninteractive apt-get install -y -qq python3-venv >/dev/null; \
	  else \
	    echo "Python's venv module is missing; install it (Debian: apt-get install python3-venv) and run make again." >&2; \
	    exit 1; \
	  fi; }
	@echo "== creating $(VENV)"
	@$(PYTHON) -m venv $(VENV)

clean:
	rm -rf $(VENV) $(VENV)-* dist build .mypy_cache .ruff_cache .pytest_cache .hypothesis .cache
