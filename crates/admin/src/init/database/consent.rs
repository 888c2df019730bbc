//! Obtains the operator's decisions before `init` changes anything: whether services may share
//! their parked events, whether logical subscribers are prepared for new tables, whether an
//! approximate order will do, and whether existing rows are sent.
//!
//! Each decision comes from an option, a setting, a grant or a person at a terminal. Without one,
//! `init` fails.

use std::collections::BTreeMap;
use std::sync::Arc;

use pgoutbox_config::SourceMode;
use pgoutbox_postgres::preflight::{Context, row_order};
use pgoutbox_postgres::setup::parked_readers::Sharing;
use pgoutbox_postgres::setup::subscribers::{self, SubscriberRisk};
use pgoutbox_postgres_replication::quote::TableName;
use pgoutbox_postgres_replication::slot;
use pgoutbox_postgres_state::Deployment;
use pgoutbox_postgres_store::relay_row::missing;
use pgoutbox_postgres_store::shards::members::Members;
use pgoutbox_postgres_store::{RelayView, deployment};
use pgoutbox_postgres_table::{OtherStatus, Table};
use pgoutbox_primitives::failure::Failure;

use super::Init;
use super::existing::describe_row_counts;

/// Existing rows that may be undelivered, and about which the operator has not decided.
struct UndecidedRows {
    description: String,
    /// How to decide without a terminal.
    fix: String,
}

impl UndecidedRows {
    /// Returns rows that a backfill would send as they are.
    fn unsent(description: String) -> Self {
        let fix = "to send them before new events, repeat this command with `--existing send`; if \
                   something else has delivered them, with `--existing skip`";
        Self { description, fix: fix.to_owned() }
    }
}

