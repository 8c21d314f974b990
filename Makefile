# Needs Python 3.11 or newer; everything else is installed into .venv.

PYTHON ?= python3
VENV := .venv
BIN := $(VENV)/bin
OUT ?= out/demo
ROUNDS ?= 100
# This version has no wheels for Python 3.15; pass a newer one there.
TORCH ?= 2.13.0
# An additional index for PyTorch. https://download.pytorch.org/whl/cpu has the small CPU builds.
TORCH_INDEX ?=
FROM_TORCH_INDEX := $(addprefix --extra-index-url ,$(TORCH_INDEX))
FLWR ?= 1.42.0
NVFLARE ?= 2.9.0
# The tested versions of all packages except PyTorch. make CONSTRAINTS= installs the newest ones.
CONSTRAINTS ?= constraints.txt
INSTALL := -m pip install --quiet $(addprefix --constraint ,$(CONSTRAINTS))
TESTS ?= tests
SEEDS ?= 20000
COMMIT ?= HEAD
# Many long tests wait for other processes, so they use more workers than CI has cores.
LONG_WORKERS ?= 4
# Buf publishes its program on npm. Pass BUF=buf if you have installed it another way.
BUF ?= npx --yes @bufbuild/buf@1.75.0
SOURCES := pyproject.toml $(CONSTRAINTS) $(wildcard proto/*.py proto/comlad/v1/*.proto)

# The markers of the tests that have their own targets.
ORDINARY := not (torch or docker or examples or flower or nvflare or installers or platforms)
QUICK_PYTEST := $(BIN)/pytest --quiet -m "not long and $(ORDINARY)" -p support.progress
# The first three of the four parts of make test. All four should take about the same time.
QUICK_common := tests/common
QUICK_integration := tests/integration
QUICK_lab := tests/cli tests/docs
# The long tests of these paths run for every change. They cover the round, the byte counts, the
# defenses, authorization, recovery and deployment.
CENTRAL := tests/common/ tests/server/ tests/device/ tests/deploy/ \
  $(patsubst %,tests/integration/test_%.py,bytes bytes_in_faults compression default_defense \
    default_accuracy faults filter_attacks five_hosts hostile_peers identity invitations multi_host \
    operations parity plugin quorum resume revocation)
# The exceptions, whose long tests need a second environment or a Slurm cluster, or set up new SSH
# hosts for each variation of the runs in test_hosts_acceptance.py.
NOT_CENTRAL := tests/server/audit/test_verifier.py tests/integration/installation/test_distribution.py \
  tests/integration/installation/test_installation.py tests/integration/multi_host/test_slurm.py tests/deploy/hosts/
TEST_FILES = $(sort $(shell find tests -name 'test_*.py'))
OTHER_FILES = $(filter-out $(addsuffix %,$(CENTRAL)),$(TEST_FILES)) $(NOT_CENTRAL)

.PHONY: help demo cluster-demo docs clean test check format hooks coverage simulate same-results \
  central-test long-test torch-test torch-long-test examples-test flower-test \
  nvflare-test compose-test cluster-test kubernetes-test install-test platforms-test \
  audit-trials check-results proto proto-baseline reference constraints dist install-dev

help:
	@echo "Try comlad"
	@echo "  make demo          compare the accuracy and bytes of seven methods under attack"
	@echo "  make cluster-demo  run a server and ten devices in containers (needs Docker)"
	@echo "  make docs          build the documentation in out/site/html"
	@echo "  make results-NAME  recompute a published study; make results-list names them"
	@echo "  make check-results rerun a random sample of the published runs"
	@echo
	@echo "Change the code"
	@echo "  make test          run the fast tests"
	@echo "  make check         check formatting, lint, types, imports and .proto files"
	@echo "  make format        format the sources"
	@echo "  make reference     regenerate the reference, and the examples in the pages"
	@echo "  make proto         regenerate the protobuf code"
	@echo "  make clean         delete the virtual environments and out/"
	@echo
	@echo "Run the slower tests"
	@echo "  make central-test  parity, byte counts, faults and TLS with real processes"
	@echo "  make long-test     all other tests with many processes or rounds"
	@echo "  make torch-test    neural networks (installs PyTorch)"
	@echo "  make compose-test  the cluster demo (needs Docker)"
	@echo "  make simulate      random faults on a virtual network"
	@echo
	@echo "CONTRIBUTING.md describes the other tests and the maintenance targets."

demo: $(VENV)/.lab
	$(BIN)/comlad demo --out "$(OUT:~/%=$(HOME)/%)" --rounds $(ROUNDS)

# Needs Docker with docker compose or docker-compose 1.29+, but not Python.
cluster-demo:
	deploy/compose/demo.sh

# Each part is a separate pytest run. With thousands of short tests, pytest-xdist would spend about a
# fifth of the time on messages and on collecting all tests in every worker.
test: $(VENV)/.dev
	@echo "Running the quick tests in four parts."
	@$(MAKE) --no-print-directory --keep-going --jobs 4 \
	  quick-common quick-integration quick-lab quick-others
	@echo "All parts passed. CONTRIBUTING.md lists the slower tests, which were not run."

quick-common quick-integration quick-lab: quick-%:
	@$(QUICK_PYTEST) --part=$* $(QUICK_$*)

quick-others:
	@$(QUICK_PYTEST) --part=others \
	  $(addprefix --ignore=,$(QUICK_common) $(QUICK_integration) $(QUICK_lab))

central-test: $(VENV)/.dev
	$(BIN)/pytest -m "long and $(ORDINARY)" -n $(LONG_WORKERS) --dist worksteal \
	  $(CENTRAL) $(addprefix --ignore=,$(NOT_CENTRAL))

long-test: $(VENV)/.dev $(VENV)-oldest/.numpy
	@OLDEST_PYTHON=$(abspath $(VENV)-oldest/bin/python) \
	  $(BIN)/pytest -m "long and $(ORDINARY)" -n $(LONG_WORKERS) --dist worksteal $(OTHER_FILES)

torch-test: $(VENV)/.torch
	$(BIN)/pytest -m "torch and not (long or examples)" -n 2 --dist worksteal

torch-long-test: $(VENV)/.examples
	$(BIN)/pytest -m "torch and (long or examples)" -n 2 --dist worksteal

examples-test: $(VENV)/.examples
	$(BIN)/pytest -m examples tests/integration/examples

# Flower's dependencies conflict with the versions in .venv.
flower-test: $(VENV)-flower/.installed
	$(VENV)-flower/bin/pytest -m flower tests/common/adapters/flower

nvflare-test: $(VENV)-flower/.nvflare
	$(VENV)-flower/bin/pytest -m nvflare tests/common/adapters/nvflare

# .ci/run installs this first, so that concurrent stages do not run pip in the same environment.
install-dev: $(VENV)/.dev

compose-test: $(VENV)/.dev
	$(BIN)/pytest -m docker tests/integration/compose/test_cluster_demo.py

cluster-test: $(VENV)/.torch
	$(BIN)/pytest -m docker tests/deploy \
	  --ignore=tests/integration/compose/test_cluster_demo.py --ignore=tests/integration/multi_host/test_kubernetes_cluster.py

# Needs a cluster and KUBERNETES_LOAD; see CONTRIBUTING.md.
kubernetes-test: $(VENV)/.dev
	$(BIN)/pytest -m docker tests/integration/multi_host/test_kubernetes_cluster.py

# The installers are not pinned, because users have their newest versions.
install-test: $(VENV)/.dev
	$(BIN)/python $(INSTALL) --group installers
	$(BIN)/pytest -m installers tests/integration/installation/test_installers.py

# Needs x86-64 Linux with micromamba, QEMU and Wine. Only one test can use Wine at a time.
platforms-test: $(VENV)/.dev .venv-arm64/.installed .venv-windows/.installed
	$(BIN)/pytest -m platforms tests/integration/platforms

check: $(VENV)/.dev
	$(BIN)/ruff format --check
	$(BIN)/ruff check
	$(BIN)/mypy
	$(BIN)/lint-imports --no-logo
	$(BUF) lint proto
	$(BUF) breaking proto --against proto/baseline.binpb

hooks: $(VENV)/.checks
	$(BIN)/pre-commit install

# Run this at a release, when the protocol version is raised for an incompatible change, and after
# reserving the number and the name of a retired field.
proto-baseline:
	$(BUF) build proto --exclude-source-info --output proto/baseline.binpb

coverage: $(VENV)/.dev
	rm -rf out/coverage
	$(BIN)/coverage run -m pytest -n 2 --dist worksteal $(TESTS)
	$(BIN)/coverage combine --quiet
	$(BIN)/coverage report
	$(BIN)/coverage html --directory out/coverage/html

reference: $(VENV)/.dev
	$(BIN)/python -m docs.site.examples
	$(BIN)/python -m docs.site.reference

# One resolution for all platforms and Python versions. PyTorch and its dependencies are left out,
# because its builds differ between platforms; TORCH above selects its version.
constraints: $(VENV)/.python
	$(BIN)/python -m pip install --quiet uv
	echo "torch; python_version < '3'" | $(BIN)/uv pip compile pyproject.toml --quiet --universal \
	  --python-version 3.11 --extra lab --extra torch --overrides - --no-annotate \
	  $(addprefix --group ,dev checks docs release pretrained) $(if $(UPGRADE),--upgrade) \
	  --custom-compile-command "make constraints" --output-file constraints.txt

dist: $(VENV)/.python
	$(BIN)/python $(INSTALL) --group release
	rm -rf dist
	$(BIN)/python -m build
	$(BIN)/twine check --strict dist/*

# A broken link fails the build. griffe finds the library in PYTHONPATH, without importing it.
docs: $(VENV)/.lab $(VENV)-docs/.installed
	$(BIN)/python docs/site/pages.py out/site
	PYTHONPATH=common:server:lab $(VENV)-docs/bin/zensical build --strict --clean --config-file out/site/zensical.toml
	@! grep -rhoE '<(script|link|img)[^>]*(src|href)="?(https?:)?//[^ >]*' --include='*.html' out/site/html || \
	  { echo "pages must not load external resources"; exit 1; }
	@echo "open out/site/html/index.html"

same-results: $(VENV)/.dev
	PYTHONPATH=tests $(BIN)/python -m tools.same_results $(COMMIT)

simulate: $(VENV)/.dev
	PYTHONPATH=tests $(BIN)/python -m simulator $(if $(SEED),--seed $(SEED),--seeds $(SEEDS)) \
	  $(addprefix --bug ,$(BUG))

audit-trials: $(VENV)/.torch $(VENV)-oldest/.torch
	for trial in "130 --suite pairs" "12 --suite networks" "120 --suite images" \
	  "13 --suite pairs --cpu own" "13 --suite pairs --cpu without-avx2"; do \
	  PYTHONPATH=tests $(BIN)/python -m tools.audit_trials $$trial --python $(VENV)-oldest/bin/python || exit 1; done

check-results: $(VENV)/.torch
	PYTHONPATH=tests $(BIN)/python -m tools.published_runs $(TOPICS) $(addprefix --runs ,$(RUNS)) \
	  $(addprefix --seed ,$(SEED)) $(addprefix --max-seconds ,$(MAX_SECONDS))

# Each study's run.sh names its environment in a comment; see studies/README.md.
results-%: studies/%/run.sh
	@grep -E '^# (Duration|Needs):' $<
	@$(MAKE) --no-print-directory $(VENV)/.$$(sed -n 's/^# Environment: //p' $<)
	PATH="$(abspath $(BIN)):$$PATH" VENV="$(abspath $(VENV))" sh $<

# make uses this rule if there is no such study.
results-%:
	@test $* = list || echo "There is no study named $*. Use one of these:"
	@for recipe in studies/*/run.sh; do \
	  printf '  make results-%-16s%s\n' "$$(basename "$$(dirname $$recipe)")" \
	    "$$(sed -n 's/^# Duration: //p' $$recipe)"; done
	@test $* = list

format: $(VENV)/.dev
	$(BIN)/ruff format
	$(BIN)/ruff check --fix

proto: $(VENV)/.dev
	PATH="$(CURDIR)/$(BIN):$$PATH" $(BIN)/python -m hatchling build --target wheel --hooks-only

clean:
	rm -rf $(VENV) $(VENV)-docs $(VENV)-flower $(VENV)-oldest .venv-arm64 .venv-windows out

# An environment from uv has no pip, and its Python may differ from $(PYTHON).
$(BIN)/pip:
ifneq ($(shell grep -s '^uv =' $(VENV)/pyvenv.cfg),)
	uv pip install --quiet --python $(BIN)/python pip
else
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 11))' || \
	  { echo "$(PYTHON) is not Python 3.11 or newer; try make PYTHON=python3.12"; exit 1; }
	$(PYTHON) -m venv $(VENV)
