//! The configured slot and its marker.

use postgres_protocol::escape::escape_identifier;

use super::{Context, Finding, Level, Preflight};
use crate::failure::Failure;
use crate::lsn::Lsn;
use crate::replication::marker::{self, Decision, Marker, StateFormat, TableState, Unsent};
use crate::replication::publication::Coverage;
use crate::replication::quote::literal;
use crate::replication::slot::{self, PLUGIN, SlotInfo};
use crate::shell;

const IS_AHEAD: &str = "\
SELECT age(pg_snapshot_xmin($1::text::pg_snapshot)::xid) > age($2::text::xid)";

const MAY_PARK: &str = "\
SELECT bool_and(has_table_privilege('pgoutbox.parked', privilege))
FROM unnest(ARRAY['SELECT', 'INSERT', 'UPDATE', 'DELETE']) AS privilege";

/// Looks at slot and marker. The decision stays open where the marker's table is not as it should be.
pub(super) async fn ask(
    context: &Context<'_>,
    name: &str,
    preflight: &mut Preflight,
) -> Result<(), Failure> {
    let Preflight { findings, slot, marker, decision, coverage, .. } = preflight;
    *slot = slot::describe(context.session, name).await?;
    let unusable = match StateFormat::read(context.session, name).await? {
        StateFormat::V0 => {
            let finding = Finding::of(&StateFormat::migration_needed());
            findings.push(Finding { severity: Level::Warning, ..finding });
            None
        }
        StateFormat::V1 => own_tables(context).await?,
    };
    let refused = match unusable {
        Some(unusable) => {
            findings.push(unusable);
            never_usable(context, name, slot.as_ref(), None).await?
        }
        None => {
            let judged = judge(context, name, slot.as_ref()).await?;
            (*decision, *marker) = (Some(judged.0), judged.1);
            judged.2
        }
    };
    match (refused, slot) {
        (Some(failure), _) => findings.push(Finding::of(&failure)),
        (None, Some(slot)) if !matches!(decision, Some(Decision::RunFromTables)) => {
            findings.push(state(&context.config.name, name, slot));
            if matches!(decision, Some(Decision::Adopt)) {
                let message =
                    "has no relay state, so it was created outside pgoutbox; `run` adopts it";
                let finding = Finding::warning(format!("slot `{name}`"), message);
                findings.push(finding.fix("`pgoutbox init`"));
            }
            if let Some(marker) = marker {
                findings.extend(passed_over(context, name, slot, marker).await?);
            }
        }
        // What `init` has to make first is named already.
        (None, None) if decision.is_none() => {}
        (None, _) => {
            let message = "`run` creates it once the backfill has caught up";
            findings.push(Finding::ok(format!("slot `{name}`"), message));
        }
    }
    if let (Some(marker), Some(coverage)) = (marker, coverage) {
        findings.extend(created_again(context, name, marker, coverage).await?);
    }
    Ok(())
}

/// What the slot `name` means together with its marker, and what keeps a relay of this configuration from
/// reading it, if anything; `found` is the slot, where it exists.
pub async fn judge(
    context: &Context<'_>,
    name: &str,
    found: Option<&SlotInfo>,
) -> Result<(Decision, Option<Marker>, Option<Failure>), Failure> {
    let source = &context.config.source;
    let (decision, marker) = marker::judge(context.session, name, source, found).await?;
    let refused = match &decision {
        Decision::NeverMade(failure) | Decision::Stop(_, failure) => Some(failure.clone()),
        // That one is replaced, whatever has become of it.
        Decision::RunFromTables => {
            found.and_then(|slot| wrong_kind(name, slot, &context.settings.dbname))
        }
        _ => never_usable(context, name, found, marker.as_ref()).await?,
    };
    Ok((decision, marker, refused))
}

