# Everything sets itself up: a machine needs Python >= 3.11 and make, nothing else.

PYTHON ?= python3
VENV ?= .venv
BIN := $(VENV)/bin
CONSTRAINTS ?= constraints.txt
DATA_ROOT ?= $(or $(ELASTIC_JAX_DATA),$(HOME)/.cache/elastic_jax)
OUT ?= runs/accelerator
ARGS ?=
PIP_ARGS ?=
# Processes of the tests; each needs up to 3 GB of memory.
JOBS ?= $$($(BIN)/python -c 'from elastic_jax._core import cpus; print(cpus.num_cores())')
# uv installs in a tenth of pip's time.
UV := $(shell command -v uv)
INSTALL = $(if $(UV),$(UV) pip install --python $(BIN)/python,$(BIN)/python -m pip install --disable-pip-version-check) \
	--quiet -c $(CONSTRAINTS) $(PIP_ARGS)
# Tests keep what they compile, Python's too, so that the next ones, and other processes, need not compile it again. All
# checkouts of a machine share the folder with `.ci/run`.
PROGRAMS ?= $(or $(if $(filter /%,$(firstword $(XDG_CACHE_HOME))),$(XDG_CACHE_HOME)),$(HOME)/.cache)/elastic_jax_ci/programs
KEPT = PYTHONDONTWRITEBYTECODE= JAX_PERSISTENT_CACHE_MIN_COMPILE_TIME_SECS=0 \
	JAX_COMPILATION_CACHE_DIR="$$($(BIN)/python -m elastic_jax._core.compilation_cache "$(PROGRAMS)")"
# Most of their time goes into compiling small programs that run once: XLA leaves out what takes it longest, and
# JAX does not note the Python stack of each operation.
QUICK = JAX_TRACEBACK_IN_LOCATIONS_LIMIT=0 XLA_FLAGS="$$($(BIN)/python -c 'from elastic_jax._engine import xla; print(xla.quick_flags())')"

# uv compiles no modules. Where Python keeps none either, as in many containers, every start would compile all of them: so
# those that most commands need are imported once.
WRITE_BYTECODE = PYTHONDONTWRITEBYTECODE= $(BIN)/python -c \
	'import flax.linen, matplotlib.pyplot, orbax.checkpoint, elastic_jax.cli._training' && \
	$(BIN)/python -m compileall -q elastic_jax experiments proofs_check

PYTEST = $(KEPT) $(BIN)/python -m pytest -n $(JOBS) --dist worksteal -q
WITH_PAGE = PROOF_PAGE="$(CURDIR)/docs/_site/static/proofs.html"
# The files with tests of a mark: to read all others takes a quarter of a minute.
marked = $$(grep -rl --include='test_*.py' 'mark\.$(1)' tests)
WITHOUT_SLOW_FILES = $$(grep -rlE --include='test_*.py' '^(pytestmark = \[?|    )pytest\.mark\.slow' tests | sed 's/^/--ignore=/')
# Marks of tests that have a target of their own.
APART = optimized or proofs or realdata or smoke or paper or slurm

.PHONY: help install install-docs demo test test-all test-ci test-slow test-optimized test-proofs test-smoke durations
.PHONY: test-wheel test-lowest test-site test-pytorch test-gpu-compiler test-paper test-slurm check-all check-release
.PHONY: install-peers test-peers resnet-in-pytorch peers-table lint types prove bench bench-peers bench-recorder bench-jobs data test-data docs site outputs clean
.PHONY: accelerator accelerator-pack accelerator-store

help:  ## what can be made
	@grep -E '^[a-z-]+:.*## ' $(MAKEFILE_LIST) | sed -E 's/:.*## /\t/' | expand -t 16

