# Two commands on a fresh machine with nothing but Python >= 3.11 and make:
#   make demo   start a three-zone cluster, serve a real model's KV from it, kill a zone
#   make test   run the quick tests of every component
# `make` alone lists the rest.

PYTHON ?= python3
VENV   := .venv
BIN    := $(VENV)/bin
INSTALL := -m pip install --disable-pip-version-check
PIP    := $(BIN)/python $(INSTALL) --quiet
# Test processes. More than there are cores, because tests of clusters spend much time waiting.
JOBS   ?= 3
# Files run in directory order, so that tests that share a cluster run together.
PYTEST := $(BIN)/pytest -n $(JOBS) --no-loadscope-reorder
# Runs a command with the lock that the slow suites and the benchmarks take themselves.
LOCKED := $(BIN)/python -m tests.machine_lock
# Runs the tests that match a marker expression: first those that need the whole machine, then the
# others in parallel. Exit code 5 means that ARGS selected no test in that pass.
TWO_PASSES = $(BIN)/pytest -m "$(1)alone" $(ARGS); alone=$$?; $(PYTEST) -m "$(1)not alone" $(ARGS); \
    case $$alone$$? in 00|05|50) ;; 55) test "$$quick" = 0;; *) exit 1;; esac
ENGINES ?= vllm lmcache sglang transformers resp
K8S    := $(abspath $(VENV))/k8s
CONDA  ?= $(firstword $(shell command -v micromamba; command -v mamba; command -v conda; true))
# Installs conda-forge's packages $(3) into $(1), unless all programs $(2) are there or on PATH.
PROVIDE = for tool in $(2); do \
    test -x "$(1)/bin/$$tool" || command -v $$tool >/dev/null && continue; \
    test -n "$(CONDA)" || { echo "$$tool is not on PATH, and installing it needs micromamba, mamba or conda" >&2; exit 1; }; \
    exec "$(CONDA)" create --quiet --yes --prefix "$(1)" --override-channels --channel conda-forge $(3) >&2; \
    done
TOOLS  := $(abspath $(VENV))/tools
DIST   ?= dist
IMAGE  ?= kvorum:dev
TORCH_VERSION ?= 2.16.0
TORCH_INDEX ?= https://download.pytorch.org/whl/cpu

# Creates the environment $(1) with the Python $(2), or else that of .venv. It does not need `ensurepip`.
define CREATE_VENV
$(or $(2),$(BIN)/python) -m venv --without-pip $(1)
$(BIN)/python -m pip --python $(1) install --quiet --disable-pip-version-check pip
endef

# Prints the path of a Python from 3.$(1) to 3.$(2): that of .venv, one on PATH, or one that it installs.
define FIND_PYTHON
for python in $(BIN)/python $$(seq -f python3.%g $(2) -1 $(1)) "$(TOOLS)/python3.$(2)/bin/python"; do \
    "$$python" -c 'import sys; sys.exit(not $(1) <= sys.version_info.minor <= $(2))' 2>/dev/null && echo "$$python" && exit; \
done; \
uv venv --quiet --python 3.$(2) "$(TOOLS)/python3.$(2)" >/dev/null 2>&1 \
    || { test -n "$(CONDA)" && "$(CONDA)" create --quiet --yes --prefix "$(TOOLS)/python3.$(2)" --override-channels --channel conda-forge python=3.$(2) >&2; } \
    || { echo "python3.$(2) is not on PATH, and installing it needs uv, micromamba, mamba or conda" >&2; exit 1; }; \
echo "$(TOOLS)/python3.$(2)/bin/python"
endef

# Installs version $(2) of torch into the environment $(1). Nothing here uses a GPU, so it takes the
# first of: a CPU build from pip's own configuration, one from TORCH_INDEX, and the default build.
# The last one needs its dependencies to be imported; the caller installs those of a CPU build.
define INSTALL_TORCH
echo "Installing PyTorch $(2) into $(1): about 200 MB for its CPU build." >&2; \
$(1)/bin/python $(INSTALL) --no-compile --no-deps "torch==$(2)+cpu" >&2 2>/dev/null && exit; \
$(1)/bin/python $(INSTALL) --no-compile --no-deps --retries 1 --timeout 15 --index-url "$(TORCH_INDEX)" "torch==$(2)+cpu" >&2 && exit; \
echo "No CPU build could be installed, so downloading the default build: about 3 GB with CUDA." >&2; \
echo "To avoid that, interrupt and set TORCH_INDEX to a mirror of PyTorch's CPU index." >&2; \
$(1)/bin/python $(INSTALL) --no-compile "torch==$(2)" >&2
endef

