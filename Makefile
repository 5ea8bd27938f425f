# Each target installs its own dependencies. `make help` lists the targets.
SHELL := /bin/sh
PY := .venv/bin/python
ALONE := $(PY) -m testkit.leftovers
SEEDS ?= 2000
FIRST ?= 0
DURATION ?= 10m
SIDE_BY_SIDE ?= 5
ENGINE ?=
SHARD :=
AREA = $(SHARD_$(SHARD))
REPORT :=
NEWEST_ENGINE := 28-containerd
SITE ?= build/docs
PYTHONS ?= 3.13 3.14
ON_ENGINE = $(if $(ENGINE),export PATH="$(CURDIR)/.engines/$(ENGINE)/bin:$$PATH" SHOAL_TEST_ENGINE=$(ENGINE);)
# $(call OPTIONAL,NAMES,consequence) unpacks engines or tools. CI may not skip their tests: it retries once, and then fails.
OPTIONAL = packaging/engines.sh $(1) || $(if $(CI),packaging/engines.sh $(1),echo "$(2)")
unexport PYTHONDONTWRITEBYTECODE  # see conftest.py

.PHONY: help setup engines other-engines lint format docs test check check-rest check-tools check-static test-fast test-slow test-smoke test-unprivileged test-newest-python test-pythons test-integration test-newest-engine test-apps test-compose test-week test-guides test-rollouts test-backup-faults test-vm test-security-profiles sim chaos soak test-upgrade release-check release-status demo console-demo console-picture console-pages bench test-swarm-clients test-ansible deb dist clean

# A target's comment is "## GROUP: description".
HELP_GROUPS := Everyday|Parts of make check|Long suites|Release|Tools

help:  ## Tools: List the targets
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { at = index($$2, ": "); group = substr($$2, 1, at - 1); \
			rows[group] = rows[group] sprintf("  %-24s%s\n", $$1, substr($$2, at + 2)) } \
		END { count = split("$(HELP_GROUPS)", groups, "|"); for (i = 1; i <= count; i++) print groups[i] ":\n" rows[groups[i]] }' Makefile
	@echo 'Run the targets marked (root) as root. Variables in brackets are optional: make sim SEEDS=200'

setup:  ## Everyday: Create the Python environment in .venv
	@packaging/setup.sh

setup-%:  # and, as root, install a group of system packages (packaging/packages.sh)
	@packaging/setup.sh $*

engines: setup  ## Tools: Unpack other container engines and nftables versions into .engines/
	@packaging/engines.sh 26 28 podman nft-old nft-new

lint: setup  ## Everyday: Check formatting, lint rules, types and import contracts
	.venv/bin/ruff format --check .
	.venv/bin/ruff check .
	.venv/bin/mypy
	.venv/bin/lint-imports
	@$(PY) packaging/page_format.py --check
	$(PY) packaging/lint_js.py

format: setup  ## Everyday: Format the Python and JavaScript code
	.venv/bin/ruff format .
	$(PY) packaging/page_format.py

docs: setup  ## Parts of make check: Build the manual in build/docs, and check its links and search results
	$(PY) -m mkdocs build --site-dir $(SITE)
	$(PY) packaging/docs/check_site.py $(SITE)

# testkit/suites.py runs these parts in order, and those that are joined by + side by side. It sets REPORT.
TEST_PARTS := test-fast+test-smoke
REST_PARTS := test-integration+test-slow+check-static test-unprivileged
PYTEST = $(PY) -m pytest -q -p testkit.pytest_failures $(if $(REPORT),-rN --junitxml=$(REPORT))
NO_SKIPS := $(if $(CI),--require-tools)
QUICK := not soak and not slow
# For parts that use the time that the integration tests spend waiting. See pytest_configure in conftest.py.
NICE := nice -n 19

test: setup-smoke  ## Everyday: Run the quick unit tests and simulations, and the smoke tests on a real cluster
	@$(PY) -m testkit.suites $(TEST_PARTS)

check: check-tools  ## Everyday: Run everything that CI runs: `make test`, lint, types, the manual and the other tests
	@$(PY) -m testkit.suites $(TEST_PARTS) $(REST_PARTS)

check-rest: check-tools  ## Parts of make check: Run the part of `make check` that `make test` leaves out
	@$(PY) -m testkit.suites $(REST_PARTS)

check-tools: other-engines  # Tests need these too. If one can't be installed, check-static reports it.
	@$(PY) -m testkit.newest_python --install >/dev/null 2>&1 || true
	@$(PY) packaging/lint_js.py --install 2>/dev/null || true

