//! Merges the inputs of `pgoutbox import` into the options that the connector would run with.
//!
//! `--set` takes precedence over the connector's own options. These take precedence over the
//! converter flags, and those over the settings of the Kafka Connect worker.
//!
//! The *converter flags* are `--key-converter`, `--value-converter` and `--header-converter`. Like
//! the worker, they apply only to a self-managed Kafka Connect, and not to Debezium Server or
//! Confluent Cloud.

use std::path::Path;

use pgoutbox_config::ConfigError;

use super::class::{self, ConverterChoice};
use super::connector::DebeziumConnector;
use super::form::{Candidate, FileContents, NO_LOCATION};
use super::options::{CONNECTOR_CLASS_OPTION, Options, Setting, without_server_prefix};
use super::other_sink::{self, SINK_TYPE_OPTION};
use super::summary::Summary;
use super::worker::{CONVERTER_OPTIONS, EXACTLY_ONCE_OPTION, Worker};
use super::{choice, reference};

/// The limit on the entries of a list option, such as `transforms`.
const MAX_ENTRIES: usize = 100;

/// The longest regular expression that is compiled, in bytes.
const MAX_REGEX_BYTES: usize = 4 << 10;

#[derive(Clone, Copy, Debug, Default)]
pub struct Input<'a> {
    pub text: &'a str,
    /// The path to show in errors, or `None` for standard input.
    pub file: Option<&'a Path>,
}

#[derive(Debug, Default)]
pub struct ImportRequest<'a> {
    pub input: Input<'a>,
    /// The name or number of a connector in the input.
    pub connector: Option<&'a str>,
    /// The `--worker` file, which replaces any worker in `input`.
    pub worker: Option<Input<'a>>,
    /// The converter flags for the key, the value and the headers, in that order.
    pub converters: [Option<ConverterChoice>; 3],
    /// The names and values from `--set`, which replace the connector's options.
    pub overrides: &'a [(String, String)],
}

