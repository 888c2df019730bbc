//! Explains why some Debezium options have no pgoutbox equivalent. `pgoutbox import` writes these
//! explanations as a comment at the end of the generated configuration.

use super::connector::DebeziumConnector;
use super::event_router::EventRouter;

/// Each entry has a reason, and the space-separated options that it applies to. A trailing `*`
/// matches any suffix, and the first matching entry wins. The options with an empty reason are too
/// trivial to report.
const REASONS: [(&str, &str); 19] = [
    (
        "",
        "tasks.* config.* consumer.* admin.* predicate* negate key.* value.* header.* format.* \
         table.field.event.type table.ignore.builtin database.history.* after.state.only \
         database.tcpKeepAlive include.schema.changes",
    ),
    (
        "the slot retains everything that Debezium has not confirmed",
        "snapshot.* incremental.snapshot.* legacy.snapshot.max.threads read.only streaming.delay.ms",
    ),
    (
        "positions are confirmed as events settle, and an idle outbox retains no WAL",
        "heartbeat.* topic.heartbeat.* lsn.flush.* flush.lsn.source status.update.interval.ms offset.* \
         offsets.* internal.slot.seek.to.known.offset.on.start xmin.fetch.interval.ms \
         database.shutdown.drain.timeout.ms",
    ),
    (
        "events are streamed, and `source.postgres.window` limits how many are in flight",
        "max.batch.size max.queue.* poll.* queue.provider.* record.processing.* executor.* \
         task.management.*",
    ),
    (
        "transient failures are retried indefinitely",
        "errors.max.retries errors.retry.* retriable.* internal.custom.retriable.exception slot.max.retries \
         slot.retry.delay.ms internal.create.slot.command.timeout connection.validation.timeout.ms \
         database.query.timeout.ms",
    ),
    (
        "undeliverable events are not skipped by default",
        "errors.* event.processing.failure.handling.mode event.converting.failure.handling.mode",
    ),
    (
        "delivery is at least once; duplicates have the same ID",
        "exactly.once.* transaction.boundary*",
    ),
    (
        "values use PostgreSQL's text format, without a Kafka Connect schema",
        "table.json.payload.* table.field.event.schema.version binary.handling.mode \
         decimal.handling.mode time.precision.mode interval.handling.mode hstore.handling.mode \
         money.fraction.digits include.unknown.datatypes schema.refresh.mode \
         schema.name.adjustment.mode field.name.adjustment.mode sanitize.field.names \
         unavailable.value.placeholder toasted.value.placeholder converters post.processors \
         datatype.propagate.source.type source.struct.version",
    ),
    (
        "a missing column is an error at startup; remove the line that refers to it",
        "table.field.additional.missing table.fields.additional.error.on.missing",
    ),
    ("`OTEL_*` variables configure the spans; see docs/tracing.md", "tracing.*"),
    (
        "only inserts into the outbox are events, and each becomes one record",
        "tombstones.on.delete skipped.operations message.* \
         skip.messages.without.change table.exclude.list table.blacklist schema.* \
         table.filter.excluded.cache.size replica.identity.autoset.values guardrail.*",
    ),
    ("the sink's `create_topics` applies to all topics", "topic.creation.*"),
    (
        "pgoutbox writes only to event topics, which have no prefix",
        "provide.transaction.metadata topic.* database.server.name include.schema.comments",
    ),
    (
        "`pgoutbox init` creates missing objects, and `pgoutbox check` validates the setup",
        "publication.* publish.via.partition.root slot.failover slot.stream.params \
         database.initial.statements",
    ),
    (
        "the relay sets acknowledgements, retries and size limits itself; see docs/kafka.md",
        "producer.override.acks producer.override.enable.idempotence producer.override.retries \
         producer.override.max.* producer.override.delivery.timeout.ms \
         producer.override.request.timeout.ms producer.override.buffer.memory sink.kafka.producer.acks \
         sink.kafka.wait.*",
    ),
    (
        "Kafka Connect ignores these in a connector; producer settings begin with `producer.override.`",
        "bootstrap.servers internal.key.converter* internal.value.converter*",
    ),
    (
        "pgoutbox has its own commands, logs, metrics and alerts",
        "signal.* notification.* custom.* statistics.metrics.enabled internal.advanced.metrics.enable \
         internal.offset.activity.monitor.interval.ms internal.wal.search.warning.interval.ms \
         wal.search.warning.interval.ms openlineage.* quarkus.* api.enabled",
    ),
    (
        "messages are always persistent and use publisher confirms",
        "sink.rabbitmq.deliveryMode sink.rabbitmq.routingKeyDurable",
    ),
    (
        "not imported; see docs/configuration.md for the connection's settings",
        "sink.* producer.* driver.* kafka.*",
    ),
];

/// Returns the comment lines for the options that the import has not used: one for each reason that
/// applies, and one for unknown options.
pub(super) fn explain_unused_options(
    connector: &DebeziumConnector,
    router: &EventRouter<'_>,
) -> Vec<String> {
    let mut unexplained = connector.unread_names();
    // The EventRouter's options are listed without their prefix, `transforms.NAME.`.
    for name in &mut unexplained {
        *name = router.strip_option_prefix(name).unwrap_or(name);
    }

    let mut lines = Vec::new();
    for (reason, patterns) in REASONS {
        let has_this_reason = |option: &mut &str| {
            patterns.split_whitespace().any(|pattern| pattern_matches(pattern, option))
        };
        let options: Vec<&str> = unexplained.extract_if(.., has_this_reason).collect();
        if !options.is_empty() && !reason.is_empty() {
            lines.push(format!("- {}: {reason}", options.join(", ")));
        }
    }
    if !unexplained.is_empty() {
        lines.push(format!("- {}: unknown", unexplained.join(", ")));
    }
    lines
}

fn pattern_matches(pattern: &str, option: &str) -> bool {
    match pattern.strip_suffix('*') {
        Some(prefix) => option.starts_with(prefix),
        None => option == pattern,
    }
}