endif

# uv sync removes the packages that it was not asked for. A missing program repeats its installation.
$(BIN)/pytest $(BIN)/pre-commit $(BIN)/torchrun:

$(VENV)/.python: $(BIN)/pip
	$(BIN)/python -m pip install --quiet --upgrade "pip>=25.1"
	@touch $@

# Installing also generates the protobuf code.
$(VENV)/.lab: $(VENV)/.python $(SOURCES)
	$(BIN)/python $(INSTALL) --editable ".[lab]"
	@touch $@

$(VENV)/.dev: $(VENV)/.lab $(BIN)/pytest
	$(BIN)/python $(INSTALL) --group dev
	@touch $@

$(VENV)/.checks: $(VENV)/.dev $(BIN)/pre-commit
	$(BIN)/python $(INSTALL) --group checks
	@touch $@

$(VENV)/.torch: $(VENV)/.dev $(BIN)/torchrun
	$(BIN)/python $(INSTALL) --group pretrained torch==$(TORCH) $(FROM_TORCH_INDEX)
	@touch $@

$(VENV)/.examples: $(VENV)/.torch
	$(BIN)/python $(INSTALL) --group examples
	@touch $@

$(VENV)-flower/.installed: $(SOURCES)
	$(PYTHON) -m venv $(VENV)-flower
	$(VENV)-flower/bin/python -m pip install --quiet --editable ".[flower]" \
	  "flwr[simulation]==$(FLWR)" pytest pytest-timeout
	@touch $@