impl ImportRequest<'_> {
    /// Parses the inputs, and returns the chosen connector with its effective options.
    pub(super) fn connector(&self) -> Result<DebeziumConnector, ConfigError> {
        let workers = self.read_workers()?;
        let in_file = |error: ConfigError| error.in_file(self.input.file);
        let mut contents = FileContents::parse(self.input.text).map_err(in_file)?;
        let chosen = choice::choose_connector(&mut contents, self.input.text, self.connector)
            .map_err(in_file)?;
        self.merge_options(chosen, &contents, workers).map_err(in_file)
    }

    /// Returns the workers of the `--worker` file, if one was given.
    pub(super) fn read_workers(&self) -> Result<Option<Vec<Worker>>, ConfigError> {
        self.worker.map(read_worker_file).transpose()
    }

    /// Merges the options of `chosen`, which was found in `contents`. `workers` are those of
    /// [`Self::read_workers`].
    pub(super) fn merge_options(
        &self,
        chosen: Candidate,
        contents: &FileContents,
        workers: Option<Vec<Worker>>,
    ) -> Result<DebeziumConnector, ConfigError> {
        let mut options = chosen.options;
        let mut summary = Summary::default();
        for assumption in chosen.assumptions {
            summary.record_assumption(assumption);
        }
        for name in &options.repeated {
            summary.record_assumption(format!(
                "`{name}` is set more than once. The last value is used."
            ));
        }

        // Only Debezium Server, which runs without Kafka Connect, has `sink.*` options.
        let is_debezium_server = options.settings.iter().any(|it| it.name.starts_with("sink."));
        if is_debezium_server {
            apply_environment(&mut options, contents.server_environments.clone(), &mut summary)?;
        }
        let original_sink = options.value(SINK_TYPE_OPTION).map(str::to_owned);
        for (name, value) in self.overrides {
            let setting = Setting::implied(without_server_prefix(name), value);
            // `Setting::implied` flags the setting as read. Clear that flag, or an unused `--set`
            // would go unreported.
            options.set(Setting { is_read: false.into(), ..setting });
        }

        if is_debezium_server || class::is_confluent_cloud(&options) {
            if workers.is_some() || self.converters.iter().any(Option::is_some) {
                let message = "`--worker` and the converter flags apply only to a self-managed \
                               Kafka Connect: use `--set` to change an option";
                return Err(ConfigError::invalid(NO_LOCATION, message));
            }
            if !is_debezium_server {
                class::add_cloud_options(&mut options);
            }
        } else {
            let has_worker_file = workers.is_some();
            let workers = workers.unwrap_or_else(|| contents.workers.clone());
            let names: Vec<String> = workers.iter().filter_map(|it| it.name.clone()).collect();
            // `chosen.cluster` names the Strimzi `KafkaConnect` that runs the connector, if any.
            let worker = choice::choose_worker(workers, chosen.cluster.as_deref())?;
            match (&worker, has_worker_file) {
                (Some(_), false) => {
                    summary.record_assumption(
                        "The connector runs on the file's Kafka Connect worker.".to_owned(),
                    );
                }
                (None, true) => {
                    let cluster = chosen.cluster.unwrap_or_default();
                    return Err(choice::no_such_worker_error(&cluster, &names));
                }
                _ => {}
            }
            self.inherit_from_worker(&mut options, worker.unwrap_or_default(), &mut summary);
        }

        for setting in &mut options.settings {
            validate_and_resolve(setting, &mut summary)?;
        }
        class::expand_aliases(&mut options);
        // `--set sink.type=` has removed Debezium Server's sink. A placeholder Kafka sink takes its
        // place, so that the rest of the connector can be imported.
        if let Some(sink) = original_sink
            && options.value(SINK_TYPE_OPTION).is_none()
        {
            let sink = reference::substitute_defaults(&sink).unwrap_or(sink);
            other_sink::use_placeholder(&mut options, &sink, &mut summary);
        }
        Ok(DebeziumConnector::new(options, summary))
    }

    /// Applies the converter flags to `worker`, and adds the settings that the connector inherits
    /// from it to `options`.
    fn inherit_from_worker(
        &self,
        options: &mut Options,
        mut worker: Worker,
        summary: &mut Summary,
    ) {
        for (name, flag) in CONVERTER_OPTIONS.into_iter().zip(&self.converters) {
            if options.value(name).is_some() {
                if flag.is_some() {
                    let flag = name.replace('.', "-");
                    summary.record_assumption(format!(
                        "`--{flag}` is ignored: the connector sets `{name}`."
                    ));
                }
                continue;
            }
            if let Some(converter) = flag {
                converter.apply_to(name, &mut worker.options);
            }

            let prefix = format!("{name}.");
            // Kafka Connect ignores a connector's options for a converter, such as
            // `key.converter.schemas.enable`, unless the connector also names that
            // converter. They are removed here, except those from `--set`, which have no location
            // in the file.
            let is_ignored = |setting: &mut Setting| {
                setting.name.starts_with(&prefix) && setting.location != NO_LOCATION
            };
            for Setting { name: option, .. } in options.settings.extract_if(.., is_ignored) {
                summary.record_assumption(format!(
                    "`{option}` is ignored, as in Kafka Connect, because the connector does not \
                     set `{name}`."
                ));
            }
        }

        worker.copy_inherited_options_to(options);
        if let Some(value) = worker.options.value(EXACTLY_ONCE_OPTION) {
            options.set_default(Setting::implied(EXACTLY_ONCE_OPTION, value));
        }
        for assumption in worker.assumptions {
            summary.record_assumption(assumption);
        }
    }
}

