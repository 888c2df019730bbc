//! Provides the fuzz target for `pgoutbox import`, which `fuzz/` and `tests/fuzz.rs` run.

use pgoutbox_config::scalars;

use super::{ImportRequest, Input, debezium as import};

/// A shorter password could appear in the output by chance, as a part of another word.
const MIN_CHECKED_PASSWORD_BYTES: usize = 8;

/// Imports arbitrary bytes. The import must either fail, or produce valid YAML that does not
/// contain the database password.
pub fn debezium(bytes: &[u8]) {
    let text = &*String::from_utf8_lossy(bytes);
    let request = ImportRequest { input: Input { text, file: None }, ..ImportRequest::default() };
    let Ok(yaml) = import(&request).map(|it| it.yaml) else { return };
    // `scalars` parses the output, which proves that it is valid YAML.
    scalars(&yaml).unwrap_or_else(|error| panic!("{error}:\n{yaml}"));

    // The import has already read the connector successfully, so this cannot fail.
    let connector = request.connector().expect("what was read before");
    let password = connector.get("database.password").map_or("", |setting| &setting.value);
    // A variable reference is not a secret, and text that also occurs elsewhere in the input may be
    // copied from there.
    if password.len() >= MIN_CHECKED_PASSWORD_BYTES
        && !password.contains('$')
        && text.matches(password).count() == 1
    {
        assert!(!yaml.contains(password), "{yaml}");
    }
}
