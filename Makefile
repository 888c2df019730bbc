# What a newcomer types. The work is done by cargo and by the scripts in dev/; `make` alone lists the targets.

.DEFAULT_GOAL := help
.PHONY: help example test-frameworks check-examples check-web-ui check-release check-dependencies check-advisories site demo demo-cassandra test test-slow test-upgrade test-cluster test-kubernetes test-collector simulate chaos check format bench bench-outage bench-fleet compare parity fuzz helm pictures test-soak soak dist test-dist chaos-dist install uninstall services-down test-hosts test-arm64 check-setup check-shards writable-prefix

# What the tests need of the crate beyond a release: places where a test may break the relay on purpose.
TEST_FEATURES := --features sabotage
# Stable rustfmt takes these options only on its command line.
WRAP_COMMENTS := --config wrap_comments=true,comment_width=100

help: ## List the targets
	@awk -F ':.*## ' '/^[a-z0-9-]+:.*## / { printf "  make %-18s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

demo: export PGOUTBOX_SERVICES_OLDEST := off
demo: ## Relay events to local Kafka and RabbitMQ brokers and verify delivery (DEMO_SECONDS=15)
	@dev/check-host
	@dev/services allowed build postgres kafka rabbitmq
	@dev/services install build
	@dev/demo

demo-cassandra: ## Relay events from a local Cassandra node to Kafka and verify delivery (DEMO_SECONDS=15)
	@dev/check-host
	@dev/services allowed build cassandra kafka
	@dev/services install build
	@dev/demo-cassandra

example: ## Run the order service in examples/orders, killing the relay and the consumer midway
	@dev/check-host
	@dev/examples orders

test: ## Run the unit tests, the simulation, and the main features on real servers (FILTER=part_of_a_name)
	@dev/check-host
	@dev/test fast $(FILTER)

test-slow: ## Run the remaining tests: faults, Cassandra, the browser and older servers (FILTER=, SHARD=2/6)
	@dev/check-host slow
	@dev/test $(if $(SHARD),--shard '$(SHARD)') slow $(FILTER)

test-upgrade: ## Build the previous release from git history, upgrade from it under load, and roll back
	dev/test-upgrade

test-hosts: ## Run the demo and the tests in new minimal Debian 12 and 13 systems (requires root; HOSTS=, HOSTS_COMMIT=)
	@dev/test-hosts $(HOSTS)

test-arm64: ## Cross-build the static ARM64 binary, and kill it under load in qemu
	@dev/test-arm64

test-frameworks: ## Run the recipes for JPA, Django, TypeORM, Drizzle, Spring Kafka, Spring Cloud AWS and NestJS
	@dev/examples recipes

test-cluster: ## Fail over Patroni and kill Kafka and RabbitMQ nodes under load (CLUSTER_PHASES=, CLUSTER_BIN=)
	@dev/test-cluster

test-kubernetes: ## Operate the Helm chart under load in a private cluster (requires root; FILTER=)
	@dev/test-kubernetes $(FILTER)

simulate: export SIMULATION_HISTORIES ?= 1000000
simulate: ## Simulate the core and the tracker under faults (SIMULATION_HISTORIES=1000000, SIMULATION_SEED=)
	@dev/services install build
	dev/cargo test --locked --config profile.dev.opt-level=2 --config 'profile.dev.package."*".opt-level=0' \
		--package pgoutbox-simulation generated -- --nocapture

chaos: ## Run random faults and operations against real servers (CHAOS_SEED=, CHAOS_FAULTS=)
	@dev/chaos

check: ## Run shellcheck, rustfmt, clippy and rustdoc
	@dev/services install build shellcheck
	dev/check-scripts
	cargo fmt --all --check -- $(WRAP_COMMENTS)
	dev/cargo clippy --locked --workspace --all-targets $(TEST_FEATURES) -- -D warnings
	dev/cargo clippy --locked --test chaos --test cluster $(TEST_FEATURES) -- -D warnings
	dev/cargo clippy --locked --no-default-features -- -D warnings
	RUSTDOCFLAGS='-D warnings' dev/cargo doc --locked --workspace --exclude pgoutbox-testkit --no-deps --document-private-items $(TEST_FEATURES)

format: ## Format the Rust code, and wrap its comments at 100 columns
	cargo fmt --all -- $(WRAP_COMMENTS)

check-shards: ## Check that every slow test is in exactly one shard
	@dev/check-shards

check-setup: ## Test the scripts that prepare a host and that install pgoutbox
	@dev/test-setup

check-examples: ## Run the linters and type checkers on examples/, and ruff on tests/
	@dev/examples check

check-web-ui: ## Run ESLint and tsc on the web UI's scripts
	@dev/check-web-ui