$(VENV)/.installed: pyproject.toml $(CONSTRAINTS)
	@$(PYTHON) -c 'import sys; assert sys.version_info >= (3, 11), "Python >= 3.11 is needed: make PYTHON=python3.12"'
	$(PYTHON) -m venv $(VENV)
	$(INSTALL) -e '.[test]'
	$(if $(PYTHONDONTWRITEBYTECODE),$(WRITE_BYTECODE))
	@touch $@

install: $(VENV)/.installed  ## the library and its tests, in a virtual environment

install-docs: install
	$(INSTALL) -e '.[docs]'

demo: install  ## the main job: train a CNN on real digits with each family of methods (ARGS=--all for every variant)
	$(BIN)/elastic-jax reproduce families_on_digits $(ARGS)

test: install  ## the quick tests: every variant's equations, the parts, verdicts, resuming and exit statuses
	$(QUICK) $(PYTEST) -m 'not (slow or $(APART))' $(WITHOUT_SLOW_FILES) $(ARGS)

test-all: install  ## the quick and the slow tests, and the proofs; of one folder with ARGS=tests/run
	$(WITH_PAGE) $(QUICK) $(PYTEST) -m 'not (optimized or realdata or smoke or paper or slurm)' $(ARGS)

durations: install  ## the same with empty caches, and store each test's seconds in tests/durations
	programs=$$(mktemp -d) && trap 'rm -rf "$$programs"' EXIT && $(MAKE) test-all PROGRAMS="$$programs/programs" ARGS="--store-durations $(ARGS)"

test-ci: install  ## the slow tests of `.ci/run`: stored runs, the laws, users' files, the manual
	$(QUICK) $(PYTEST) -m 'slow and ci and not ($(APART))' $(ARGS)

test-slow: install  ## the tests that are too slow for `make test`, without the proofs
	$(QUICK) $(PYTEST) -m 'slow and not ($(APART))' $(ARGS)

test-optimized: install  ## bit-for-bit tests of programs as XLA optimises them
	$(PYTEST) -m 'optimized and not realdata' $(call marked,optimized) $(ARGS)

test-proofs: install  ## every statement of the theory in all its settings, and every bug that is planted for it
	$(WITH_PAGE) $(QUICK) $(PYTEST) -m proofs $(call marked,proofs) $(ARGS)

# With an empty cache and shared cores, an experiment can take longer than the ten minutes after which a test counts as hung.
test-smoke: install  ## every experiment at size smoke: its files, resuming, refusals, and whether its stored numbers have moved
	$(PYTEST) -m smoke -o faulthandler_timeout=1800 $(call marked,smoke) $(ARGS)

test-paper: install  ## every experiment at size paper, with fewer steps, widths, seeds and examples; needs `make data`
	ELASTIC_JAX_DATA=$(DATA_ROOT) $(QUICK) $(PYTEST) -m paper -rP --show-capture=log -o faulthandler_timeout=7200 $(call marked,paper) $(ARGS)

# Debian's packages are only unpacked, so nothing is installed on the machine, and no service starts.
SLURM := $(abspath $(VENV))/slurm

$(VENV)/slurm/.unpacked: | install
	mkdir -p "$(SLURM)"
	cd "$(SLURM)" && apt-get -q download munge libmunge2 libhwloc15 liblua5.1-0 slurmctld slurmd slurm-client \
		slurm-wlm-basic-plugins && for package in *.deb; do dpkg-deb -x $$package .; done
	@touch $@

test-slurm: $(VENV)/slurm/.unpacked  ## a job array and srun, on a real Slurm on loopback; needs Debian 12, and was tried as root
	UNPACKED_SLURM="$(SLURM)" $(KEPT) $(BIN)/python -m pytest -q -m slurm $(call marked,slurm) $(ARGS)

test-wheel: install  ## the wheel alone, on the newest Python with the newest packages: commands, first examples, some tests
	$(KEPT) .ci/wheel

test-lowest:  ## the lowest versions that pyproject.toml admits: the README's first commands, resuming, and docs/start.md
	PYTHON="$(PYTHON)" .ci/lowest

