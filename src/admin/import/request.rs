//! The inputs of an import, merged into the options that Kafka Connect would use.

use std::path::Path;

use super::class::{self, ConverterChoice};
use super::connector::DebeziumConnector;
use super::form::{Contents, NOWHERE};
use super::options::{CLASS, Options, Setting, without_server_prefix};
use super::summary::Summary;
use super::worker::{CONVERTERS, Worker};
use super::{choice, reference};
use crate::config::ConfigError;

/// The most entries of `transforms`, or of a list of additional fields.
const MAX_ENTRIES: usize = 100;

/// The longest regular expression that is compiled, in bytes.
const MAX_REGEX: usize = 4 << 10;

/// A file's text.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Input<'a> {
    pub(crate) text: &'a str,
    /// For errors; `None` is standard input.
    pub(crate) file: Option<&'a Path>,
}

#[derive(Debug, Default)]
pub(crate) struct ImportRequest<'a> {
    pub(crate) input: Input<'a>,
    /// The name or number of a connector in the input.
    pub(crate) connector: Option<&'a str>,
    /// Replaces a worker in the input.
    pub(crate) worker: Option<Input<'a>>,
    /// The worker's converters for key, value and headers.
    pub(crate) converters: [Option<ConverterChoice>; 3],
    /// Options that replace the connector's.
    pub(crate) overrides: &'a [(String, String)],
}

impl ImportRequest<'_> {
    pub(super) fn connector(&self) -> Result<DebeziumConnector, ConfigError> {
        let in_worker_file = self.worker.map(workers).transpose()?;
        self.merged(in_worker_file).map_err(|error| error.in_file(self.input.file))
    }

    fn merged(&self, workers: Option<Vec<Worker>>) -> Result<DebeziumConnector, ConfigError> {
        let mut found = Contents::of(self.input.text)?;
        let chosen = choice::connector(&mut found, self.input.text, self.connector)?;
        let mut options = chosen.options;
        let mut summary = Summary::default();
        chosen.assumptions.into_iter().for_each(|text| summary.assume(text));
        for name in &options.repeated {
            summary.assume(format!("`{name}` is set more than once. The last value is used."));
        }
        let is_server = options.settings.iter().any(|it| it.name.starts_with("sink."));
        if is_server {
            apply_environment(&mut options, found.overrides, &mut summary)?;
        }
        for (name, value) in self.overrides {
            let setting = Setting::implied(without_server_prefix(name), value);
            options.set(Setting { is_read: false.into(), ..setting });
        }
        if is_server || class::is_cloud(&options) {
            if workers.is_some() || self.converters.iter().any(Option::is_some) {
                let message = "`--worker` and the converter flags apply only to a self-managed \
                               Kafka Connect: use `--set` to change an option";
                return Err(ConfigError::invalid(NOWHERE, message));
            }
            if !is_server {
                class::add_cloud_options(&mut options);
            }
        } else {
            let is_given = workers.is_some();
            let worker =
                choice::worker(workers.unwrap_or(found.workers), chosen.cluster.as_deref())?;
            match (&worker, is_given) {
                (Some(_), false) => {
                    summary.assume(
                        "The connector runs on the file's Kafka Connect worker.".to_owned(),
                    );
                }
                (None, true) => {
                    let message = "the `--worker` file has no `KafkaConnect` with the name in the \
                                   connector's `strimzi.io/cluster` label";
                    return Err(ConfigError::invalid(NOWHERE, message));
                }
                _ => {}
            }
            self.inherit(&mut options, worker.unwrap_or_default(), &mut summary);
        }
        options.settings.iter_mut().try_for_each(|setting| resolve(setting, &mut summary))?;
        class::normalize(&mut options);
        Ok(DebeziumConnector::new(options, summary))
    }

    fn inherit(&self, options: &mut Options, mut worker: Worker, summary: &mut Summary) {
        for (name, flag) in CONVERTERS.into_iter().zip(&self.converters) {
            if options.value(name).is_some() {
                if flag.is_some() {
                    let flag = name.replace('.', "-");
                    summary.assume(format!("`--{flag}` is ignored: the connector sets `{name}`."));
                }
                continue;
            }
            flag.iter().for_each(|converter| converter.set(name, &mut worker.options));
            let prefix = format!("{name}.");
            let is_void = |it: &mut Setting| it.name.starts_with(&prefix) && it.location != NOWHERE;
            for Setting { name: option, .. } in options.settings.extract_if(.., is_void) {
                summary.assume(format!(
                    "`{option}` is ignored, as in Kafka Connect, because the connector does not \
                     set `{name}`."
                ));
            }
        }
        worker.bequeath(options);
        worker.assumptions.into_iter().for_each(|text| summary.assume(text));
    }
}

