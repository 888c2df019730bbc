# Checks pull requests and main. The release workflow runs the same jobs before it publishes.
name: Checks

on:
  pull_request:
  push:
    branches: [main]
  workflow_call:

permissions:
  contents: read

jobs:
  ci:
    strategy:
      fail-fast: false
      matrix:
        # Together, these are all parts of `.ci/run full`.
        parts: [fast, 1/6, 2/6, 3/6, 4/6, 5/6, 6/6, example chaos]
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    container:
      # The slow tests need Debian 12's servers. Rust is pinned, because each release adds lints and warnings are errors.
      image: rust:1.100.1-bookworm
      # The tests need an init process to reap killed servers, and privileges to create network namespaces.
      options: --init --privileged --shm-size 2g
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-node@v4
        with:
          node-version: 26
      - uses: actions/setup-java@v4
        with:
          distribution: temurin
          java-version: 25
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      # actions/setup-python has no builds for Debian. Only python3 is linked, so that conda's other programs hide none of Debian's.
      - name: Install Python
        run: |
          micromamba create --quiet --yes --prefix /opt/python --override-channels --channel conda-forge python=3.15
          ln -s /opt/python/bin/python3 /usr/local/bin/
      # Debian's older Maven downloads the new one.
      - name: Install Maven
        env:
          VERSION: 3.10.3
        run: |
          dev/lib/install-packages maven
          env -C /tmp mvn -q -B -C dependency:copy "-Dartifact=org.apache.maven:apache-maven:$VERSION:tar.gz:bin" -DoutputDirectory=/tmp
          tar -xzf "/tmp/apache-maven-$VERSION-bin.tar.gz" -C /opt
          ln -s "/opt/apache-maven-$VERSION/bin/mvn" /usr/local/bin/
      - run: rustup component add clippy rustfmt
      - uses: actions/cache@v4
        with:
          path: |
            /var/tmp/pgoutbox-ci
            /usr/local/cargo/registry
          # The workflow pins Rust, and the scripts pin the servers. An older cache is never used, so it cannot grow.
          # `fast` has its own key, because only it builds the linters' dependencies.
          key: ci-${{ matrix.parts == 'fast' && 'fast' || 'slow' }}-${{ hashFiles('Cargo.*', '.cargo/*', '.github/workflows/checks.yml', 'dev/cargo', 'dev/tool', 'dev/lib/*') }}
      - run: CI_CACHE=/var/tmp/pgoutbox-ci bash .ci/run full ${{ matrix.parts }}
      - uses: actions/upload-artifact@v4
        if: always()
        with:
          name: test-times-${{ strategy.job-index }}
          path: target/test-times-*.txt
          if-no-files-found: ignore
      - uses: actions/upload-artifact@v4
        if: failure()
        with:
          name: test-logs-${{ strategy.job-index }}
          path: target/test-logs

  readme:
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v4
      # `script` provides the terminal at which the demo offers to install packages with sudo.
      - run: echo y | script --quiet --return --command 'make demo' /dev/null
      - run: make test

  macos:
    runs-on: macos-15
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
      - run: brew install openssl@3 pkgconf
      - run: make install PREFIX=~/.local
      - run: ~/.local/bin/pgoutbox --version
      - run: make uninstall PREFIX=~/.local
      - run: cargo test --locked --workspace --exclude pgoutbox-testkit --lib -- --skip librdkafka_patch

  compose:
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
      - run: docker compose up --build --wait
      - name: Write an order and a payment
        run: >-
          docker compose exec -T postgres psql -U postgres -c
          "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)
          SELECT kind, '1', 'Created', to_jsonb('first-' || kind) FROM unnest(ARRAY['order', 'payment']) AS kind"
      - run: docker compose exec -T pgoutbox pgoutbox wait -c /etc/pgoutbox/pgoutbox.yaml
      - name: Read the order from Kafka
        run: >-
          docker compose exec -T kafka /opt/kafka/bin/kafka-console-consumer.sh --bootstrap-server kafka:9092
          --topic outbox.event.order --from-beginning --max-messages 1 --timeout-ms 60000 | grep first-order
      - name: Read the payment from RabbitMQ
        run: >-
          curl -fsS -u relay:relay --json '{"count": 1, "ackmode": "ack_requeue_false", "encoding": "auto"}'
          http://127.0.0.1:15672/api/queues/%2f/payments/get | grep first-payment
      - name: Start a check through the published port
        run: curl -fsS --oauth2-bearer trial --json '{}' http://127.0.0.1:7432/check
      - run: docker compose logs
        if: failure()