check-release: ## Lint the workflows, and test the release script without publishing
	dev/tool actionlint .github/workflows/*.yml
	dev/test-release

check-dependencies: ## Check the licenses and sources of the crates, and that none is banned
	dev/tool cargo-deny --locked check --allow duplicate licenses bans sources

check-advisories: ## Check the crates against RustSec's advisories (requires access to GitHub)
	dev/tool cargo-deny --locked check advisories

site: ## Build the manual as a searchable site in target/site, and check its links
	@dev/site

# Cassandra runs with its optimizing compiler, as in production.
bench: export CASSANDRA_JIT_LEVEL := 4
bench: ## Measure throughput, latency and memory; write the results to target/bench.jsonl
	@dev/services install
	cargo bench --locked --features internals --bench relay --no-run
	dev/with-services bench postgres cassandra kafka rabbitmq -- cargo bench --locked --features internals --bench relay

compare: export BENCH_ONLY ?= compare
compare: ## Compare with Debezium, pg_recvlogical and a polling loop; write target/compare.md
	@dev/services install build postgres kafka debezium
	cargo bench --locked --features internals --bench relay --no-run
	dev/with-services bench postgres -- cargo bench --locked --features internals --bench relay

bench-outage: export BENCH_ONLY ?= outage
bench-outage: ## Measure the WAL that broker outages retain, and the recovery; write target/outage.svg
	@dev/services install build postgres kafka rabbitmq alertmanager debezium
	cargo bench --locked --features internals --bench relay --no-run
	dev/with-services bench postgres rabbitmq -- cargo bench --locked --features internals --bench relay

bench-fleet: export BENCH_ONLY ?= fleet
bench-fleet: ## Compare 20 relays with one Kafka Connect worker, and measure the supervisor of 10 and 100 relays
	@dev/services install build postgres kafka debezium
	cargo bench --locked --features internals --bench relay --no-run
	dev/with-services bench postgres -- cargo bench --locked --features internals --bench relay

parity: export PGOUTBOX_SERVICES_SYNC := off
parity: ## Record Debezium's output for the cases in tests/parity (PGOUTBOX_PARITY=case,case)
	@dev/services install build postgres kafka debezium registry
	dev/with-services parity postgres registry -- dev/run-tests $(TEST_FEATURES) --test=it -- --ignored parity::

test-collector: export PGOUTBOX_SERVICES_SYNC := off
test-collector: ## Send spans to the OpenTelemetry Collector's receiver (requires Go)
	@dev/services install build postgres kafka
	cd dev/collector && go vet && go build -o ../../target/collector
	dev/with-services test postgres kafka -- dev/run-tests $(TEST_FEATURES) --test=it -- --ignored the_collector

fuzz: ## Fuzz the protocol and configuration parsers (FUZZ_SECONDS=600 per target)
	@dev/services install build
	@dev/fuzz

helm: ## Lint the Helm chart, render it to tests/helm and validate the manifests (requires Go)
	dev/helm/render

pictures: export PGOUTBOX_SERVICES_SYNC := off
pictures: ## Regenerate the screenshots and the sample output in the manual
	@dev/services install build postgres kafka rabbitmq chromium
	SCREENSHOTS='$(CURDIR)/target' dev/with-services pictures postgres kafka rabbitmq -- dev/run-tests $(TEST_FEATURES) --test=it -- \
		--include-ignored readme_screenshots_are_regenerated samples_are_recorded_again a_dead_broker_outranks_parked_events
	cp target/OneBrokerDown+Parked-1366.png docs/incident.png

test-soak: ## Run all tests with full-size loads and real timeouts on every server version (FILTER=)
	@dev/check-host slow
	PGOUTBOX_SOAK=1 dev/test all $(FILTER)

soak: ## Run the demo for an hour (SOAK_SECONDS=3600)
	@$(MAKE) --no-print-directory demo DEMO_SECONDS=$(or $(SOAK_SECONDS),3600)

dist: ## Build a static binary, packages and a container image in target/dist
	@dev/dist

test-dist: export PGOUTBOX_SERVICES_SYNC := off
test-dist: ## Test the output of `make dist` on minimal Ubuntu 22.04, Debian 12 and 13 with systemd, and run chaos-dist (requires root)
	@dev/services install build postgres kafka machines
	dev/with-services test postgres kafka -- dev/run-tests $(TEST_FEATURES) --test=it -- --ignored installed::
	@$(MAKE) --no-print-directory chaos-dist

# Seed 5 streams the WAL to Kafka with merged requests, so it runs the optimized build of the librdkafka patch.
# The actions that are left out depend on switches that only the feature `sabotage` has.
chaos-dist: export CHAOS_BIN := target/dist/pgoutbox
chaos-dist: export CHAOS_SEED ?= 5
chaos-dist: export CHAOS_FAULTS ?= all,-takeovers,-wal_pressure,-disturb_catch_up,-large_events
chaos-dist: ## Run one chaos seed against the binary of `make dist` (CHAOS_SEED=5)
	@test -x $(CHAOS_BIN) || { echo '$(CHAOS_BIN) is missing: run `make dist`' >&2; exit 1; }
	@dev/chaos

# A build without the optional features has its own folder, so that one kind is never installed in place of the other.
IS_MINIMAL := $(filter-out 0,$(MINIMAL))
BUILD_FOLDER := target$(if $(IS_MINIMAL),/minimal)
BUILD_OPTIONS := $(if $(IS_MINIMAL),--no-default-features --target-dir $(BUILD_FOLDER))
PROGRAM := $(BUILD_FOLDER)/release/pgoutbox

install: writable-prefix $(PROGRAM) ## Build and install a release binary (PREFIX=/usr/local, DESTDIR=, MINIMAL=1)
	@PREFIX='$(PREFIX)' DESTDIR='$(DESTDIR)' dev/install $(PROGRAM)

uninstall: ## Remove the files that `make install` installed
	@PREFIX='$(PREFIX)' DESTDIR='$(DESTDIR)' dev/install --remove

writable-prefix:
	@PREFIX='$(PREFIX)' DESTDIR='$(DESTDIR)' dev/install --check

# Built anew if any source is newer: an older build is never installed.
$(PROGRAM): $(shell find Cargo.* crates librdkafka-patch src migrations -type f)
	@dev/check-build-tools
	@jobs=$$(dev/build-jobs) && \
		echo 'Building pgoutbox with optimizations. A first build takes 10 to 20 minutes on two cores.' && \
		CARGO_BUILD_JOBS=$$jobs cargo build --release --locked $(BUILD_OPTIONS)

services-down: ## Stop the servers left by an interrupted run
	@for set in '' demo test bench; do PGOUTBOX_SERVICES_SET=$$set dev/services down; done
