//! Implements `pgoutbox drop --trial`, which removes what `run --url` created, without a
//! configuration file.
//!
//! A user may run this command long after the trial, when a production relay has taken the same
//! name, such as `pgoutbox`. It therefore removes only a relay that is known to be a trial. The
//! *deployment* in a relay's stored state records whether it is a trial, has a configuration file,
//! or is of unknown origin.

use pgoutbox_config::{Config, PostgresConfig, Secret, Shard};
use pgoutbox_postgres::setup::teardown::RelayToDrop;
use pgoutbox_postgres_client::{Settings, SqlSession};
use pgoutbox_postgres_replication::slot;
use pgoutbox_postgres_state::{Deployment, DeploymentKind, Source};
use pgoutbox_postgres_store::{NamedRelay, StoredState};
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::shell;

use super::{DropOptions, DropPlan, TrialDrop, connection};
use crate::trial::describe_relay;

/// Plans the removal of the trial whose slot is named `slot`. If that is `None`, the trial used a
/// temporary slot, and only the publication that it created is removed.
#[boxed]
pub async fn plan_trial(
    url: &Secret,
    slot: Option<String>,
    force: bool,
) -> Result<DropPlan, Failure> {
    let mut config = default_config(url)?;
    // The URL may lead through a connection pooler, such as PgBouncer.
    let settings = Settings { may_be_pooled: true, ..Settings::from_config(&config)? };
    let session = connection::open_primary(&config, &settings, "pgoutbox drop").await?;
    let mut trial = TrialDrop { url: settings.url(), only_prints: false };

    let Some(name) = slot else {
        // A temporary slot leaves neither a slot nor stored state behind, so the only possible step
        // concerns the publication. It is dropped only if a trial has created it.
        let requested_slot = None;
        let mut slotless_trial =
            RelayToDrop::find(&session, &config.source, requested_slot).await?;
        slotless_trial.limit_to_trial_objects();
        let steps = Vec::from_iter(slotless_trial.publication_step(&session).await?);
        let options = DropOptions { url: None, slot: None, force, trial: Some(trial) };
        // Without a slot, there is no need for a second SQL session to drop it, and no undelivered
        // event that could prevent the drop.
        return Ok(DropPlan {
            relays: Vec::new(),
            session,
            slot_session: None,
            options,
            refusal: None,
            steps,
            warnings: vec![],
        });
    };

    match NamedRelay::find(&session, &name).await? {
        NamedRelay::Found { deployment, .. } if deployment.kind == DeploymentKind::Trial => {
            trial.only_prints = deployment.is_printing_trial();
        }
        NamedRelay::Found { stored, deployment } => {
            return Err(not_a_trial(&name, &stored, &deployment, &trial.url));
        }
        NamedRelay::Unreadable(failure) => {
            return Err(failure.fix("connect as the role that ran the trial, or as a superuser"));
        }
        // A trial that failed early may have created the publication and the schema, but neither
        // state nor a slot. The plan then knows the publication only from `config`, so make
        // `config` describe an unsharded relay with the slot `name`.
        NamedRelay::Absent if !has_slot_in_this_database(&session, &name).await? => {
            // `for_shard` derives the slot's name from `set_name`. Without shards, the two names
            // are the same.
            config.source.sharding.set_name = Some(name.clone());
            config.source = config.source.for_shard(Shard::UNSHARDED);
        }
        // A slot without state may belong to another client, so the planning below fails.
        NamedRelay::Absent => {}
    }

    let options = DropOptions { url: None, slot: Some(name), force, trial: Some(trial) };
    super::plan_with_session(session, &config, options).await
}

async fn has_slot_in_this_database(session: &SqlSession, name: &str) -> Result<bool, Failure> {
    // Slots are visible throughout the server. `is_here` says that this one belongs to the
    // connected database.
    Ok(slot::describe(session, name).await?.is_some_and(|found_slot| found_slot.is_here))
}

/// Builds a configuration that sets nothing but the database's URL.
fn default_config(url: &Secret) -> Result<Config<PostgresConfig>, Failure> {
    let text = "source: {postgres: {url: '${env:URL}'}}";
    let environment = |name: &str| (name == "URL").then(|| url.expose().to_owned());
    let file = None;
    let config = Config::parse(text, file, &environment)?;
    config.postgres().ok_or_else(|| Failure::configuration("`--url` needs PostgreSQL"))
}

/// Builds the failure for a relay that is not recorded as a trial. Its fix shows how to drop it
/// with a configuration file.
fn not_a_trial(name: &str, stored: &StoredState, deployment: &Deployment, url: &str) -> Failure {
    let message = format!(
        "nothing was dropped, because it is not known to be a trial: {}",
        describe_relay(name, deployment)
    );
    let mut fix = "to remove it, name its configuration file: `pgoutbox drop -c FILE`".to_owned();
    if deployment.kind == DeploymentKind::Unknown {
        let mut example = vec!["pgoutbox", "init", "--example", "--url", url, "--slot", name];
        if stored.source() == Source::Tables {
            example.push("--poll");
        }
        fix += &format!(
            "; if it has none: `{} > trial.yaml`, `pgoutbox drop -c trial.yaml`",
            shell::command(example)
        );
    }
    Failure::fixable(message).fix(fix)
}
