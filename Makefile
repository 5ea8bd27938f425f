# Each target installs its own dependencies. `make help` lists the targets.
SHELL := /bin/sh
PY := .venv/bin/python
ALONE := $(PY) -m testkit.leftovers
# A long suite draws one seed, unless you set SEED. NIGHTLY=1 adds the repetitions. See testkit/sampling.py.
SEED ?= $(eval SEED := $(strip $(shell od -An -N3 -tu4 /dev/urandom)))$(SEED)
SEEDED = echo "Seed $(SEED). To repeat this run, add SEED=$(SEED)."; export SHOAL_TEST_SEED=$(SEED);
NIGHTLY ?=
SEEDS ?= $(if $(NIGHTLY),10000,1000)
DURATION ?= $(if $(NIGHTLY),30m,5m)
SIDE_BY_SIDE ?= 5
ENGINE ?=
SHARD :=
AREA = $(SHARD_$(SHARD))
REPORT :=
NEWEST_ENGINE := 28-containerd
SITE ?= build/docs
ON_ENGINE = $(if $(ENGINE),export PATH="$(CURDIR)/.engines/$(ENGINE)/bin:$$PATH" SHOAL_TEST_ENGINE=$(ENGINE);)
# $(call OPTIONAL,NAMES,consequence) unpacks engines or tools. CI may not skip their tests: it retries once, and then fails.
OPTIONAL = packaging/engines.sh $(1) || $(if $(CI),packaging/engines.sh $(1),echo "$(2)")
unexport PYTHONDONTWRITEBYTECODE  # see conftest.py

.PHONY: help setup engines other-engines lint format docs test check check-rest check-tools check-static test-fast test-slow test-smoke test-unprivileged test-integration test-haproxy test-apps test-week test-guides test-rollouts test-backup-faults test-vm test-security-profiles sim chaos soak release-check nightly demo console-demo console-picture console-pages bench test-ansible deb dist clean

# A target's comment is "## GROUP: description".
HELP_GROUPS := Everyday|Parts of make check|Long suites|Release|Tools

help:  ## Tools: List the targets
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { at = index($$2, ": "); group = substr($$2, 1, at - 1); \
			rows[group] = rows[group] sprintf("  %-24s%s\n", $$1, substr($$2, at + 2)) } \
		END { count = split("$(HELP_GROUPS)", groups, "|"); for (i = 1; i <= count; i++) print groups[i] ":\n" rows[groups[i]] }' Makefile
	@echo 'Run the targets marked (root) as root. Variables in brackets are optional: make sim SEEDS=200'
	@echo 'A long suite prints its seed, which SEED=n reuses. NIGHTLY=1 adds its repetitions.'

setup:  ## Everyday: Create the Python environment in .venv
	@packaging/setup.sh

setup-%:  # and, as root, install a group of system packages (packaging/packages.sh)
	@packaging/setup.sh $*

engines: setup  ## Tools: Unpack other container engines and versions of tools into .engines/
	@packaging/engines.sh 26 28-containerd podman nft-old nft-new rsync-old restic-old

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

docs: setup  ## Parts of make check: Update the manual's tables, build it in build/docs, and check its links and search
	$(PY) -m testkit.manual.tables
	$(PY) -m mkdocs build --site-dir $(SITE)
	$(PY) packaging/docs/check_site.py $(SITE)

# testkit/runner/suites.py runs these parts in order, and those that are joined by + side by side. It sets REPORT.
TEST_PARTS := test-fast+test-smoke
REST_PARTS := test-integration+test-slow+check-static test-unprivileged
PYTEST = $(PY) -m pytest -q -p testkit.runner.pytest_failures $(if $(REPORT),-rN --junitxml=$(REPORT))
LONG_PYTEST = $(PYTEST) $(if $(NIGHTLY)$(CELLS),--nightly) $(if $(CELLS),-k "$(CELLS)")
NO_SKIPS := $(if $(CI),--require-tools)
QUICK := not soak and not slow
# For parts that use the time that the integration tests spend waiting. See pytest_configure in conftest.py.
NICE := nice -n 19

test: setup-smoke  ## Everyday: Run the quick unit tests and simulations, and the smoke tests on a real cluster
	@$(PY) -m testkit.runner.suites $(TEST_PARTS)