# Otherwise each of the tests' many processes compiles the project again.
unexport PYTHONDONTWRITEBYTECODE

.PHONY: help demo test test-smoke test-all test-release test-engines test-vllm-smoke test-kernels test-gpu test-k8s k8s-tools helm sim chaos fuzz docs site fix check check-workflows dist dist-manylinux image proto proto-check lock bench clean

help: ## List the targets
	@grep -hE '^[a-z0-9-]+:.*## ' $(MAKEFILE_LIST) | sed -E 's/:.*## /\t/' | expand -t 17

demo: $(VENV)/demo.stamp ## Serve a real model's KV from a three-zone cluster; ARGS="--json"
	@$(BIN)/kvorum demo $(ARGS)

test: $(VENV)/compiled.stamp ## Run the unit tests, the simulations and one cluster with host nodes; narrow with ARGS="-k arena"
	@$(PYTEST) -m "not slow" $(ARGS)

test-smoke: $(VENV)/engines.stamp ## Run the short tests that need their own cluster or torch, and the compatibility tests; installs torch
	@$(call TWO_PASSES,smoke and )

test-all: $(VENV)/engines.stamp $(VENV)/compiled.stamp helm ## Run the quick tests and, if they pass, the slow ones; installs torch and helm
	@$(LOCKED) $(PYTEST) -m "not slow" $(ARGS); quick=$$?; case $$quick in 0|5) ;; *) exit 1;; esac; $(call TWO_PASSES,slow and not release and )

test-release: $(VENV)/engines.stamp helm ## Run what test-all leaves out: soaks, fresh environments, benchmarks and real models
	@$(call TWO_PASSES,release and )

test-engines: $(VENV)/engines.stamp ## Check each engine against a real cluster; ENGINES="vllm resp" ARGS="--json"
	@$(MAKE) --silent $(VENV)/dev.stamp $(patsubst %,$(VENV)/engines/%.stamp,$(filter vllm lmcache sglang,$(ENGINES)) $(if $(filter vllm,$(ENGINES)),litellm dynamo))
	@failed=0; for engine in $(ENGINES); do $(BIN)/python -m tests.engines --engine $$engine $(ARGS) || failed=1; done; exit $$failed

test-vllm-smoke: $(VENV)/engines/vllm.stamp ## Run requests through the connector in a real vLLM, on a tiny model
	@$(VENV)/engines/vllm/bin/pytest -q -W ignore -m smoke tests/engines/vllm $(ARGS)

test-kernels: $(VENV)/engines/vllm.stamp ## Test the GPU's transfers without one: in Triton's interpreter, on a stand-in for CUDA
	@TRITON_INTERPRET=1 $(VENV)/engines/vllm/bin/pytest -q -W ignore tests/gpu $(ARGS)

test-gpu: PYTHON_FOR_GPU = $(or $(GPU_PYTHON),$(VENV)/engines/gpu/bin/python)
test-gpu: $(if $(GPU_PYTHON),,$(VENV)/engines/gpu.stamp) ## Test the kernels and real vLLM on an NVIDIA GPU; installs vLLM, unless GPU_PYTHON= has it
	@env -u TRITON_INTERPRET $(PYTHON_FOR_GPU) -m tests.machine_lock $(PYTHON_FOR_GPU) -m pytest tests/gpu $(ARGS)

test-k8s: export PATH := $(K8S)/bin:$(PATH)
test-k8s: $(VENV)/dev.stamp k8s-tools ## Test the Helm chart on a real control plane, as root; ARGS="--steps scale-out"
	@$(PYTEST) -m slow tests/helm tests/k8s >&2
	@# First, because it needs the most packages, and names those that are missing.
	@$(if $(ARGS),,$(BIN)/python -m tests.k8s --scenario host-nodes)
	@$(if $(ARGS),,$(BIN)/python -m tests.k8s --scenario rollback)
	@$(BIN)/python -m tests.k8s $(ARGS)
	@$(if $(ARGS),,$(BIN)/python -m tests.k8s --scenario gpu-hosts)

