# Every target installs what it needs first. `make test` is what must pass; `make demo` shows why you would want it.
SHELL := /bin/sh
PY := .venv/bin/python
ALONE := $(PY) -m testkit.leftovers
SEEDS ?= 2000
FIRST ?= 0
DURATION ?= 10m
SIDE_BY_SIDE ?= 5
ENGINE ?=
NEWEST_ENGINE := 28-containerd
SITE ?= build/docs
PYTHONS ?= 3.13 3.14
ON_ENGINE = $(if $(ENGINE),export PATH="$(CURDIR)/.engines/$(ENGINE)/bin:$$PATH" SHOAL_TEST_ENGINE=$(ENGINE);)
unexport PYTHONDONTWRITEBYTECODE  # see conftest.py

.PHONY: help setup engines other-engines lint format docs test js-tools beside-lint beside-fast test-fast test-newest test-pythons test-integration test-newest-engine test-apps test-rollouts test-vm safety-lists sim chaos soak test-upgrade release-check demo console-demo console-picture console-pages bench clients deb dist clean

help:  ## This list
	@grep -hE '^[a-z-]+:.*##' $(MAKEFILE_LIST) | sed 's/:.*## /\t/' | expand -t 20

setup:  ## Create the Python environment in .venv
	@packaging/setup.sh

setup-%:  # and, as root, install a group of system packages (packaging/packages.sh)
	@packaging/setup.sh $*

engines: setup  ## Other engines and versions of nftables beside the installed ones, in .engines/
	@packaging/engines.sh 26 28 podman nft-old nft-new

lint: setup  ## Formatting, lint, types, import contracts
	.venv/bin/ruff format --check .
	.venv/bin/ruff check .
	.venv/bin/mypy
	.venv/bin/lint-imports
	@$(PY) packaging/page_format.py --check
	$(PY) packaging/lint_js.py

format: setup  ## Format Python, and the modules of the console
	.venv/bin/ruff format .
	$(PY) packaging/page_format.py

docs: setup  ## Build the manual in build/docs, and check its links and search results
	$(PY) -m mkdocs build --site-dir $(SITE)
	$(PY) packaging/docs/check_site.py $(SITE)

FAST := $(PY) -m pytest -q tests -m "not soak"
# Not in build/: the tests of install.sh remove that directory, possibly after the fast tests have ended.
FAST_REPORT := .pytest_cache/fast.xml
TEST_SITE := .pytest_cache/docs

test-fast: setup  ## Unit tests, scripts, properties, short simulations (about a minute)
	$(FAST) -n $$(($$(nproc) * 2))  # some of them wait

test-newest: setup  ## The tests of sockets, TLS and venvs on the newest Python that Shoal supports, if this machine has it
	$(PY) -m testkit.newest_python

test-pythons: setup  ## All fast tests on other Python versions: make test-pythons PYTHONS="3.12 3.13 3.14"
	for version in $(PYTHONS); do $(PY) -m testkit.newest_python --all --version $$version || exit 1; done

INTEGRATION := $(PY) -m pytest -q -n $(SIDE_BY_SIDE) --dist loadgroup --no-loadscope-reorder integration -m "not soak"

other-engines:  # that the tests want beside the installed one
	@packaging/engines.sh 28 || echo "The tests of Docker 28 will be skipped."
	@packaging/engines.sh cli-29 || echo "The test of Docker CLI 29 will be skipped."
	@packaging/engines.sh podman || echo "The tests of Podman will be skipped."
	@packaging/engines.sh nft-old nft-new || echo "The tests with other versions of nftables will be skipped."
	@packaging/engines.sh rclone || echo "The tests of backups to S3 and REST servers will be skipped."
	@packaging/engines.sh oidc-provider || echo "The tests of a company's accounts will be skipped."