test-site: install-docs  ## every page, notebook and docstring of the site, without a warning
	$(QUICK) $(KEPT) PATH="$(CURDIR)/$(BIN):$$PATH" $(BIN)/python -m sphinx -q -W --keep-going docs site/html

# PyTorch and Flower are not in the environment, whose other tests must pass without them. They come with only those
# dependencies that the tests import and the environment lacks: PyTorch's are gigabytes for GPUs in some builds, and
# Flower's would hide the environment's own protobuf and rich.
PEERS := $(abspath $(VENV))/pytorch
WITH_PEERS = FLWR_TELEMETRY_ENABLED=0 PYTHONPATH="$(PEERS)"

$(VENV)/pytorch/.installed: Makefile | install-docs
	$(PYTHON) -m pip install --quiet --no-deps --upgrade --target "$(PEERS)" \
		torch==2.13.0 sympy mpmath transformers==5.27.1 kernels==0.19.3 regex tomlkit \
		flwr==1.42.0 grpcio==1.86.1 grpcio-health-checking==1.81.1 cryptography==50.0.2 pycryptodome==3.24.1 \
		httpx==0.29.0 iterators==0.0.2 typer==0.20.1 shellingham==1.5.4 torchft==0.2.0 accelerate==1.16.0 \
		$(addsuffix ==1.39.1,$(addprefix opentelemetry-,api sdk proto exporter-otlp-proto-common exporter-otlp-proto-http)) \
		opentelemetry-semantic-conventions==0.60b1
	@touch $@

# Tests skip if a peer is missing, so this fails in their place.
install-peers: $(VENV)/pytorch/.installed
	$(WITH_PEERS) $(BIN)/python -c 'import torch, transformers, accelerate, flwr.server, torchft'

test-pytorch: install-peers  ## the examples for users of PyTorch
	$(WITH_PEERS) $(KEPT) $(BIN)/python -m pytest -q tests/presets/test_from_pytorch.py

test-peers: install-peers  ## real PyTorch, torchft and Flower give the same parameters as the presets; their jobs, Trainer's and accelerate's are described
	$(WITH_PEERS) $(QUICK) $(KEPT) $(BIN)/python -m pytest -q tests/peers $(ARGS)

resnet-in-pytorch: install-peers  ## train the baseline of families_on_resnet in plain PyTorch, and store its accuracy; needs `make data`
	ELASTIC_JAX_DATA=$(DATA_ROOT) $(WITH_PEERS) $(BIN)/python tests/peers/resnet_accuracy.py $(ARGS)

peers-table: install-peers  ## measure the differences from PyTorch and Flower, and write them into docs/variants.md
	$(WITH_PEERS) $(BIN)/python tests/peers/side_by_side.py

# Without a GPU, its plugin logs an error at each start of JAX, and it changes dry runs: so it is kept apart as well.
CUDA := $(abspath $(VENV))/cuda

$(VENV)/cuda/.installed: $(VENV)/.installed
	$(INSTALL) --upgrade --target "$(CUDA)" 'nvidia-cuda-nvcc>=13,<14' \
		"jax-cuda13-plugin==$$($(BIN)/python -c 'import jaxlib.version as v; print(v.__version__)')"
	@touch $@

test-gpu-compiler: $(VENV)/cuda/.installed  ## what a step copies, sorts and waits for on an H100; needs Linux, but no GPU
	JAX_PLATFORMS=cpu PYTHONPATH="$(CUDA)" $(BIN)/python -m pytest -q tests/gpu_compiler/check_*.py $(ARGS)

check-all: install-docs  ## lint, types, every test that needs no download, and all proofs; continues after a failure
	$(MAKE) --keep-going lint types test-all test-optimized

check-release: install-peers data  ## the site, the wheel, the lowest versions, PyTorch and Flower, downloaded data, every experiment at sizes smoke and paper, Slurm, the GPU's compiler
	$(MAKE) --keep-going --jobs 2 test-site test-wheel test-lowest test-peers test-pytorch test-data test-smoke test-gpu-compiler test-paper test-slurm