k8s-tools: | $(BIN)/python ## Install helm, kubectl and the Kubernetes servers from conda-forge, unless they are on PATH
	@$(call PROVIDE,$(K8S),helm kubectl kube-apiserver kube-controller-manager kube-scheduler,\
	    kubernetes-server=1.34 kubernetes-client=1.34 kubernetes-helm=4)

test-all test-release dist helm: export PATH := $(K8S)/bin:$(TOOLS)/helm/bin:$(PATH)
helm: | $(BIN)/python
	@$(call PROVIDE,$(TOOLS)/helm,helm,kubernetes-helm=4)

bench: $(VENV)/dev.stamp ## Measure put, get and lookup next to other systems; ARGS="--json"
	@$(LOCKED) $(BIN)/kvorum bench $(ARGS)

sim: $(VENV)/dev.stamp ## Simulate consensus groups, 2,100 seeds; narrow with ARGS="--seeds 0:100"
	@$(BIN)/python -m tests.sim $(or $(ARGS),--seeds 10000:11500)
	@$(if $(ARGS),,$(BIN)/python -m tests.sim --seeds 20000:20500 --voters 5)
	@$(if $(ARGS),,$(BIN)/python -m tests.sim --seeds 30000:30100 --machine shard)

chaos: $(VENV)/dev.stamp ## Kill, pause, cut off and starve real nodes for an hour, as root; ARGS="--duration-s 60"
	@$(BIN)/python -m tests.chaos $(ARGS)

fuzz: $(VENV)/dev.stamp ## Fuzz the C module under ASan and UBSan, 10 million frames and 2,000 connections; ARGS="--frames 100000"
	@$(BIN)/python -m tests.fuzz.sanitized -m pytest -q -m "not slow" tests/native tests/unit/v1 tests/unit/wire tests/unit/node/bulk
	@$(BIN)/python -m tests.fuzz.sanitized -m tests.fuzz $(ARGS)

docs: $(VENV)/dev.stamp ## Regenerate the reference pages, the Grafana dashboards, and the chart's schema and versions
	@$(BIN)/python -m docs.generate
	@$(BIN)/python deploy/grafana/generate.py
	@$(BIN)/python deploy/helm/generate.py

site: $(VENV)/dev.stamp $(VENV)/site.stamp ## Build the documentation site in build/site; fails on a broken link; needs npm
	@$(BIN)/python -m docs.build_site

fix: $(VENV)/dev.stamp ## Format, and fix what a tool can fix
	@$(BIN)/ruff check --fix-only --quiet .
	@$(BIN)/ruff format --quiet .
	@$(BIN)/ruff check --quiet .

check: $(VENV)/dev.stamp proto-check ## Everything that CI checks besides the tests
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/mypy
	$(BIN)/lint-imports
	$(BIN)/deptry .
	cd proto && ../$(BIN)/buf lint
	$(BIN)/buf breaking proto --against tests/compat/v*/proto.binpb