check-static: setup  # the manual isn't built in build/, because the tests of install.sh remove that directory
	@$(NICE) $(MAKE) --no-print-directory --keep-going lint docs test-newest-python SITE=.pytest_cache/docs

test-fast: setup-smoke  ## Everyday: Run the quick unit tests and simulations
	$(PYTEST) -n auto --maxprocesses 8 --dist worksteal tests -m "$(QUICK)"

test-slow: setup  ## Parts of make check: Run the unit tests and simulations that are marked as slow
	$(NICE) $(PYTEST) $(NO_SKIPS) -n 2 tests -m "slow and not soak"

test-smoke: setup-smoke  ## Parts of make check: Run the demo and a project's releases, with plain processes where containers can't run
	SHOAL_TEST_TMPFS=1 $(PYTEST) -n 2 --dist loadgroup integration/smoke

test-unprivileged: setup-smoke  ## Parts of make check: Check that tests pass or skip for an ordinary user, and for root in a container (root)
	packaging/unprivileged.sh container $(PY) -m pytest -q -rfE -n 2 tests/unit/worker -m "$(QUICK)"
	packaging/unprivileged.sh user $(PY) -m pytest -q -rfE -n 2 tests/unit/worker -m "$(QUICK)"
	packaging/unprivileged.sh user $(PY) -m pytest -q -rfE -n 2 --dist loadgroup integration/smoke

test-newest-python: setup  ## Parts of make check: Run the socket, TLS and venv tests on the newest supported Python, if available
	$(PY) -m testkit.newest_python

test-pythons: setup  ## Long suites: Run the fast tests on other Python versions [PYTHONS="3.12 3.13 3.14"]
	for version in $(PYTHONS); do $(PY) -m testkit.newest_python --all --version $$version || exit 1; done

.PHONY: test-lowest
test-lowest: setup-smoke  ## Long suites: Test with the lowest version of each dependency that pyproject.toml allows
	$(PY) -m testkit.lowest_dependencies