$(VENV)-flower/.nvflare: $(VENV)-flower/.installed
	$(VENV)-flower/bin/python -m pip install --quiet nvflare==$(NVFLARE)
	@touch $@

# The oldest supported versions, to simulate other hosts. PyTorch 2.4.1 needs Python 3.11 or 3.12.
$(VENV)-oldest/.numpy:
	$(PYTHON) -m venv $(VENV)-oldest
	$(VENV)-oldest/bin/python -m pip install --quiet --no-compile \
	  msgspec protobuf psutil scikit-learn tomli-w xxhash \
	  "numpy==1.26.0; python_version < '3.13'" "numpy==2.1.0; python_version == '3.13'" \
	  "numpy==2.3.2; python_version == '3.14'" "numpy==2.5.2; python_version == '3.15'"
	@touch $@

$(VENV)-oldest/.torch: $(VENV)-oldest/.numpy
	$(VENV)-oldest/bin/python -m pip install --quiet --no-compile safetensors torch==2.4.1
	@touch $@

.venv-arm64/.installed .venv-windows/.installed: .venv-%/.installed: \
  $(SOURCES) tests/integration/platforms/install.sh | $(VENV)/.lab
	PATH="$(abspath $(BIN)):$$PATH" tests/integration/platforms/install.sh $*
	@touch $@

$(VENV)-docs/.installed: $(VENV)/.python pyproject.toml $(CONSTRAINTS)
	$(PYTHON) -m venv $(VENV)-docs
	$(VENV)-docs/bin/python -m pip install --quiet --upgrade "pip>=25.1"
	$(VENV)-docs/bin/python $(INSTALL) --group docs
	@touch $@

# Skip ByzFL's dependencies, which only its plots and its benchmark need.
$(VENV)/.bench: $(VENV)/.torch
	$(BIN)/python -m pip install --quiet --no-deps --group byzfl
	@touch $@

# The comparison with Flower runs in Flower's environment.
$(VENV)/.flower: $(VENV)/.python $(VENV)-flower/.installed
	$(VENV)-flower/bin/python -m pip install --quiet scikit-learn
	@touch $@