check-workflows: export PATH := $(TOOLS)/actionlint/bin:$(PATH)
check-workflows: | $(BIN)/python ## Lint the GitHub workflows and their shell commands
	@$(call PROVIDE,$(TOOLS)/actionlint,actionlint shellcheck,actionlint shellcheck)
	actionlint .github/workflows/*.yml

# `build` makes the wheel from the sdist, so a file that the sdist lacks fails here.
dist: $(VENV)/dist.stamp helm ## Build the sdist, a wheel with the C module, and the chart into dist/
	rm -f "$(DIST)"/kvorum-*
	KVORUM_NATIVE=required $(VENV)/dist/bin/python -m build --outdir "$(DIST)"
	helm package deploy/helm/kvorum --destination "$(DIST)"

dist-manylinux: dist ## Also build portable wheels for every Python into dist/manylinux/; needs Docker
	rm -f "$(DIST)"/manylinux/kvorum-*
	$(VENV)/dist/bin/cibuildwheel --platform linux --output-dir "$(DIST)/manylinux" "$(DIST)"/kvorum-*.tar.gz

image: ## Build the image with Docker, Podman or Buildah; IMAGE=REGISTRY/kvorum:TAG BUILDER=podman BASE=NAME
	@$(PYTHON) deploy/docker/build.py $(if $(BUILDER),--builder="$(BUILDER)") --tag="$(IMAGE)" $(if $(BASE),--build-arg="BASE=$(BASE)") $(ARGS)

proto: $(VENV)/proto.stamp ## Regenerate proto/kvorum/v1/*_pb2*
	@$(VENV)/proto/bin/python proto/generate.py

proto-check: $(VENV)/proto.stamp ## Fail if the generated code is stale
	@$(VENV)/proto/bin/python proto/generate.py --check

lock: ## Refresh requirements.lock (needs uv)
	uv pip compile --quiet --universal --python-version 3.11 --group dev --no-emit-index-url \
	    --no-header --upgrade --output-file requirements.lock pyproject.toml

clean: ## Remove what the targets above made
	rm -rf $(VENV) .coverage* .hypothesis .import_linter_cache .mypy_cache .pytest_cache .ruff_cache dist

# A failed or interrupted `venv` leaves a Python without pip, so pip shows that it is complete.
$(BIN)/python: | $(BIN)/pip ;

# Debian and Ubuntu package `ensurepip` separately. Without it, the host's pip does as well.
$(BIN)/pip:
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 11) and "kvorum needs Python >= 3.11; set PYTHON=")'
	@$(PYTHON) -m venv --without-pip $(VENV)
	@$(BIN)/python -m ensurepip --default-pip >/dev/null 2>&1 \
	    || $(PYTHON) -m pip --python $(VENV) install --quiet --disable-pip-version-check pip \
	    || { rm -f $(BIN)/python*; \
	        echo "Cannot install pip into $(VENV). On Debian and Ubuntu, install the package python3-venv and run make again." >&2; \
	        echo "Without root, set PYTHON= to another Python, such as one from uv, conda or pyenv." >&2; \
	        exit 1; }

# The editable install compiles the C module in place, if it can.
$(VENV)/run.stamp: pyproject.toml requirements.lock native/build.py $(wildcard native/src/*) | $(BIN)/python
	@echo "Installing Kvorum and its dependencies into $(VENV): about 50 MB." >&2
	@$(PIP) 'pip>=25.1' # for --group
	@$(PIP) --constraint requirements.lock --editable .
	@touch $@

$(VENV)/dev.stamp: requirements.lock $(VENV)/run.stamp
	@echo "Installing the test and lint tools into $(VENV)." >&2
	@$(PIP) --requirement requirements.lock
	@touch $@

# Only an optimization: the tests report a module that does not compile.
$(VENV)/compiled.stamp: $(VENV)/dev.stamp
	@$(BIN)/python -m tests.precompile || true
	@touch $@

# torch first and pinned, so that nothing else picks a build of it.
$(VENV)/demo.stamp: $(VENV)/run.stamp
	@$(call INSTALL_TORCH,$(VENV),$(TORCH_VERSION))
	@echo "Installing transformers: about 40 MB. The first demo also downloads its model from Hugging Face: 270 MB." >&2
	@$(PIP) --constraint requirements.lock --editable '.[demo]'
	@touch $@

$(VENV)/engines.stamp: $(VENV)/dev.stamp $(VENV)/demo.stamp
	@$(PIP) --constraint requirements.lock --group engines
	@# Without its requirement of a CUDA build of torch, which its TCP mode does not need.
	@$(PIP) --no-deps 'nixl-cu12==1.6.0; python_version < "3.15"'
	@touch $@

# Engines pin conflicting versions, so each has its own environment. torch is installed apart from
# the rest of a list, because its CPU build is not on PyPI.
$(VENV)/engines/%.stamp: LISTS = $(filter %.txt,$^)
$(VENV)/engines/%.stamp: LISTED_TORCH = $(shell sed -n 's/^torch==\(.*\)+cpu$$/\1/p' $(LISTS))
# `venv` would keep the interpreter of an existing environment.
$(VENV)/engines/%.stamp: ENGINE_PYTHON = python=$$($(call FIND_PYTHON,$(word 1,$(PYTHONS_$*)),$(word 2,$(PYTHONS_$*)))) && rm -rf $(VENV)/engines/$* && "$$python"
$(VENV)/engines/%.stamp: tests/engines/requirements/%.txt pyproject.toml | $(BIN)/python
	@$(call CREATE_VENV,$(VENV)/engines/$*,$(ENGINE_PYTHON))
	@$(if $(LISTED_TORCH),$(call INSTALL_TORCH,$(VENV)/engines/$*,$(LISTED_TORCH)))
	@sed -e '/^torch==/d' -e '/^-r /d' $(LISTS) >$(VENV)/engines/$*.txt
	@$(VENV)/engines/$*/bin/python $(INSTALL) --quiet --no-compile --no-deps --requirement $(VENV)/engines/$*.txt --editable .
	@touch $@