/// Rows that are not known to be published, and were committed before the slot began. Where a relay was killed, it
/// may have sent them in its last moments; or the slot has been created again since, and no limit shows that.
pub async fn passed_over(
    context: &Context<'_>,
    name: &str,
    slot: &SlotInfo,
    marker: &Marker,
) -> Result<Option<Finding>, Failure> {
    let (Some(published), Some(xid)) = (&marker.published, slot.catalog_xmin.as_deref()) else {
        return Ok(None);
    };
    if marker.polls || slot.holder.is_some() || marker.was_closed_at(slot.confirmed_flush_lsn) {
        return Ok(None);
    }
    let Context { config, session, .. } = context;
    // Mostly the slot is behind, and no row has to be looked at.
    let doing = "comparing transactions";
    let row = session.query_one(doing, IS_AHEAD, &[&published.snapshot, &xid]).await?;
    if !row.get::<_, bool>(0) {
        return Ok(None);
    }
    let source = &config.source;
    let unsent = Unsent::count_before(session, source, Some(marker), Some(xid)).await?;
    let message = format!(
        "may be missing rows written before its creation: {unsent}; either the relay was killed \
         just after publishing them, or the slot was recreated"
    );
    // What is known to be published goes on with the relay.
    let fix = format!(
        "if the slot was recreated: `{}` backfills the rows and resumes on a new slot",
        shell::command(["pgoutbox", "recover", "--from", &published.snapshot])
    );
    let finding = Finding::warning(format!("slot `{name}`"), message).fix(fix);
    Ok((!unsent.is_none()).then_some(finding))
}

/// Whether rows may be missing since a table was created again.
async fn created_again(
    context: &Context<'_>,
    name: &str,
    marker: &Marker,
    coverage: &Coverage,
) -> Result<Option<Finding>, Failure> {
    let is_asked = coverage.gaps.is_empty() && !marker.polls;
    let published = marker.published.as_ref().filter(|_| is_asked);
    if published.is_none_or(|published| coverage.places.continue_from(&published.of)) {
        return Ok(None);
    }
    let source = &context.config.source;
    let unsent = Unsent::count(context.session, source, Some(marker)).await?;
    let finding = Finding::from_failure(format!("slot `{name}`"), &marker::created_again(&unsent));
    Ok(Some(Finding { severity: Level::Warning, ..finding }))
}

/// What is wrong with the relay's own tables, if anything. Whether the marker may be written is found by writing one and
/// taking it back.
pub(super) async fn own_tables(context: &Context<'_>) -> Result<Option<Finding>, Failure> {
    let session = context.session;
    for (name, state) in marker::table_states(session).await? {
        let problem = match state {
            TableState::Ready => continue,
            TableState::Missing => "does not exist".to_owned(),
            TableState::Lacks(columns) => {
                format!("was created by an earlier release and lacks `{}`", columns.join("`, `"))
            }
        };
        let fix = "`pgoutbox init`, or `pgoutbox init --url ADMIN` as an administrator";
        return Ok(Some(Finding::error(format!("table `pgoutbox.{name}`"), problem).fix(fix)));
    }
    let server = marker::server(session).await?;
    session.batch("beginning a transaction", "BEGIN").await?;
    let written = marker::write(session, "pgoutbox check", &server, Lsn::ZERO, None).await;
    session.batch("rolling back the relay state write test", "ROLLBACK").await?;
    let role = escape_identifier(&context.settings.user);
    if let Err(failure) = written {
        let fix = format!(
            "`GRANT USAGE ON SCHEMA pgoutbox TO {role}`, `GRANT SELECT, INSERT, UPDATE ON \
             pgoutbox.relay TO {role}`"
        );
        return Ok(Some(Finding::from_failure("table `pgoutbox.relay`", &failure).fix(fix)));
    }
    let doing = "checking privileges";
    let may_park: bool = session.query_one(doing, MAY_PARK, &[]).await?.get(0);
    let denied = || {
        let message =
            format!("role `{}` lacks read or write privileges on it", context.settings.user);
        let fix = format!("`GRANT SELECT, INSERT, UPDATE, DELETE ON pgoutbox.parked TO {role}`");
        Finding::error("table `pgoutbox.parked`", message).fix(fix)
    };
    Ok((!may_park).then(denied))
}