test-integration: setup-test $(if $(ENGINE),,other-engines)  ## Real engines, sockets and namespaces (needs root); all on another engine: ENGINE=20, 26, 28, 28-containerd, containerd, containerd-1.7
ifeq ($(ENGINE),)
	@$(MAKE) --no-print-directory other-engines  # again, in case they needed a package from setup-test
	SHOAL_TEST_TMPFS=1 $(INTEGRATION) --junitxml=build/integration.xml
else
	@packaging/engines.sh $(ENGINE)
	$(ON_ENGINE) $(INTEGRATION) --junitxml=build/engine.xml; \
	failed=$$?; $(PY) -m testkit.engine_report docs/reference/engines.md $(ENGINE) build/engine.xml; exit $$failed
endif

test-newest-engine:  ## The integration tests on the newest packaged Docker, with the containerd image store
	@$(MAKE) --no-print-directory test-integration ENGINE=$(NEWEST_ENGINE)

test-apps chaos: ENGINE := $(or $(ENGINE),$(NEWEST_ENGINE))

test-apps: setup-apps  ## Real applications, and a comparison with Docker Compose (needs root); more sequences: APP_SEEDS=1-20
	@packaging/engines.sh 28 $(ENGINE) compose buildx rclone sops
	@$(PY) -m integration.apps.image_builder >/dev/null
	$(ON_ENGINE) APP_SEEDS=$(APP_SEEDS) $(PY) -m pytest -q integration/apps

test-rollouts: setup-test  ## Check every kind of rollout against an outside observer (needs root); some of them: CELLS="git and good"
	@packaging/engines.sh 28 || echo "The installed Docker will be used."
	ROLLOUTS=all SHOAL_TEST_TMPFS=1 $(PY) -m pytest -v integration/rollouts -k "$(CELLS)"

safety-lists: setup-demo  ## Compare the containers that we make on containerd with those of the newest Docker and containerd (needs root)
	@packaging/engines.sh newest
	$(PY) -m pytest -q integration/test_containerd_bundle.py

VM_TESTS ?= cluster host

# Without a mount namespace, programs that start meanwhile would hold the mounts of the disks.
test-vm: setup-vm  ## Stock Debian hosts with systemd, in virtual machines (needs root): SUITE=bookworm or trixie, VM_TESTS=cluster or host
	for part in $(VM_TESTS); do unshare --mount $(ALONE) integration.stock_$$part || exit 1; done

test: export WITH_NEWEST_PYTHON = 1
test:  ## Everything
	@$(MAKE) --no-print-directory --jobs=3 beside-lint beside-fast test-integration
	@$(PY) -m testkit.skip_report $(FAST_REPORT) build/integration.xml

js-tools: setup-test  # for lint and for the linter's tests; lint reports a failure
	@$(PY) packaging/lint_js.py --install 2>/dev/null || true

# These two use the time that the integration tests spend waiting. See pytest_configure in conftest.py.
beside-lint: js-tools
	@$(call BESIDE, $(MAKE) --no-print-directory --old-file=setup lint docs test-newest SITE=$(TEST_SITE))

beside-fast: js-tools  # each additional worker collects all tests again
	@$(call BESIDE, $(FAST) -n 2 --junitxml=$(FAST_REPORT))

# Only the last line is shown if all is well.
BESIDE = said=$$(mktemp); nice -n 19 $(1) > $$said 2>&1; failed=$$?; \
	[ $$failed = 0 ] && tail -n 1 $$said || cat $$said; rm $$said; exit $$failed

sim: setup  ## Deterministic simulation of whole clusters, of Raft and of recoveries: make sim SEEDS=n FIRST=n
	$(PY) -m tests.sim.run --first $(FIRST) --seeds $(SEEDS)
	$(PY) -m tests.sim.run raft --first $(FIRST) --seeds $$(($(SEEDS) / 10 + 1))
	$(PY) -m tests.sim.run recovery --first $(FIRST) --seeds $$(($(SEEDS) / 10 + 1))