/// The workers of a `--worker` file.
fn workers(input: Input<'_>) -> Result<Vec<Worker>, ConfigError> {
    let mut found = Contents::of(input.text).map_err(|error| error.in_file(input.file))?;
    if found.workers.is_empty() {
        let message = "the file has no Kafka Connect worker: expected `key.converter`, \
                       `CONNECT_…` variables, Debezium's Connect image or a Strimzi `KafkaConnect`";
        return Err(ConfigError::invalid(NOWHERE, message).in_file(input.file));
    }
    // Later errors are reported in the connector's file.
    for setting in found.workers.iter_mut().flat_map(|worker| &mut worker.options.settings) {
        setting.location = NOWHERE;
    }
    Ok(found.workers)
}

/// Debezium Server's environment takes precedence over its properties.
fn apply_environment(
    options: &mut Options,
    environments: Vec<Options>,
    summary: &mut Summary,
) -> Result<(), ConfigError> {
    if environments.len() > 1 {
        let message = "the file has several sets of `DEBEZIUM_…` variables without a connector \
                       class: remove those of other servers";
        return Err(ConfigError::invalid(NOWHERE, message));
    }
    for setting in environments.into_iter().flat_map(|environment| environment.settings) {
        summary.assume("The file's `DEBEZIUM_…` variables apply to this connector.".to_owned());
        options.set(setting);
    }
    Ok(())
}

/// An option that decides what the import writes cannot be left to a variable.
fn resolve(setting: &mut Setting, summary: &mut Summary) -> Result<(), ConfigError> {
    let name = setting.name.as_str();
    let is_regex =
        name.starts_with("column.") || name.ends_with(".regex") || name.ends_with(".pattern");
    if is_regex && setting.value.len() > MAX_REGEX {
        // The name of a column mask can hold a secret.
        let message = format!("a regular expression is longer than {} KiB", MAX_REGEX >> 10);
        return Err(ConfigError::invalid(setting.location, message));
    }
    if !decides(name) {
        return Ok(());
    }
    if setting.items().nth(MAX_ENTRIES).is_some() {
        return Err(setting.invalid(&format!("has more than {MAX_ENTRIES} entries")));
    }
    let Some(value) = reference::defaults(&setting.value) else {
        let must = format!("depends on a variable: pass its value with `--set {name}=VALUE`");
        return Err(setting.invalid(&must));
    };
    if value != setting.value {
        summary.assume(format!("`{name}` has its variable's default value, `{value}`."));
        setting.value = value;
    }
    Ok(())
}

fn decides(name: &str) -> bool {
    const NAMES: [&str; 8] = [
        CLASS,
        "transforms",
        "plugin.name",
        "sink.type",
        "format.key",
        "format.value",
        "format.header",
        "slot.drop.on.stop",
    ];
    const ENDS: [&str; 6] = [
        ".schemas.enable",
        ".ssl.enabled",
        "routingKey.source",
        ".negate",
        ".predicate",
        "sasl.mechanism",
    ];
    const OF_ROUTER: [&str; 4] =
        [".table.", ".route.by.", ".route.tombstone.", ".route.topic.regex"];
    NAMES.contains(&name)
        || CONVERTERS.contains(&name)
        || ENDS.iter().any(|end| name.ends_with(end))
        || (name.starts_with("transforms.") && OF_ROUTER.iter().any(|part| name.contains(part)))
}
