//! Searches YAML and JSON documents for connectors and Kafka Connect workers, for `pgoutbox
//! import`.
//!
//! Any node can be a connector, a container's environment, or a string that embeds another format,
//! such as Java properties. An environment variable is represented as a `Scalar`, whose `path` is
//! the variable's name.

use pgoutbox_config::{ConfigError, Scalar, Tree, TreeContent, parse_documents};

use super::{FileContents, NO_LOCATION, flat, resource};
use crate::options::{CONNECTOR_CLASS_OPTION, Options, Setting};

pub(super) fn read(contents: &mut FileContents, text: &str, line: u32) -> Result<(), ConfigError> {
    let documents = parse_documents(text, line).map_err(|error| match is_template(text) {
        true => ConfigError::invalid(NO_LOCATION, UNRENDERED_TEMPLATE_MESSAGE),
        false => error,
    })?;
    for document in &documents {
        // A document that is embedded in another format counts towards the limit on embedded text.
        if contents.depth > 0 {
            contents.nested_bytes = contents.nested_bytes.saturating_add(document.text_bytes());
        }
        contents.count_towards_limits(document.node_count())?;
        let is_compose = document.at("services").is_some();
        DocumentVisitor { contents, is_compose }.visit(document, ParentFields::default())?;
    }
    Ok(())
}

const UNRENDERED_TEMPLATE_MESSAGE: &str = "the file is a template with `{{ … }}`: render it first, for example with \
                        `helm template`, and import the output";

fn is_template(text: &str) -> bool {
    text.lines().any(|line| line.contains("{{") && line.contains("}}"))
}

/// The fields of the enclosing map that describe a node.
#[derive(Clone, Copy, Default)]
struct ParentFields<'a> {
    /// The default name for a connector in the node.
    name: Option<&'a str>,
    /// The container's image.
    image: Option<&'a str>,
}

struct DocumentVisitor<'a> {
    contents: &'a mut FileContents,
    /// Whether the document is a Compose file, in which `$$` stands for one dollar sign.
    is_compose: bool,
}

impl DocumentVisitor<'_> {
    fn visit(&mut self, tree: &Tree, parent: ParentFields<'_>) -> Result<(), ConfigError> {
        let image = parent.image;
        match &tree.content {
            TreeContent::Null => Ok(()),
            TreeContent::Text(text) => {
                self.contents.read_embedded(&self.unescaped(text), tree.location.line)
            }
            TreeContent::List(items) => {
                self.read_environment(
                    items.iter().filter_map(variable_from_list_item).collect(),
                    image,
                )?;
                let mut others = items.iter().filter(|item| !is_assignment(item));
                others.try_for_each(|item| self.visit(item, ParentFields::default()))
            }
            // If the map is a known Kubernetes resource, the call in this match guard has already
            // added it to `contents`.
            TreeContent::Map(_)
                if resource::read_if_recognized(self.contents, tree, parent.name)? =>
            {
                self.contents.check_limits()
            }
            TreeContent::Map(_) if tree.text_at(CONNECTOR_CLASS_OPTION).is_some() => {
                self.add_connector(tree, parent.name)
            }
            // The map has Debezium Server's properties. Once flattened, they are read like its
            // environment variables.
            TreeContent::Map(_) if tree.text_at("debezium.source.connector.class").is_some() => {
                self.read_environment(tree.scalars(), image)
            }
            // Any other map may be a container's environment, and may also have connectors further
            // down.
            TreeContent::Map(entries) => {
                // An entry counts as a variable if its name is in upper case, or is a property of
                // Debezium Server.
                let is_variable = |name: &str| {
                    name.starts_with("debezium.") || !name.contains(char::is_lowercase)
                };
                let variables = entries.iter().filter(|(name, _)| is_variable(name));
                self.read_environment(
                    variables.filter_map(variable_from_map_entry).collect(),
                    image,
                )?;
                let parent_fields =
                    ParentFields { name: resource::name(tree), image: tree.text_at("image") };
                entries.iter().try_for_each(|(_, value)| self.visit(value, parent_fields))
            }
        }
    }

    /// Adds the connector whose options are the map `tree`. `name` is its default name, as in
    /// `{name: …, config: {…}}`.
    fn add_connector(&mut self, tree: &Tree, name: Option<&str>) -> Result<(), ConfigError> {
        let scalars = tree.scalars();
        let mut options = Options::of(scalars.iter().map(|it| Setting::from_scalar(&it.path, it)))?;
        if let Some(name) = name {
            options.set_default(Setting::implied("name", name));
        }
        self.contents.add_connector(options);
        self.contents.check_limits()
    }

    /// Adds the connector or worker that these environment variables configure, if any.
    fn read_environment(
        &mut self,
        mut variables: Vec<Scalar>,
        image: Option<&str>,
    ) -> Result<(), ConfigError> {
        if variables.is_empty() {
            return Ok(());
        }
        for variable in &mut variables {
            variable.text = self.unescaped(&variable.text);
        }
        flat::add_if_recognized(self.contents, &variables, image)
    }

    fn unescaped(&self, text: &str) -> String {
        if self.is_compose { text.replace("$$", "$") } else { text.to_owned() }
    }
}

/// Whether a list item only sets a variable, and so need not be searched further. This is false for
/// an item with a line break or a quote, which could also embed properties or JSON.
fn is_assignment(item: &Tree) -> bool {
    item.text().is_some_and(|text| !text.contains(['\n', '"']))
        && variable_from_list_item(item).is_some()
}

/// Reads a variable from a map entry of the form `NAME: value`.
fn variable_from_map_entry((name, value): &(String, Tree)) -> Option<Scalar> {
    let text = match &value.content {
        TreeContent::Text(text) => text.clone(),
        // Compose takes a variable without a value from its own environment.
        TreeContent::Null => env_reference(name),
        TreeContent::List(_) | TreeContent::Map(_) => return None,
    };
    Some(Scalar { path: name.clone(), text, location: value.location })
}

/// Reads a variable from a list item: Compose's `NAME=value` or `NAME`, or Kubernetes' `{name:
/// NAME, value: …}` or `{name: NAME, valueFrom: …}`.
fn variable_from_list_item(item: &Tree) -> Option<Scalar> {
    let (name, text) = match item.text() {
        Some(entry) => match entry.split_once('=') {
            Some((name, value)) => (name, value.to_owned()),
            None if !entry.contains(char::is_lowercase) => (entry, env_reference(entry)),
            None => return None,
        },
        None => {
            let name = item.text_at("name")?;
            let value = match item.text_at("value") {
                Some(value) => translate_kubernetes_references(value),
                None if item.at("valueFrom").is_some() => env_reference(name),
                None => return None,
            };
            (name, value)
        }
    };
    let is_name = name.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '_' | '.' | '-'));
    is_name.then(|| Scalar { path: name.to_owned(), text, location: item.location })
}

/// Returns the reference `${env:NAME}`, for a variable whose value is not in the file.
fn env_reference(name: &str) -> String {
    format!("${{env:{}}}", name.replace(['.', '-'], "_"))
}

/// Replaces each of Kubernetes' variable references, `$(NAME)`, with `${env:NAME}`.
fn translate_kubernetes_references(value: &str) -> String {
    let mut parts = value.split("$(");
    let first = parts.next().unwrap_or_default().to_owned();
    parts.fold(first, |text, part| match part.split_once(')') {
        Some((name, rest)) => text + &env_reference(name) + rest,
        None => text + "$(" + part,
    })
}
