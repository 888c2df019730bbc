//! Tells a fault of one table from a mistake in the configuration or the setup.
//!
//! A fault is *isolated* if another table or the stored state shows that the configuration can
//! work. A running relay survives such a fault, so it must not prevent a start either.

use std::collections::HashMap;

use pgoutbox_outbox::{Role, RoleSource, Shape};
use pgoutbox_postgres_store::RelayView;
use pgoutbox_postgres_table::{Catalog, Table};
use pgoutbox_primitives::failure::Failure;
use pgoutbox_report::finding::{Finding, Level};
use pgoutbox_routing::Router;

use super::table::subject;
use super::{Preflight, is_missing_grant};

/// Checks that `table` has the columns that the configuration refers to, with suitable types.
/// `shape` is its layout.
///
/// Returns a warning for an isolated fault, and fails for any other. A column hold gets no finding
/// here, because it is reported with the other results of migrations.
pub(super) fn check_configured_columns(
    router: &Router,
    catalog: &Catalog,
    table: &Table,
    shape: &Shape,
) -> Result<Option<Finding>, Failure> {
    let mut tables = catalog.tables.values();

    if let Some(hold) = &shape.bindings.hold {
        let is_typo = |name: &&str| !tables.clone().any(|it| has_had_column(it, name));
        if table.resolver.absent_names().iter().any(is_typo) {
            // Both errors suggest a similar name, which the hold does not.
            if table.resolver.lacks_required_column() {
                Shape::resolve(&table.config, shape.columns.clone())?;
            }
            router.check_columns(shape).map_err(|error| hold.explain(error.into()))?;
        }
        return Ok(None);
    }

    let Err(error) = router.check_columns(shape) else { return Ok(None) };
    let failure = Failure::from(error);
    if table.is_named || !tables.any(|it| router.check_columns(&it.shape).is_ok()) {
        return Err(failure);
    }
    let finding = Finding::from_failure(subject(&table.config), &failure);
    Ok(Some(Finding { severity: Level::Warning, ..finding }))
}

/// Turns the errors about a table's publication or grants into warnings, if a running relay would
/// have survived them. The session then treats the table as if the fault had begun while it ran: it
/// pins the table, and confirms nothing until it is published.
///
/// The stored state must show that the relay streams the configured `publication`, and list the
/// table's name or pattern. Otherwise the fault is a mistake in the setup.
pub(super) fn tolerate_isolated_errors(preflight: &mut Preflight, publication: &str) {
    let Preflight { findings, coverage: Some(coverage), view: Some(view), .. } = preflight else {
        return;
    };
    let RelayView { stored, catalog, .. } = &*view;
    let Some(stored_state) = stored.current_state() else { return };
    let is_error = |finding: &Finding| finding.severity == Level::Error;
    // A polling relay stores its configuration's publication too, although it has never read it.
    let streams_publication =
        stored.may_own_slot() && stored_state.registry.publication == publication;
    if !streams_publication || !findings.iter().any(is_error) {
        return;
    }

    // A finding about an inheritance child concerns the table that it inherits from.
    let mut tables_by_subject: HashMap<String, &Table> = HashMap::new();
    for table in catalog.tables.values() {
        tables_by_subject.insert(subject(&table.config), table);
    }
    for (child, root) in &coverage.partitions {
        if let Some(&table) = tables_by_subject.get(&format!("table `{root}`")) {
            tables_by_subject.insert(format!("table `{child}`"), table);
        }
    }
    let table_of = |finding: &Finding| tables_by_subject.get(&finding.subject).copied();

    let omissions: Vec<Finding> =
        coverage.omissions.iter().map(Finding::from_failure_with_leading_subject).collect();
    for finding in findings.iter_mut().filter(|finding| is_error(finding)) {
        let Some(table) = table_of(finding) else { continue };
        // A table has no `fingerprint` while it is unpublished. One that is published without a
        // column stays an error, because its first row would stop all tables.
        let is_handled_omission = omissions.contains(finding) && table.fingerprint.is_none();
        let is_known = stored_state.registry.matches(&table.name);
        if is_known && (is_handled_omission || is_missing_grant(finding)) {
            finding.severity = Level::Warning;
        }
    }
}

/// Whether `table` has ever had a column for the configured `name`, which may be that of a role.
fn has_had_column(table: &Table, name: &str) -> bool {
    let has_role =
        |role: Role| role.name() == name && matches!(table.shape.role(role), RoleSource::Column(_));
    table.resolver.history().all_names().any(|it| it == name) || Role::ALL.into_iter().any(has_role)
}