check: check-tools  ## Everyday: Run everything that CI runs: `make test`, lint, types, the manual and the other tests
	@$(PY) -m testkit.runner.suites $(TEST_PARTS) $(REST_PARTS)

check-rest: check-tools  ## Parts of make check: Run the part of `make check` that `make test` leaves out
	@$(PY) -m testkit.runner.suites $(REST_PARTS)

check-tools: other-engines  # Tests need these too. If one can't be installed, check-static reports it.
	@$(PY) packaging/lint_js.py --install 2>/dev/null || true

check-static: setup  # the manual isn't built in build/, because the tests of install.sh remove that directory
	@$(NICE) $(MAKE) --no-print-directory --keep-going lint docs SITE=.pytest_cache/docs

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

AREAS = $(sort $(patsubst integration/%/,%,$(dir $(wildcard integration/*/test_*.py))))
# The areas that have no target of their own, and their division among parallel CI jobs.
CHECK_AREAS = $(filter-out apps backup_faults guides smoke,$(AREAS))
SHARD_1 := console extensions access clients
SHARD_2 := network ingress proxy faults
SHARD_3 := engines installation nodes adoption
SHARD_4 = $(filter-out $(SHARD_1) $(SHARD_2) $(SHARD_3),$(CHECK_AREAS))
AREA_PATHS = $(foreach area,$(AREA),$(if $(filter $(area),$(AREAS)),integration/$(area),$(error AREA must be among: $(AREAS))))
INTEGRATION = $(PYTEST) -n $(SIDE_BY_SIDE) --dist loadgroup --no-loadscope-reorder $(or $(AREA_PATHS),integration) -m "not soak"

other-engines: setup-test setup-postgres  # that the tests want beside the installed one
	@$(call OPTIONAL,28-containerd,The tests of Docker 28 will be skipped.)
	@$(call OPTIONAL,cli-29,The test of Docker CLI 29 will be skipped.)
	@$(call OPTIONAL,compose,The comparison with Docker Compose will be skipped.)
	@$(call OPTIONAL,podman,The tests of Podman will be skipped.)
	@$(call OPTIONAL,nft-old nft-new,The tests with other versions of nftables will be skipped.)
	@$(call OPTIONAL,rsync-old restic-old restic,The tests with other versions of rsync and restic will be skipped.)
	@$(call OPTIONAL,sshfs,The tests of shared storage will be skipped.)
	@$(call OPTIONAL,rclone,The tests of backups to S3 and REST servers will be skipped.)
	@$(call OPTIONAL,oidc-provider,The SSO tests will be skipped.)

test-integration: setup-test $(if $(ENGINE),,other-engines)  ## Parts of make check: Run the integration tests (root) [AREA=network] [ENGINE=20|26|28|28-containerd|containerd|containerd-1.7]
ifeq ($(ENGINE),)
	SHOAL_TEST_TMPFS=1 $(INTEGRATION) $(NO_SKIPS)
else
	@packaging/engines.sh $(ENGINE)
	$(ON_ENGINE) $(INTEGRATION)
endif

test-engine-%:
	@$(MAKE) --no-print-directory test-integration ENGINE=$*

test-apps test-week chaos: ENGINE := $(or $(ENGINE),$(NEWEST_ENGINE))

test-apps: setup-apps  ## Long suites: Test real applications, and compare with Docker Compose (root) [CELLS=oracle]
	@packaging/engines.sh 28 $(ENGINE) compose buildx rclone
	@$(PY) -m integration.apps.image_builder >/dev/null
	@$(SEEDED) $(ON_ENGINE) $(LONG_PYTEST) integration/apps --ignore integration/apps/test_week.py

test-week: setup-test  ## Long suites: Play a team's week on a project (root)
	@packaging/engines.sh 28 $(ENGINE)
	@$(SEEDED) $(ON_ENGINE) $(LONG_PYTEST) integration/apps/test_week.py

test-guides: setup-test setup-apps setup-postgres  ## Long suites: Follow the guides in sequence on one cluster (root)
	@packaging/engines.sh rclone sops
	$(PYTEST) -vvx integration/guides

test-rollouts: setup-test  ## Long suites: Check every kind of rollout against an outside observer (root) [CELLS="git and good"]
	@$(call OPTIONAL,28-containerd,The installed Docker will be used.)
	@$(SEEDED) ROLLOUTS=all SHOAL_TEST_TMPFS=1 $(LONG_PYTEST) -vv integration/rollouts

test-haproxy: setup-test  ## Long suites: Run the tests of HTTP ingress with HAProxy 3.2 or later (root)
	@packaging/engines.sh haproxy-new
	PATH="$(CURDIR)/.engines/haproxy-new/bin:$$PATH" $(LONG_PYTEST) integration/ingress --ignore-glob '*/test_dns_*'

RESTIC ?= $(if $(NIGHTLY),installed newest,installed)
FAULTS_AT_ONCE ?= 4

test-backup-faults: setup-test  ## Long suites: Cross backups and restores with faults of an S3 repository (root) [CELLS="verify and pack"] [RESTIC=installed|newest]
	@packaging/engines.sh 28-containerd rclone $(if $(filter newest,$(RESTIC)),restic)
	@$(SEEDED) failed=0; for restic in $(RESTIC); do \
		BACKUP_RESTIC=$$restic SHOAL_TEST_TMPFS=1 $(LONG_PYTEST) -vv -n $(FAULTS_AT_ONCE) --dist loadgroup integration/backup_faults || failed=1; \
	done; exit $$failed

test-security-profiles: setup-demo  ## Release: Compare Shoal's containerd security profiles with the newest Docker and containerd (root)
	@packaging/engines.sh newest
	$(PY) -m pytest -q integration/engines/test_containerd_bundle.py

VM_TESTS ?= cluster failover host memory arm64

# Without a mount namespace, programs that start meanwhile would hold the mounts of the disks.
test-vm: setup-vm setup-postgres  ## Long suites: Test on stock Debian VMs with systemd (root) [SUITE=bookworm|trixie] [VM_TESTS=cluster|failover|host|memory|arm64]
	for part in $(VM_TESTS); do NIGHTLY=$(NIGHTLY) unshare --mount $(ALONE) integration.vm.stock_$$part || exit 1; done

test-vm-%:
	@$(MAKE) --no-print-directory test-vm VM_TESTS=$*

sim: setup  ## Long suites: Simulate clusters, Raft and disaster recovery deterministically [SEEDS=n]
	@$(SEEDED) $(PY) -m tests.sim.run --first $(SEED) --seeds $(SEEDS)
	$(PY) -m tests.sim.run raft --first $(SEED) --seeds $$((($(SEEDS) + 9) / 10))
	$(PY) -m tests.sim.run recovery --first $(SEED) --seeds $$((($(SEEDS) + 9) / 10))

chaos: setup-apps  ## Long suites: Run random operations and faults (root) [DURATION=5m] [RESTARTS=no, to find leaks]
	@[ -z "$(ENGINE)" ] || packaging/engines.sh $(ENGINE)
	@$(SEEDED) $(ON_ENGINE) $(ALONE) integration.chaos --duration $(DURATION) --seed $(SEED) $(if $(filter no,$(RESTARTS)),--no-restarts)

STEPS ?= root:demo root:test user:demo user:test

.PHONY: test-used-machine
test-used-machine: setup-smoke  ## Long suites: Run the demo and the tests on a machine with its own Docker and settings (root) [STEPS=user:test-fast]
	packaging/used_machine.sh $(STEPS)

# Stages that mostly wait, or use one core, run side by side. Beside soak, the databases of test-apps fail their checks.
RELEASE_STAGES = soak+test-guides test-week+test-backup-faults+test-haproxy+chaos test-rollouts \
	test-apps+test-vm-cluster+test-vm-host test-vm-failover test-vm-memory+test-vm-arm64 sim test-used-machine
NIGHTLY_STAGES = soak test-apps test-week test-backup-faults chaos test-rollouts sim test-vm-cluster \
	$(addprefix test-engine-,20 26 28-containerd containerd)
RUN_STAGES = $(SEEDED) SEED=$(SEED) NIGHTLY=$(NIGHTLY) $(PY) -m testkit.runner.suites --need-engine $(or $(STAGES),$(1)) \
	|| { echo "After a fix, run make check, and each failed stage with SEED=$(SEED)$(if $(NIGHTLY), NIGHTLY=1)."; exit 1; }

release-check: tools-for-soak setup-vm  ## Release: Run each long scenario once (root) [SEED=n]
	@packaging/engines.sh compose buildx rclone sops haproxy-new  # before the stages that share them
	@$(PY) -m integration.apps.image_builder >/dev/null
	@$(call RUN_STAGES,$(RELEASE_STAGES))

nightly: NIGHTLY := 1
nightly: setup-test  ## Long suites: Run the long suites with further seeds, engines and table cells (root) [STAGES="chaos sim"]
	@$(call RUN_STAGES,$(NIGHTLY_STAGES))

.PHONY: tools-for-soak
tools-for-soak: other-engines setup-apps
	@$(call OPTIONAL,$(if $(NIGHTLY),26) containerd buildx,Some tests of builds will be skipped.)
	@$(call OPTIONAL,traefik,The test of Traefik will be skipped.)

SOAK = $(if $(NIGHTLY),-m "soak or hypothesis" --hypothesis-profile=random --hypothesis-seed=$(SEED),-m soak --hypothesis-profile=seeded)

# test-rollouts runs all of integration/rollouts.
soak: tools-for-soak  ## Long suites: Run the scenarios that CI leaves out, or all tests of an area (root) [AREA=upgrades] [CELLS=nat]
	@$(SEEDED) $(LONG_PYTEST) -n $(SIDE_BY_SIDE) --dist loadgroup --no-loadscope-reorder \
		$(or $(AREA_PATHS),$(SOAK) tests integration --ignore integration/rollouts)

demo: setup-demo  ## Everyday: Start a local five-node cluster, then kill a worker and the leader [ENGINE=containerd]
	@[ -z "$(ENGINE)" ] || packaging/engines.sh $(ENGINE)
	$(ON_ENGINE) $(ALONE) integration.demo

console-demo: setup setup-demo  ## Tools: Start a local five-node cluster, and open the web console (root)
	$(ALONE) integration.console.demo

console-picture: setup-browser  ## Tools: Regenerate the screenshot in README.md
	@dpkg -s fonts-inter >/dev/null 2>&1 || { apt-get update -qq && apt-get install -y -qq --no-install-recommends fonts-inter >/dev/null; } \
		|| { echo "The screenshot needs the Inter font. As root, run: apt-get install fonts-inter"; exit 1; }
	$(PY) -m testkit.console.console_pictures --readme docs/console.png

console-pages: setup-test  ## Tools: Save console screenshots in build/pages, and report low contrast and clipped text (root)
	$(ALONE) integration.console.pictures build/pages

test-ansible: setup-demo  ## Long suites: Check that an Ansible playbook is idempotent, using a temporary Ansible installation (root)
	$(ALONE) integration.third_party

bench: setup-test setup-bench setup-postgres  ## Tools: Run all benchmarks (root, takes hours)
	@for name in $$(grep -l __main__ bench/*/*.py | sed 's/.py$$//' | tr / .); do echo "== $$name"; $(ALONE) $$name || exit 1; done

bench-volumes: setup-postgres

BENCHMARK = $(subst /,.,$(basename $(wildcard bench/*/$*.py)))

bench-%: setup-test setup-bench  # ENGINE=28: on another Docker, and beside it, where Docker is compared with
	$(ALONE) $(or $(BENCHMARK),$(error There is no benchmark named $*. See bench/__init__.py)) $(if $(ENGINE),--engine $(ENGINE))

deb: setup  ## Release: Build the package for Debian and Ubuntu in dist/ [ARCH=arm64]
	$(PY) packaging/deb/build.py $(if $(ARCH),--arch $(ARCH))

dist: setup  ## Release: Build the wheel, source archive, packages, SBOMs and apt repository in dist/ [SIGNING_KEY=id]
	$(PY) packaging/dist.py $(if $(SIGNING_KEY),--signing-key "$(SIGNING_KEY)") $(if $(ARCH),--arch $(ARCH))

clean:  ## Tools: Remove .venv, a downloaded Python, unpacked engines, build output and caches
	rm -rf .venv .python .engines .machines build dist .mypy_cache .ruff_cache .pytest_cache .hypothesis *.egg-info
	find . -name __pycache__ -prune -exec rm -rf {} +
