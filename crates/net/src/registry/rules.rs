//! Reads the rules that a Confluent registry stores with a schema version. Confluent's serializers
//! run them, but the relay cannot.
//!
//! The registry merges the default and override rule sets of its configuration into each version
//! when that is registered. A version's own rule set is therefore complete, and changing a rule
//! takes a new version.

use serde::Deserialize;

/// The rules of one version. Its migration rules are left out, because only consumers run them.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct RuleSet {
    domain_rules: Option<Vec<Rule>>,
    encoding_rules: Option<Vec<Rule>>,
}

#[derive(Deserialize)]
struct Rule {
    name: Option<String>,
    #[serde(rename = "type")]
    rule_type: Option<String>,
    mode: Option<String>,
    disabled: Option<bool>,
}

impl RuleSet {
    /// Returns the name of the first enabled rule that encrypts fields or the whole payload.
    pub(super) fn encryption_rule(&self) -> Option<&str> {
        self.enabled().find(|rule| rule.is_encryption()).map(Rule::name)
    }

    /// Returns the names of the other enabled rules that a serializer would run.
    pub(super) fn other_write_rules(&self) -> impl Iterator<Item = &str> {
        let for_writes = self.enabled().filter(|rule| rule.mode.as_deref() != Some("READ"));
        for_writes.filter(|rule| !rule.is_encryption()).map(Rule::name)
    }

    fn enabled(&self) -> impl Iterator<Item = &Rule> {
        let rules = self.domain_rules.iter().chain(&self.encoding_rules).flatten();
        rules.filter(|rule| rule.disabled != Some(true))
    }
}

impl Rule {
    fn name(&self) -> &str {
        self.name.as_deref().unwrap_or_default()
    }

    /// Confluent's types are `ENCRYPT` and `ENCRYPT_PAYLOAD`.
    fn is_encryption(&self) -> bool {
        self.rule_type.as_ref().is_some_and(|it| it.to_ascii_uppercase().starts_with("ENCRYPT"))
    }
}