$(VENV)/engines/lmcache.stamp: tests/engines/requirements/vllm.txt

# The newest supported release of vLLM, with the build of torch for CUDA that it requires.
$(VENV)/engines/gpu.stamp: NEWEST_VLLM = $(shell sed -n 's/^NEWEST: Final = (\([0-9]*\), \([0-9]*\))$$/\1.\2/p' client/kvorum/client/engines/vllm/engine/releases.py)
$(VENV)/engines/gpu.stamp: $(VENV)/engines/%.stamp: pyproject.toml | $(BIN)/python
	@echo "Installing vLLM $(NEWEST_VLLM) for CUDA into $(VENV)/engines/$*: several GB." >&2
	@$(call CREATE_VENV,$(VENV)/engines/$*,$(ENGINE_PYTHON))
	@$(VENV)/engines/$*/bin/python $(INSTALL) --quiet 'vllm==$(NEWEST_VLLM).*' psutil pytest pytest-timeout --editable .
	@touch $@

# A directory for PYTHONPATH, so that one benchmark can run it beside LMCache.
$(VENV)/engines/mooncake.stamp: tests/engines/requirements/mooncake.txt $(VENV)/engines/vllm.stamp
	@$(VENV)/engines/vllm/bin/python $(INSTALL) --quiet --no-deps --upgrade --target $(VENV)/engines/mooncake --requirement $<
	@chmod +x $(VENV)/engines/mooncake/mooncake/mooncake_*
	@touch $@

# The first and the last minor version of Python 3 that each engine runs on. LiteLLM crashes on 3.11.
PYTHONS_vllm    := 11 14
PYTHONS_gpu     := $(PYTHONS_vllm)
PYTHONS_lmcache := $(PYTHONS_vllm)
PYTHONS_dynamo  := $(PYTHONS_vllm)
PYTHONS_sglang  := 11 13
PYTHONS_litellm := 12 15

# The site serves its own copy of Mermaid, in the major version that Zensical's theme expects.
$(VENV)/site.stamp: pyproject.toml | $(BIN)/python
	@command -v npm >/dev/null || { echo "the site needs npm, to install Mermaid" >&2; exit 1; }
	@$(call CREATE_VENV,$(VENV)/site)
	@$(VENV)/site/bin/python $(INSTALL) --quiet --group site
	@npm install --silent --no-audit --no-fund --ignore-scripts --prefix $(VENV)/site @mermaid-js/tiny@12.4.0
	@touch $@

# Packaging needs none of the project's dependencies.
$(VENV)/dist.stamp: pyproject.toml | $(BIN)/python
	@$(call CREATE_VENV,$(VENV)/dist)
	@$(VENV)/dist/bin/python $(INSTALL) --quiet --group dist
	@touch $@

# The code generator has a venv of its own: it pins an old protobuf on purpose.
$(VENV)/proto.stamp: proto/generate.py | $(BIN)/python
	@$(call CREATE_VENV,$(VENV)/proto)
	@$(VENV)/proto/bin/python $(INSTALL) --quiet $$(sed -n 's/^# dependencies = \[\(.*\)\]/\1/p' proto/generate.py | tr -d '",')
	@touch $@
