//! Handles a Debezium Server whose sink `pgoutbox import` does not convert, such as NATS or SQS.
//!
//! The import refuses such a sink unless `--set sink.type=` removes it. It then writes a Kafka sink
//! as a placeholder for the user to replace, and a route that sends the server's message bodies.

use pgoutbox_config::ConfigError;

use super::connector::DebeziumConnector;
use super::event_router::EventRouter;
use super::form::NO_LOCATION;
use super::options::{Options, Setting};
use super::summary::Summary;

/// The option that selects the sink. Only Debezium Server has it.
pub(super) const SINK_TYPE_OPTION: &str = "sink.type";

/// Returns the error for `sink_type`, which names a sink that the import does not convert.
pub(super) fn refusal(sink_type: &Setting) -> ConfigError {
    sink_type.invalid(&format!(
        "is `{}`, but the import converts only `kafka` and `rabbitmq`: import with `--set sink.type=`, and replace the sink; \
         pgoutbox also has `nats`, `sqs`, `sns` and `http`",
        sink_type.value
    ))
}

/// Replaces the sink of type `removed` with the placeholder Kafka sink. The connector thus remains
/// a Debezium Server, whose `format.…` options decide how the records are encoded.
pub(super) fn use_placeholder(options: &mut Options, removed: &str, summary: &mut Summary) {
    options.set(Setting::implied(SINK_TYPE_OPTION, "kafka"));
    if removed == "kafka" {
        return;
    }
    // The other sink's records may differ from Kafka's, so `--strict` must not pass.
    summary.record_encoding_assumption(format!(
        "The Kafka sink is a placeholder for Debezium Server's `{removed}` sink. Replace it, and \
         set the route's destination. The route keeps the body, but compare the headers with those \
         that your consumers read."
    ));

    match removed {
        // Debezium Server's SNS sink ignores `format.…` for the headers and for a string value.
        "sns" => {
            send_as_text(options, "format.header");
            if !has_struct_value(options) {
                send_as_text(options, "format.value");
            }
        }
        // Debezium Server's SQS sink sends no headers, so no consumer depends on their format.
        "sqs" => send_as_text(options, "format.header"),
        "http" => summary.record_assumption(
            "The webhook does not read Debezium Server's `X-DEBEZIUM-…` headers: pgoutbox adds no \
             prefix and no Base64 encoding. If it needs a certain `content-type`, add that header \
             to the route."
                .to_owned(),
        ),
        _ => {}
    }
}

/// Makes the option `format` select plain text, unless the user has given it with `--set`. Such an
/// option is recognized by having no location in the file.
fn send_as_text(options: &mut Options, format: &str) {
    if options.find(format).is_none_or(|setting| setting.location != NO_LOCATION) {
        options.set(Setting::implied(format, "simplestring"));
    }
}

/// Whether the router's value is an envelope or an expanded payload. An invalid router counts as
/// neither, because the import reports it later.
fn has_struct_value(options: &Options) -> bool {
    let connector = DebeziumConnector::new(options.clone(), Summary::default());
    EventRouter::of(&connector).is_ok_and(|router| router.value_is_struct())
}
