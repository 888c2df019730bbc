//! Completes the fixes that recommend `init` while a table is new to the configuration.
//!
//! A relay sends such a table from its first row, and `check` announces that backfill. Plain `init`
//! would demand a choice about the table's existing rows, whatever it was run for.

use pgoutbox_config::PostgresConfig;
use pgoutbox_primitives::advice::INIT;
use pgoutbox_report::finding::Finding;

use super::Preflight;

impl Preflight {
    /// Whether the relay exists, and `init` would add a configured table to its stored state.
    pub fn has_added_tables(&self, source: &PostgresConfig) -> bool {
        let Some(view) = self.view.as_ref().filter(|it| it.stored.is_trusted) else { return false };
        let known_state = view.stored.effective_state(&view.catalog, Some(source));
        view.catalog.tables.values().any(|table| known_state.is_added(table))
    }
}

/// Adds `--existing send` to each `init` that the findings' fixes recommend.
pub fn make_fixes_send_existing_rows(findings: &mut [Finding]) {
    for fix in findings.iter_mut().filter_map(|finding| finding.fix.as_mut()) {
        *fix = with_existing_send(fix);
    }
}

fn with_existing_send(fix: &str) -> String {
    with_existing_flags(fix, &["--existing", "send"])
}

/// Adds `flags`, which choose what becomes of existing rows, to each `init` that `fix` recommends.
pub fn with_existing_flags(fix: &str, flags: &[&str]) -> String {
    // `--print` changes nothing, and cannot be combined with `--existing`.
    if fix.contains(" --existing") || fix.contains(" --print") {
        return fix.to_owned();
    }
    fix.replace(&format!("`{INIT}"), &format!("`{}", INIT.with_args(flags)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_init_that_sets_up_the_relay_gets_the_option_once() {
        let fix = with_existing_send(&format!("`{INIT}`, or `{INIT} --url ADMIN`"));
        assert_eq!(
            fix,
            format!("`{INIT} --existing send`, or `{INIT} --existing send --url ADMIN`")
        );
        for unchanged in [fix, format!("`{INIT} --print`"), "`GRANT SELECT ON a TO b`".to_owned()] {
            assert_eq!(with_existing_send(&unchanged), unchanged);
        }
    }
}