AREAS = $(sort $(patsubst integration/%/,%,$(dir $(wildcard integration/*/test_*.py))))
# The areas that have no target of their own, and their division among parallel CI jobs.
CHECK_AREAS = $(filter-out apps backup_faults guides smoke,$(AREAS))
SHARD_1 := console extensions access clients
SHARD_2 := network ingress proxy faults
SHARD_3 := engines installation nodes adoption
SHARD_4 = $(filter-out $(SHARD_1) $(SHARD_2) $(SHARD_3),$(CHECK_AREAS))
AREA_PATHS = $(foreach area,$(AREA),$(if $(filter $(area),$(AREAS)),integration/$(area),$(error AREA must be among: $(AREAS))))
INTEGRATION = $(PYTEST) -n $(SIDE_BY_SIDE) --dist loadgroup --no-loadscope-reorder $(or $(AREA_PATHS),integration) -m "not soak"

other-engines: setup-test  # that the tests want beside the installed one
	@$(call OPTIONAL,28,The tests of Docker 28 will be skipped.)
	@$(call OPTIONAL,cli-29,The test of Docker CLI 29 will be skipped.)
	@$(call OPTIONAL,compose,The comparison with Docker Compose will be skipped.)
	@$(call OPTIONAL,podman,The tests of Podman will be skipped.)
	@$(call OPTIONAL,nft-old nft-new,The tests with other versions of nftables will be skipped.)
	@$(call OPTIONAL,rclone,The tests of backups to S3 and REST servers will be skipped.)
	@$(call OPTIONAL,oidc-provider,The SSO tests will be skipped.)

test-integration: setup-test $(if $(ENGINE),,other-engines)  ## Parts of make check: Run the integration tests (root) [AREA=network] [ENGINE=20|26|28|28-containerd|containerd|containerd-1.7]
ifeq ($(ENGINE),)
	SHOAL_TEST_TMPFS=1 $(INTEGRATION) $(NO_SKIPS)
else ifneq ($(AREA),)
	@packaging/engines.sh $(ENGINE)
	$(ON_ENGINE) $(INTEGRATION)
else
	@packaging/engines.sh $(ENGINE)
	$(ON_ENGINE) $(INTEGRATION) --junitxml=build/engine.xml; \
	failed=$$?; $(PY) -m testkit.engine_report docs/design/testing.md $(ENGINE) build/engine.xml; exit $$failed
endif

test-newest-engine:  ## Long suites: Run the integration tests on the newest packaged Docker, with the containerd image store (root)
	@$(MAKE) --no-print-directory test-integration ENGINE=$(NEWEST_ENGINE)

test-apps test-week chaos: ENGINE := $(or $(ENGINE),$(NEWEST_ENGINE))

test-apps: setup-apps  ## Long suites: Test real applications, and compare with Docker Compose (root) [APP_SEEDS=1-20]
	@packaging/engines.sh 28 $(ENGINE) compose buildx rclone
	@$(PY) -m integration.apps.image_builder >/dev/null
	$(ON_ENGINE) APP_SEEDS=$(APP_SEEDS) $(PYTEST) integration/apps --ignore integration/apps/test_week.py

test-compose: setup-test  ## Long suites: Compare every project command and flag with Docker Compose (root) [CELLS=creation]
	@packaging/engines.sh 28 compose buildx
	$(PY) -m pytest -q integration/compose -m "soak or not soak" -k "$(CELLS)"

test-week: setup-test  ## Long suites: Play a team's week on a project (root) [APP_SEEDS=1-30]
	@packaging/engines.sh 28 $(ENGINE)
	$(ON_ENGINE) APP_SEEDS=$(APP_SEEDS) $(PYTEST) integration/apps/test_week.py

test-guides: setup-test setup-apps setup-postgres  ## Long suites: Follow the guides in sequence on one cluster (root)
	@packaging/engines.sh rclone sops
	$(PY) -m pytest -vx integration/guides

.PHONY: test-surroundings
test-surroundings: setup-test setup-apps  ## Long suites: Follow the README behind firewalls, NAT and proxies, which is a part of soak (root) [CELLS=nat]
	$(PY) -m pytest -v integration/surroundings -k "$(CELLS)"

test-rollouts: setup-test  ## Long suites: Check every kind of rollout against an outside observer (root) [CELLS="git and good"]
	@$(call OPTIONAL,28,The installed Docker will be used.)
	ROLLOUTS=all SHOAL_TEST_TMPFS=1 $(PYTEST) -vv integration/rollouts -k "$(CELLS)"

RESTIC ?= installed newest
FAULTS_AT_ONCE ?= 4

test-backup-faults: setup-test  ## Long suites: Cross backups and restores with faults of an S3 repository (root) [CELLS="verify and pack"] [RESTIC=installed|newest]
	@packaging/engines.sh 28 rclone $(if $(filter newest,$(RESTIC)),restic)
	failed=0; for restic in $(RESTIC); do \
		BACKUP_RESTIC=$$restic SHOAL_TEST_TMPFS=1 $(PYTEST) -vv -n $(FAULTS_AT_ONCE) --dist loadgroup integration/backup_faults -k "$(CELLS)" || failed=1; \
	done; exit $$failed

test-security-profiles: setup-demo  ## Release: Compare Shoal's containerd security profiles with the newest Docker and containerd (root)
	@packaging/engines.sh newest
	$(PY) -m pytest -q integration/engines/test_containerd_bundle.py

VM_TESTS ?= cluster host memory arm64

# Without a mount namespace, programs that start meanwhile would hold the mounts of the disks.
test-vm: setup-vm  ## Long suites: Test on stock Debian VMs with systemd (root) [SUITE=bookworm|trixie] [VM_TESTS=cluster|host|memory|arm64]
	for part in $(VM_TESTS); do unshare --mount $(ALONE) integration.vm.stock_$$part || exit 1; done

test-vm-%:
	@$(MAKE) --no-print-directory test-vm VM_TESTS=$*

sim: setup  ## Long suites: Simulate clusters, Raft and disaster recovery deterministically [SEEDS=n] [FIRST=n]
	$(PY) -m tests.sim.run --first $(FIRST) --seeds $(SEEDS)
	$(PY) -m tests.sim.run raft --first $(FIRST) --seeds $$(($(SEEDS) / 10 + 1))
	$(PY) -m tests.sim.run recovery --first $(FIRST) --seeds $$(($(SEEDS) / 10 + 1))

chaos: setup-apps  ## Long suites: Run random operations and faults (root) [SEED=n] [DURATION=10m] [RESTARTS=no, to find leaks]
	@[ -z "$(ENGINE)" ] || packaging/engines.sh $(ENGINE)
	$(ON_ENGINE) $(ALONE) integration.chaos --duration $(DURATION) $(if $(SEED),--seed $(SEED)) $(if $(filter no,$(RESTARTS)),--no-restarts)

test-upgrade: setup-test  ## Long suites: Test upgrades from older versions, and rolling restarts under load (root)
	$(PY) -m pytest -q integration/upgrades/test_cluster_upgrade*.py

STEPS ?= root:demo root:test user:demo user:test

.PHONY: test-used-machine
test-used-machine: setup-smoke  ## Long suites: Run the demo and the tests on a machine with its own Docker and settings (root) [STEPS=user:test-fast]
	packaging/used_machine.sh $(STEPS)

RELEASE_CHECKS ?= test-used-machine test-lowest test-newest-engine test-apps test-week test-guides test-rollouts test-backup-faults chaos sim \
	$(addprefix soak-,unit $(CHECK_AREAS)) $(addprefix test-vm-,$(VM_TESTS))

release-check: setup-test  ## Release: Run the long suites that have no valid result (root, takes hours) [RELEASE_CHECKS="chaos sim"]
	@$(PY) -m testkit.release_check $(RELEASE_CHECKS)

release-status: setup  ## Release: Show which parts of release-check are valid for this source
	@$(PY) -m testkit.release_check --status $(RELEASE_CHECKS)

.PHONY: tools-for-soak
tools-for-soak: setup-test setup-apps setup-postgres
	@$(call OPTIONAL,26 28-containerd buildx compose,Some tests of builds will be skipped.)
	@$(call OPTIONAL,traefik,The test of Traefik will be skipped.)

SOAK = $(PYTEST) -n 3 --dist loadgroup --no-loadscope-reorder -m "soak or hypothesis" --hypothesis-profile=seeded

soak: tools-for-soak  ## Long suites: Run the long scenarios and extended property tests, or a part: soak-unit, soak-AREA (root)
	$(SOAK) tests integration

soak-%: tools-for-soak  # pytest exits with 5 if an area has no such tests
	$(SOAK) $(if $(filter unit,$*),tests,integration/$*) || [ $$? = 5 ]

demo: setup-demo  ## Everyday: Start a local five-node cluster, then kill a worker and the leader [ENGINE=containerd]
	@[ -z "$(ENGINE)" ] || packaging/engines.sh $(ENGINE)
	$(ON_ENGINE) $(ALONE) integration.demo

console-demo: setup setup-demo  ## Tools: Start a local five-node cluster, and open the web console (root)
	$(ALONE) integration.console.demo

console-picture: setup-browser  ## Tools: Regenerate the screenshot in README.md
	@dpkg -s fonts-inter >/dev/null 2>&1 || { apt-get update -qq && apt-get install -y -qq --no-install-recommends fonts-inter >/dev/null; } \
		|| { echo "The screenshot needs the Inter font. As root, run: apt-get install fonts-inter"; exit 1; }
	$(PY) -m testkit.console_pictures --readme docs/console.png

console-pages: setup-test  ## Tools: Save console screenshots in build/pages, and report low contrast and clipped text (root)
	$(ALONE) integration.console.pictures build/pages

test-swarm-clients: setup-test  ## Long suites: Compare the API with Docker's swarm mode, and run Traefik and Prometheus (root)
	@packaging/engines.sh 28 traefik
	$(PY) -m pytest -q integration/third_party -m "soak or not soak"

test-ansible: setup-demo  ## Long suites: Check that an Ansible playbook is idempotent, using a temporary Ansible installation (root)
	$(ALONE) integration.third_party

bench: setup-test setup-bench setup-postgres  ## Tools: Run all benchmarks (root, takes hours)
	@for file in $$(grep -l __main__ bench/*.py); do name=$$(basename $$file .py); echo "== $$name"; $(ALONE) bench.$$name || exit 1; done

bench-volumes: setup-postgres

bench-%: setup-test setup-bench  # ENGINE=28: on another Docker, and beside it, where Docker is compared with
	$(ALONE) bench.$* $(if $(ENGINE),--engine $(ENGINE))

# Former names of targets
clients: test-ansible ;
safety-lists: test-security-profiles ;
test-newest: test-newest-python ;
bench-crowd: bench-leader_load ;
bench-places: bench-multi_site ;
bench-reach: bench-remote_exec ;
bench-everyday: bench-docker_commands ;
bench-plane: bench-port_publishing ;
bench-kept_logs: bench-log_retention ;

deb: setup  ## Release: Build packages for Debian 12, 13 and Ubuntu 24.04 in dist/ [RELEASE=debian13] [ARCH=arm64]
	$(PY) packaging/deb/build.py $(if $(ARCH),--arch $(ARCH)) $(RELEASE)

dist: setup  ## Release: Build the wheel, source archive, packages, SBOMs and apt repository in dist/ [SIGNING_KEY=id]
	$(PY) packaging/dist.py $(if $(SIGNING_KEY),--signing-key "$(SIGNING_KEY)") $(if $(ARCH),--arch $(ARCH)) $(RELEASE)

clean:  ## Tools: Remove .venv, unpacked engines, build output and caches
	rm -rf .venv .engines .machines build dist .mypy_cache .ruff_cache .pytest_cache .hypothesis *.egg-info
	find . -name __pycache__ -prune -exec rm -rf {} +