chaos: setup-apps  ## Random operations and faults on a real cluster (needs root): make chaos SEED=n DURATION=10m; RESTARTS=no checks for growth
	@[ -z "$(ENGINE)" ] || packaging/engines.sh $(ENGINE)
	$(ON_ENGINE) $(ALONE) integration.chaos --duration $(DURATION) $(if $(SEED),--seed $(SEED)) $(if $(filter no,$(RESTARTS)),--no-restarts)

test-upgrade: setup-test  ## Upgrades from older versions, and rolling restarts under load (needs root)
	$(PY) -m pytest -q integration/test_cluster_upgrade*.py

RELEASE_CHECKS ?= test-newest-engine test-apps test-rollouts chaos sim soak test-vm test-upgrade

release-check:  ## All long tests, with a summary; continues after a failure (needs root, takes hours)
	@failed=0; summary=; for target in $(RELEASE_CHECKS); do \
		echo "== make $$target"; start=$$(date +%s); \
		if $(MAKE) --no-print-directory $$target; then result=passed; else result=FAILED; failed=1; fi; \
		summary="$$summary$$(printf '%-18s %s in %d min' $$target $$result $$((($$(date +%s) - start + 30) / 60)))\n"; \
	done; printf "\n$$summary"; exit $$failed

soak: setup-test setup-postgres  ## The long forms
	@packaging/engines.sh 26 28-containerd buildx || echo "Some tests of builds will be skipped."
	$(PY) -m pytest -q -n 3 --dist loadgroup --no-loadscope-reorder tests integration -m "soak or hypothesis" \
		--hypothesis-profile=seeded

demo: setup-demo  ## A real five-node cluster on this machine, a stack on it, and two nodes killed; without dockerd: ENGINE=containerd
	@[ -z "$(ENGINE)" ] || packaging/engines.sh $(ENGINE)
	$(ON_ENGINE) $(ALONE) integration.demo

console-demo: setup-demo  ## Five nodes with a stack, and the console in your browser
	$(ALONE) integration.console.demo

console-picture: setup-browser  ## The picture in README.md, anew
	@dpkg -s fonts-inter >/dev/null 2>&1 || { apt-get update -qq && apt-get install -y -qq --no-install-recommends fonts-inter >/dev/null; } \
		|| { echo "The picture needs the font Inter. As root, run: apt-get install fonts-inter"; exit 1; }
	$(PY) -m testkit.console_pictures --readme docs/console.png

console-pages: setup-test  ## Pictures of each page of the console over a real swarm, in build/pages, and what is pale or cut there
	$(ALONE) integration.console.pictures build/pages

clients: setup-demo  ## Ansible describes a swarm twice, and finds nothing to change the second time (installs Ansible in a scratch folder)
	$(ALONE) integration.third_party

bench: setup-test setup-bench setup-postgres  ## Every benchmark (needs root, takes hours)
	@for file in $$(grep -l __main__ bench/*.py); do name=$$(basename $$file .py); echo "== $$name"; $(ALONE) bench.$$name || exit 1; done

bench-volumes: setup-postgres

bench-%: setup-test setup-bench  # ENGINE=28: on another Docker, and beside it, where Docker is compared with
	$(ALONE) bench.$* $(if $(ENGINE),--engine $(ENGINE))

deb: setup  ## Debian packages for Debian 12 and 13 and Ubuntu 24.04, in dist/: make deb RELEASE=debian13 ARCH=arm64
	$(PY) packaging/deb/build.py $(if $(ARCH),--arch $(ARCH)) $(RELEASE)

dist: setup  ## Wheel, source, Debian packages, SBOMs, checksums and an apt repository, in dist/; to sign: SIGNING_KEY=id
	$(PY) packaging/dist.py $(if $(SIGNING_KEY),--signing-key "$(SIGNING_KEY)") $(if $(ARCH),--arch $(ARCH)) $(RELEASE)

clean:  ## Remove caches and the venv
	rm -rf .venv .engines .machines build dist .mypy_cache .ruff_cache .pytest_cache .hypothesis *.egg-info
	find . -name __pycache__ -prune -exec rm -rf {} +