lint: install  ## style and imports
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .

types: install  ## static types
	$(BIN)/mypy

prove: install  ## the theory's statements, checked numerically
	$(BIN)/elastic-jax prove $(ARGS)

bench: install  ## step times against hand-written loops
	$(BIN)/elastic-jax bench $(ARGS)

bench-peers: data  ## the same work by FedJAX, DrJAX, decent-bench and PyTorch, each in an environment of its own; whole commands
	ELASTIC_JAX_DATA=$(DATA_ROOT) $(BIN)/elastic-jax bench --peers --markdown .peers/tables.md $(ARGS)
	$(BIN)/python -m tools.store_benchmarks .peers/tables.md

bench-recorder: install-peers  ## what watching adds to a step of DistilGPT-2, and the time to describe a job against a replay
	$(WITH_PEERS) $(BIN)/python -m tools.recorder_cost $(ARGS)

bench-jobs: install  ## two jobs that share an experiment against one, with a core each; needs Linux and Fashion-MNIST
	PATH="$(abspath $(BIN)):$$PATH" tools/two_jobs.sh $(ARGS)

data: install  ## fetch MNIST, Fashion-MNIST, CIFAR-10, the help pages and the dictionary
	$(BIN)/elastic-jax data fetch mnist --root $(DATA_ROOT)
	$(BIN)/elastic-jax data fetch fashion_mnist --root $(DATA_ROOT)
	$(BIN)/elastic-jax data fetch cifar10 --root $(DATA_ROOT)
	$(BIN)/elastic-jax data fetch help_en_de --root $(DATA_ROOT)
	$(BIN)/elastic-jax data fetch gcide --root $(DATA_ROOT)

test-data: install  ## tests on the fetched data sets
	ELASTIC_JAX_DATA=$(DATA_ROOT) $(BIN)/python -m pytest -q -m realdata $(call marked,realdata) $(ARGS)

accelerator:  ## nine minutes of the queue for a GPU or TPU, installing nothing: make accelerator PYTHON=python3 OUT=folder
	PYTHONPATH="$(CURDIR)" $(PYTHON) -m tools.accelerator "$(OUT)" $(ARGS)

accelerator-pack: install  ## one file with all that the queue needs on a machine without a network
	ELASTIC_JAX_DATA=$(DATA_ROOT) $(BIN)/python -m tools.accelerator.pack $(ARGS)

accelerator-store: install  ## merge the queue's archive from OUT into docs/measurements, and rewrite the manual's tables
	$(BIN)/python -m tools.accelerator.store "$(OUT)/accelerator.zip"

docs: install  ## update the generated tables and pages of docs/
	$(BIN)/elastic-jax list --write-tables
	$(BIN)/python -m experiments.parts.pages
	$(BIN)/python docs/_site/statements.py
	$(BIN)/python docs/_site/rates.py

site: install-docs  ## the documentation as a web site, in site/html/: all pages, notebooks and the reference
	@echo "Checking all statements, then executing the pages: about a quarter of an hour, unless nothing has changed."
	$(QUICK) $(KEPT) PATH="$(CURDIR)/$(BIN):$$PATH" $(BIN)/python docs/_site/proofs.py
	$(QUICK) $(KEPT) $(BIN)/python -m sphinx -j 2 -q -W --keep-going docs site/html

outputs: test-site  ## execute the guides, and store their outputs in the pages for readers on a code host
	$(BIN)/python docs/_site/outputs.py

clean:  ## remove what was made
	rm -rf docs/reference docs/_site/static/proofs.html
	find docs docs/notebooks -maxdepth 1 -name '*.py' ! -name conf.py -delete
	rm -rf $(VENV) .pack .peers runs site dist build .pytest_cache .mypy_cache .ruff_cache .hypothesis