/// Returns the workers of a `--worker` file, and fails if it has none.
fn read_worker_file(input: Input<'_>) -> Result<Vec<Worker>, ConfigError> {
    let mut found = FileContents::parse(input.text).map_err(|error| error.in_file(input.file))?;
    if found.workers.is_empty() {
        let message = "the file has no Kafka Connect worker: expected `key.converter`, \
                       `CONNECT_…` variables, Debezium's Connect image or a Strimzi `KafkaConnect`";
        let unreadable = found.unreadable.into_iter().next();
        let error = unreadable.unwrap_or_else(|| ConfigError::invalid(NO_LOCATION, message));
        return Err(error.in_file(input.file));
    }
    // Later errors name the connector's file, in which this file's line numbers would be
    // misleading.
    for setting in found.workers.iter_mut().flat_map(|worker| &mut worker.options.settings) {
        setting.location = NO_LOCATION;
    }
    Ok(found.workers)
}

/// Applies Debezium Server's environment variables, which take precedence over its properties.
/// `environments` has each set of such variables in the file.
fn apply_environment(
    options: &mut Options,
    environments: Vec<Options>,
    summary: &mut Summary,
) -> Result<(), ConfigError> {
    if environments.len() > 1 {
        let message = "the file has several sets of `DEBEZIUM_…` variables without a connector \
                       class: remove those of other servers";
        return Err(ConfigError::invalid(NO_LOCATION, message));
    }
    for setting in environments.into_iter().flat_map(|environment| environment.settings) {
        summary.record_assumption(
            "The file's `DEBEZIUM_…` variables apply to this connector.".to_owned(),
        );
        options.set(setting);
    }
    Ok(())
}

/// Checks the size limits of an option. If the option [needs a literal value](needs_literal_value),
/// this replaces its variables with their defaults, and fails if one has no default.
fn validate_and_resolve(setting: &mut Setting, summary: &mut Summary) -> Result<(), ConfigError> {
    let name = setting.name.as_str();
    let is_regex =
        name.starts_with("column.") || name.ends_with(".regex") || name.ends_with(".pattern");
    if is_regex && setting.value.len() > MAX_REGEX_BYTES {
        // The error omits the option's name, because it can hold a secret, as in
        // `column.mask.hash.SHA-256.with.salt.SECRET`.
        let message = format!("a regular expression is longer than {} KiB", MAX_REGEX_BYTES >> 10);
        return Err(ConfigError::invalid(setting.location, message));
    }

    if !needs_literal_value(name) {
        return Ok(());
    }
    if setting.items().nth(MAX_ENTRIES).is_some() {
        return Err(setting.invalid(&format!("has more than {MAX_ENTRIES} entries")));
    }
    let Some(value) = reference::substitute_defaults(&setting.value) else {
        let problem = format!("depends on a variable: pass its value with `--set {name}=VALUE`");
        return Err(setting.invalid(&problem));
    };
    if value != setting.value {
        summary.record_assumption(format!("`{name}` has its variable's default value, `{value}`."));
        setting.value = value;
    }
    Ok(())
}

/// Whether the option determines what the import writes, so that it cannot remain a variable.
fn needs_literal_value(name: &str) -> bool {
    const NAMES: [&str; 8] = [
        CONNECTOR_CLASS_OPTION,
        "transforms",
        "plugin.name",
        "sink.type",
        "format.key",
        "format.value",
        "format.header",
        "slot.drop.on.stop",
    ];
    const SUFFIXES: [&str; 6] = [
        ".schemas.enable",
        ".ssl.enabled",
        "routingKey.source",
        ".negate",
        ".predicate",
        "sasl.mechanism",
    ];
    const EVENT_ROUTER_INFIXES: [&str; 4] =
        [".table.", ".route.by.", ".route.tombstone.", ".route.topic.regex"];
    NAMES.contains(&name)
        || CONVERTER_OPTIONS.contains(&name)
        || SUFFIXES.iter().any(|end| name.ends_with(end))
        || (name.starts_with("transforms.")
            && EVENT_ROUTER_INFIXES.iter().any(|part| name.contains(part)))
}
