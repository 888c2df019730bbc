//! Implements `pgoutbox import`, which converts the configuration of a Debezium connector and its
//! outbox EventRouter into a pgoutbox configuration.
//!
//! The result produces the same records where possible, and has a comment wherever it does not. No
//! secret is copied: a password becomes `${env:…}`.
//!
//! Each submodule reads the Debezium options that it converts. [`needless`] lists the options that
//! need no equivalent, each with the reason. Any remaining option is reported as unknown.
//!
//! | Step | Modules |
//! |---|---|
//! | Find the connectors in a file of any supported format, and choose one | `form`, `choice` |
//! | Merge its options with those of its Kafka Connect worker and the command line | `options`, `worker`, `request`, `connector` |
//! | Recognize Java class names, and translate `${…}` references | `class`, `reference` |
//! | Expand Debezium's regular expressions into table names, and pick the outboxes | `names`, `table_list`, `tables` |
//! | Reject a connector that masks a column of its events | `masks` |
//! | Build the source and the sink | `database`, `source`, `kafka`, `rabbitmq`, `other_sink` |
//! | Build the route | `event_router`, `regex_router`, `topic`, `converter`, `avro`, `route` |
//! | Write the file, and tell the user how the records may differ | `configuration`, `yaml`, `difference`, `summary` |
//! | Do all that for each connector of a file | `cluster` |
//!
//! The submodules share these terms:
//!
//! | Term | Meaning |
//! |---|---|
//! | Setting | One of Debezium's options with its value. A lookup flags it as *read*. An *implied* setting is not in the imported file, and so is never reported as unused |
//! | Summary | What the command tells the user: the variables to set, its *assumptions*, and the *differences* that consumers will see |
//! | Reference | A placeholder such as `${HOST}` in an option's value. To *translate* a value is to convert its references to pgoutbox's syntax. If that is impossible, the result refers to a fallback environment variable that the caller names |
//! | Notes | The comments that are written above a value in the generated YAML, which is built from `Mapping`s and `Node`s |
//! | Router | The EventRouter, which is Debezium's outbox transform |
//! | Placement | A further column that the router adds to a record: as a header, as the partition, or to the *envelope*, the object that wraps the payload |
//! | Part | The key, the value or the headers of a record. Each part has its own converter |

pub mod yaml;
mod difference;
mod summary;
mod reference;
mod options;
mod worker;
mod form;
mod class;
mod choice;
mod connector;
mod needless;
mod regex_router;
mod event_router;
mod other_sink;
mod request;
mod topic;
mod converter;
mod avro;
mod names;
mod table_list;
mod tables;
mod masks;
mod database;
mod source;
mod kafka;
mod rabbitmq;
mod route;
mod configuration;
mod cluster;
#[cfg(feature = "internals")]
pub mod fuzz;

#[cfg(test)]
mod tests;

pub use class::ConverterChoice;
pub use cluster::{ClusterConnector, debezium_cluster};
pub use configuration::Imported;
use configuration::WindowSize;
pub use difference::DifferenceKind;
use pgoutbox_config::ConfigError;
pub use request::{ImportRequest, Input};

/// Converts the Debezium connector in the request's input.
pub fn debezium(request: &ImportRequest<'_>) -> Result<Imported, ConfigError> {
    let connector = request.connector()?;
    configuration::convert(&connector, WindowSize::Default)
        .map_err(|error| error.in_file(request.input.file))
}
