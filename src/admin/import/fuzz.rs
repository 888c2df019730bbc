//! Any text is an error or a connector whose configuration can be read, and no password is in it: `fuzz/` and
//! `tests/fuzz.rs` try it.

use super::{ImportRequest, Input, debezium as import};
use crate::config::scalars;

pub fn debezium(bytes: &[u8]) {
    let text = &*String::from_utf8_lossy(bytes);
    let request = ImportRequest { input: Input { text, file: None }, ..ImportRequest::default() };
    let Ok(written) = import(&request).map(|it| it.yaml) else { return };
    scalars(&written).unwrap_or_else(|error| panic!("{error}:\n{written}"));
    let connector = request.connector().expect("what was read before");
    let password = connector.get("database.password").map_or("", |setting| &setting.value);
    // A short one may be a part of any word, and a reference is none.
    if password.len() >= 8 && !password.contains('$') && text.matches(password).count() == 1 {
        assert!(!written.contains(password), "{written}");
    }
}