/// Why no relay of this configuration can ever read the slot, if that is so.
async fn never_usable(
    context: &Context<'_>,
    name: &str,
    slot: Option<&SlotInfo>,
    marker: Option<&Marker>,
) -> Result<Option<Failure>, Failure> {
    let Some(slot) = slot else { return Ok(None) };
    let Context { config, settings, session } = context;
    let wrong = wrong_kind(name, slot, &settings.dbname);
    if wrong.is_some() || !slot.is_lost() {
        return Ok(wrong);
    }
    let unsent = Unsent::count(session, &config.source, marker).await?;
    let reason = slot.invalidation_reason.as_deref().unwrap_or("required WAL was removed");
    let position = slot.confirmed_flush_lsn.unwrap_or_default();
    let status = slot.wal_status.as_deref().unwrap_or("unknown");
    let lost = Failure::definite(format!(
        "slot `{name}` is lost ({reason}; wal_status {status}): it was confirmed up to \
         {position}; {unsent}"
    ));
    Ok(Some(lost.fix(unsent.fix())))
}

/// Why the slot can never have been that of a relay of this database, if so.
pub fn wrong_kind(name: &str, slot: &SlotInfo, database: &str) -> Option<Failure> {
    let problem = match (&slot.plugin, &slot.database) {
        (None, _) => "is a physical slot".to_owned(),
        (Some(plugin), _) if plugin != PLUGIN => {
            format!("uses the plugin `{plugin}`, not `{PLUGIN}`")
        }
        (_, Some(theirs)) if theirs != database => {
            format!("belongs to the database `{theirs}`, not to `{database}`")
        }
        _ if slot.temporary => "is a temporary slot".to_owned(),
        _ if slot.two_phase => "has two-phase decoding enabled (two_phase)".to_owned(),
        _ => return None,
    };
    Some(Failure::definite(format!("slot `{name}` {problem}")).fix(format!(
        "set `slot` to another name, or drop this slot if it is not needed: `SELECT \
         pg_drop_replication_slot({})`",
        literal(name)
    )))
}

/// The state of a slot that the relay named `relay` can read, now or once it is free.
fn state(relay: &str, name: &str, slot: &SlotInfo) -> Finding {
    let subject = format!("slot `{name}`");
    let failover = if slot.failover { ", failover" } else { "" };
    let position = slot.confirmed_flush_lsn.unwrap_or_default();
    let status = slot.wal_status.as_deref().unwrap_or("unknown");
    let state = format!("confirmed up to {position}, wal_status {status}{failover}");
    let Some(holder) = &slot.holder else { return Finding::ok(subject, state) };
    let (pid, application) = (holder.pid, holder.application_name.as_deref());
    let application = application.unwrap_or("no application name");
    if application == format!("pgoutbox:{relay}") {
        return Finding::ok(
            subject,
            format!("a relay with this name is running (pid {pid}); {state}"),
        );
    }
    Finding::warning(subject, format!("is held by pid {pid} ({application}); `run` waits for it"))
        .fix(format!("if that session is not needed: `SELECT pg_terminate_backend({pid})`"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn slot() -> SlotInfo {
        SlotInfo {
            plugin: Some("pgoutput".to_owned()),
            database: Some("shop".to_owned()),
            wal_status: Some("reserved".to_owned()),
            ..SlotInfo::default()
        }
    }

    #[test]
    fn only_a_persistent_pgoutput_slot_of_this_database_will_do() {
        assert!(wrong_kind("s", &slot(), "shop").is_none());
        for (slot, part) in [
            (SlotInfo { plugin: None, ..slot() }, "physical"),
            (SlotInfo { plugin: Some("wal2json".to_owned()), ..slot() }, "`wal2json`"),
            (SlotInfo { database: Some("other".to_owned()), ..slot() }, "`other`, not to `shop`"),
            (SlotInfo { temporary: true, ..slot() }, "temporary"),
            (SlotInfo { two_phase: true, ..slot() }, "two_phase"),
        ] {
            let failure = wrong_kind("s", &slot, "shop").unwrap();
            assert!(failure.to_string().contains(part), "{failure}");
        }
    }

    #[test]
    fn a_slot_is_lost_by_status_or_by_reason() {
        assert!(!slot().is_lost());
        assert!(SlotInfo { wal_status: Some("lost".to_owned()), ..slot() }.is_lost());
        let idle = Some("idle_timeout".to_owned());
        assert!(SlotInfo { invalidation_reason: idle, ..slot() }.is_lost());
    }
}