impl Init<'_> {
    /// Fails if granting `pgoutbox.parked` to the relay's role would show one service's events to
    /// another. If the role has that grant already, this only warns.
    pub(super) async fn require_consent_to_share_parked_events(&mut self) -> Result<(), Failure> {
        let Context { config, settings, session, .. } = self.context;
        match Sharing::find(session, &config.source, &settings.user).await? {
            Some(sharing) if sharing.is_new => Err(sharing.refusal()),
            Some(sharing) if self.options.is_manual => self.warn(&sharing.warning()),
            _ => Ok(()),
        }
    }

    /// Warns of the tables that could stop a logical subscriber, and fails unless the operator
    /// agrees to create them.
    pub(super) async fn require_prepared_subscribers(&mut self) -> Result<(), Failure> {
        let Context { config, session, .. } = self.context;
        let mut risks = Vec::from_iter(subscribers::state_risk(session, &config.source).await?);
        if self.options.create_table {
            let catalog = self.context.catalog().await?;
            risks.extend(subscribers::outbox_risk(session, &config.source, &catalog).await?);
        }

        let mut preparations = Vec::new();
        for SubscriberRisk { warning, needs_consent } in risks {
            self.warn(&warning)?;
            if needs_consent {
                preparations.extend(warning.fix);
            }
        }
        if preparations.is_empty() || self.options.has_consent {
            return Ok(());
        }

        let question = "Is every subscriber prepared, or is there none?";
        if self.observer.confirm_despite_warning(question).await == Ok(true) {
            return Ok(());
        }
        let message = "the setup could stop a logical subscriber, so nothing was changed";
        let fix = format!("{}; then repeat this command with `--yes`", preparations.join("; "));
        Err(Failure::fixable(message).fix(fix))
    }

    /// Fails if a new relay would poll a table in an order that can differ from that of the
    /// inserts, unless the table's settings accept that.
    pub(super) async fn require_polling_order(
        &self,
        stored_shards: &Members,
    ) -> Result<(), Failure> {
        let Context { config, session, .. } = self.context;
        // A trial has no configuration file that could accept the order, so it only gets a warning.
        if config.source.mode != SourceMode::Table || config.source.trial.is_some() {
            return Ok(());
        }
        let is_new = match self.context.view().await? {
            Some(view) => {
                deployment::replaces_printing_trial(session, config, &view.stored).await?
            }
            None => stored_shards.0.is_empty(),
        };
        if !is_new {
            return Ok(());
        }

        let catalog = self.context.catalog().await?;
        // A later step reports the tables that cannot be polled at all.
        for table in catalog.tables.values().filter(|it| it.polling_status_column().is_ok()) {
            if let Some(finding) = row_order::check(table) {
                return Err(finding.to_failure());
            }
        }
        Ok(())
    }

    /// Makes sure that the operator has chosen whether to send the existing rows, if there are any.
    /// Rows that are committed after this step need no choice, because they are sent.
    pub(super) async fn require_backfill_choice(
        &mut self,
        stored_shards: &Members,
    ) -> Result<(), Failure> {
        if self.options.backfill.is_some() {
            return Ok(());
        }
        let Some(rows) = self.find_undecided_rows(stored_shards).await? else { return Ok(()) };
        // A trial that only prints delivers nothing, so skipping rows loses no event.
        if Deployment::of(self.context.config).is_printing_trial() {
            self.backfill_choice.set(Some(false));
            return Ok(());
        }

        let Ok(should_backfill) = self.observer.choose_backfill(&rows.description)?.await else {
            let message = format!(
                "found {} that may be undelivered, so nothing was changed",
                rows.description
            );
            let failure = Failure::fixable(message).fix(rows.fix);
            // The rows may be the backlog of an existing relay whose name is mistyped.
            let Context { config, session, .. } = self.context;
            let set = config.source.sharding.set_name.as_deref().unwrap_or_default();
            return Err(missing::list_relays(session, set, failure).await);
        };
        self.backfill_choice.set(Some(should_backfill));
        Ok(())
    }

    /// Returns the existing rows of all shards that need a choice, or `None` if there are none.
    async fn find_undecided_rows(
        &mut self,
        stored_shards: &Members,
    ) -> Result<Option<UndecidedRows>, Failure> {
        let Context { config, session, .. } = self.context;
        // A relay without `slot` stores no position, and only ever reads new rows.
        if config.source.slot.is_none() {
            return Ok(None);
        }

        // A count is `None` if it is unknown for any shard.
        let mut row_counts = BTreeMap::<TableName, Option<u64>>::new();
        let mut with_other_status = None;
        for shard in &config.all_shards() {
            let init = self.for_shard(shard);
            let tables = match init.context.view().await? {
                None => init.undecided_tables_of_new_relay(stored_shards).await?,
                Some(view) => {
                    if deployment::replaces_printing_trial(session, shard, &view.stored).await?
                        && deployment::rows_passed_by_trial(session, &shard.source, &view)
                            .await
                            .is_some()
                    {
                        let description = "rows that a trial has printed or skipped".to_owned();
                        return Ok(Some(UndecidedRows::unsent(description)));
                    }
                    init.undecided_added_tables(&view)
                }
            };

            for table in tables {
                // A table that is polled by its status column sends its unmarked rows by default.
                let is_polled = shard.source.mode == SourceMode::Table;
                if is_polled && !matches!(table.polling_status_column(), Ok(None)) {
                    continue;
                }
                let rows = init.count_existing_rows(&table).await?;
                let total = row_counts.entry(table.name.clone()).or_insert(Some(0));
                *total = total.zip(rows).map(|(total, rows)| total + rows);
                if with_other_status.is_none() {
                    with_other_status = init.find_rows_with_other_status(&table).await?;
                }
            }
        }

        row_counts.retain(|_, rows| *rows != Some(0));
        if row_counts.is_empty() {
            return Ok(with_other_status);
        }
        let description = describe_row_counts(row_counts.iter().map(|(name, rows)| (name, *rows)));
        Ok(Some(UndecidedRows::unsent(description)))
    }

    /// Returns the rows of `table` whose status is neither `unsent` nor `sent`, if there are any.
    async fn find_rows_with_other_status(
        &self,
        table: &Table,
    ) -> Result<Option<UndecidedRows>, Failure> {
        if !table.may_select() {
            return Ok(None);
        }
        let Some(other) = OtherStatus::of(table) else { return Ok(None) };
        let Some(rows) = other.describe(self.context.session).await? else { return Ok(None) };
        // A backfill reads the table, so a new status takes effect as it does for a polling relay.
        let status_fix = other.fix(SourceMode::Table);
        Ok(Some(UndecidedRows {
            description: format!("{rows} in {}", table.name),
            fix: format!("{status_fix}; then repeat this command with `--existing send`"),
        }))
    }

    /// Returns the tables whose existing rows need a choice, for a relay without stored state.
    async fn undecided_tables_of_new_relay(
        &self,
        stored_shards: &Members,
    ) -> Result<Vec<Arc<Table>>, Failure> {
        let Context { config, session, .. } = self.context;
        let source = &config.source;
        let needs_choice = if source.sharding.has_multiple_shards() {
            // A shard that has lost its state, while others have theirs, sends all its rows.
            stored_shards.0.is_empty()
        } else if source.mode == SourceMode::Table {
            true
        } else {
            // The position of an adopted or a previous slot decides which rows are sent.
            let name = source.slot.as_deref().unwrap_or_default();
            source.previous_slot.is_none() && slot::describe(session, name).await?.is_none()
        };
        if !needs_choice {
            return Ok(Vec::new());
        }
        Ok(self.context.catalog().await?.tables.into_values().collect())
    }

    /// Returns the tables whose existing rows need a choice, for a relay with the stored state
    /// `view`.
    pub(super) fn undecided_added_tables(&self, view: &RelayView) -> Vec<Arc<Table>> {
        // Like plain `run`, `run --init` sends an added table from its first row. State that is not
        // trusted is left for `recover`.
        if !self.options.is_manual || !view.stored.is_trusted {
            return Vec::new();
        }
        let state = view.stored.effective_state(&view.catalog, Some(&self.context.config.source));
        view.catalog.tables.values().filter(|table| state.is_added(table)).cloned().collect()
    }
}
