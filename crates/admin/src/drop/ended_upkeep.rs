//! Warns of the retention, marking and schedules that end with a dropped relay.

use pgoutbox_config::{Config, PostgresConfig};
use pgoutbox_postgres_client::SqlSession;
use pgoutbox_postgres_store::StoredState;
use pgoutbox_postgres_table::{Catalog, Table};
use pgoutbox_primitives::failure::Failure;

use crate::upkeep::{OtherRelays, Upkeep, UpkeepByOthers, any_relay};

/// Returns a warning for each job of the configured relay that no other relay is known to do.
/// `relays` are all relays of the database.
pub(super) async fn warnings(
    session: &SqlSession,
    config: &Config<PostgresConfig>,
    relays: &[StoredState],
) -> Result<Vec<String>, Failure> {
    let own_set = config.source.sharding.set_name.as_deref();
    let Some(own) = relays.iter().find(|relay| Some(relay.set_name()) == own_set) else {
        return Ok(Vec::new());
    };
    let others = OtherRelays::of(config, relays)?;
    let catalog = Catalog::read(session, &config.source, /* known */ Vec::new()).await?;

    let mut warnings = Vec::new();
    for table in catalog.tables.values() {
        for job in Upkeep::all(own, table, Some(&table.config)) {
            warnings.extend(warning(&job, table, &others.find(&job, table)));
        }
    }
    Ok(warnings)
}

fn warning(job: &Upkeep, table: &Table, others: &UpkeepByOthers) -> Option<String> {
    let (name, setting, effect) = match job {
        Upkeep::Retention => ("retention", "retention", "its rows are not deleted".to_owned()),
        Upkeep::Marking(column) => ("marking", "mark", format!("its column `{column}` is not set")),
        Upkeep::Schedule(schedule) => {
            ("schedule", "schedule", format!("the events in `pgoutbox.{schedule}` are not sent"))
        }
    };
    let loss = format!("{name} of table `{}`, after which {effect}", table.name);
    // The other relay's role may lack the privileges for the job.
    let remedy = "and run `init` for it";
    Some(match others {
        UpkeepByOthers::DoneBy(_) => return None,
        UpkeepByOthers::NotDone(readers) if readers.is_empty() => {
            format!("this ends the only {loss}")
        }
        UpkeepByOthers::NotDone(readers) => format!(
            "this ends the only {loss}; copy `{setting}` to the file of {}, {remedy}",
            any_relay(readers)
        ),
        UpkeepByOthers::Unknown(readers) => format!(
            "this may end the only {loss}; unless {} has `{setting}` too, copy it to that file, {remedy}",
            any_relay(readers)
        ),
    })
}
