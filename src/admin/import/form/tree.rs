//! YAML and JSON documents: a connector, a worker's environment or another form can be at any depth.

use super::{Contents, NOWHERE, flat, resource};
use crate::admin::import::options::{CLASS, Options, Setting};
use crate::config::{Branch, ConfigError, Scalar, Tree, documents};

pub(super) fn read(found: &mut Contents, text: &str, line: u32) -> Result<(), ConfigError> {
    let documents = documents(text, line).map_err(|error| match is_template(text) {
        true => ConfigError::invalid(NOWHERE, TEMPLATE),
        false => error,
    })?;
    for document in &documents {
        if found.depth > 0 {
            found.nested_bytes = found.nested_bytes.saturating_add(document.bytes());
        }
        found.count(document.size())?;
        let is_compose = document.at("services").is_some();
        Walk { found, is_compose }.visit(document, Context::default())?;
    }
    Ok(())
}

const TEMPLATE: &str = "the file is a template with `{{ … }}`: render it first, for example with \
                        `helm template`, and import the output";

fn is_template(text: &str) -> bool {
    text.lines().any(|line| line.contains("{{") && line.contains("}}"))
}

/// What the map around a value says about it.
#[derive(Clone, Copy, Default)]
struct Context<'a> {
    name: Option<&'a str>,
    /// The container's image.
    image: Option<&'a str>,
}

struct Walk<'a> {
    found: &'a mut Contents,
    /// Compose reads `$$` as one dollar sign.
    is_compose: bool,
}

impl Walk<'_> {
    fn visit(&mut self, tree: &Tree, parent: Context<'_>) -> Result<(), ConfigError> {
        let image = parent.image;
        match &tree.branch {
            Branch::Null => Ok(()),
            Branch::Text(text) => self.found.nested(&self.unescaped(text), tree.location.line),
            Branch::List(items) => {
                self.variables(items.iter().filter_map(listed_variable).collect(), image)?;
                let mut others = items.iter().filter(|item| !is_assignment(item));
                others.try_for_each(|item| self.visit(item, Context::default()))
            }
            Branch::Map(_) if resource::read(self.found, tree, parent.name)? => self.found.count(0),
            Branch::Map(_) if tree.text_at(CLASS).is_some() => self.connector(tree, parent.name),
            Branch::Map(_) if tree.text_at("debezium.source.connector.class").is_some() => {
                self.variables(tree.scalars(), image)
            }
            Branch::Map(entries) => {
                let is_variable = |name: &str| {
                    name.starts_with("debezium.") || !name.contains(char::is_lowercase)
                };
                let variables = entries.iter().filter(|(name, _)| is_variable(name));
                self.variables(variables.filter_map(mapped_variable).collect(), image)?;
                let context = Context { name: resource::name(tree), image: tree.text_at("image") };
                entries.iter().try_for_each(|(_, value)| self.visit(value, context))
            }
        }
    }

    /// The options alone, or below `config` with the name beside it.
    fn connector(&mut self, tree: &Tree, name: Option<&str>) -> Result<(), ConfigError> {
        let scalars = tree.scalars();
        let mut options = Options::of(scalars.iter().map(|it| Setting::of(&it.path, it)))?;
        if let Some(name) = name {
            options.set_default(Setting::implied("name", name));
        }
        self.found.connector(options);
        self.found.count(0)
    }

    fn variables(&mut self, mut all: Vec<Scalar>, image: Option<&str>) -> Result<(), ConfigError> {
        if all.is_empty() {
            return Ok(());
        }
        all.iter_mut().for_each(|variable| variable.text = self.unescaped(&variable.text));
        flat::classify(self.found, &all, image)
    }

    fn unescaped(&self, text: &str) -> String {
        if self.is_compose { text.replace("$$", "$") } else { text.to_owned() }
    }
}

fn is_assignment(item: &Tree) -> bool {
    item.text().is_some_and(|text| !text.contains(['\n', '"'])) && listed_variable(item).is_some()
}

/// `NAME: value`
fn mapped_variable((name, value): &(String, Tree)) -> Option<Scalar> {
    let text = match &value.branch {
        Branch::Text(text) => text.clone(),
        Branch::Null => inherited(name),
        Branch::List(_) | Branch::Map(_) => return None,
    };
    Some(Scalar { path: name.clone(), text, location: value.location })
}

/// Compose's `NAME=value` and `NAME`, or Kubernetes' `{name: NAME, value: …}` and `{name: NAME, valueFrom: …}`.
fn listed_variable(item: &Tree) -> Option<Scalar> {
    let (name, text) = match item.text().map(|text| (text, text.split_once('='))) {
        Some((_, Some((name, value)))) => (name, value.to_owned()),
        Some((name, None)) if !name.contains(char::is_lowercase) => (name, inherited(name)),
        Some(_) => return None,
        None => {
            let name = item.text_at("name")?;
            let value = item.text_at("value").map(with_references);
            (name, value.or_else(|| item.at("valueFrom").map(|_| inherited(name)))?)
        }
    };
    let is_name = name.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '_' | '.' | '-'));
    is_name.then(|| Scalar { path: name.to_owned(), text, location: item.location })
}

/// A variable whose value is not in the file.
fn inherited(name: &str) -> String {
    format!("${{env:{}}}", name.replace(['.', '-'], "_"))
}

/// Kubernetes writes a reference to another variable as `$(NAME)`.
fn with_references(value: &str) -> String {
    let mut parts = value.split("$(");
    let first = parts.next().unwrap_or_default().to_owned();
    parts.fold(first, |text, part| match part.split_once(')') {
        Some((name, rest)) => text + &inherited(name) + rest,
        None => text + "$(" + part,
    })
}
