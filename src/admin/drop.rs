//! `pgoutbox drop`: removes what `init` created, unless that would lose events.

use super::connection::{self, administrator};
use crate::config::{Config, Secret};
use crate::postgres::client::{Settings, SqlSession};
pub use crate::postgres::teardown::DropStep;
use crate::postgres::teardown::{self, Leaving};
use crate::primitives::failure::Failure;
use crate::primitives::shell;

pub struct DropOptions {
    /// The administrator's URL; without it, the relay's role connects.
    pub url: Option<Secret>,
    /// The slot of the relay to remove, if that is not the configured one.
    pub slot: Option<String>,
    /// Terminates the slot's connection and discards undelivered events.
    pub force: bool,
}

pub struct DropPlan {
    session: SqlSession,
    options: DropOptions,
    refusal: Option<Failure>,
    pub steps: Vec<DropStep>,
}

impl DropPlan {
    /// Fails if the slot is in use or events would be lost, unless the drop is forced.
    pub fn check(&self) -> Result<(), Failure> {
        let Some(failure) = self.refusal.clone() else { return Ok(()) };
        let fix = failure.known_fix().unwrap_or_default();
        let fix = format!("{fix} `{}`", self.options.typed(&["--force"]));
        Err(failure.fix(fix))
    }
}

/// Determines which objects to drop and which to keep.
pub async fn plan(config: &Config, options: DropOptions) -> Result<DropPlan, Failure> {
    let admin = administrator(&Settings::of(config)?, options.url.as_ref())?;
    let session = connection::to_primary(config, &admin, "pgoutbox drop").await?;
    let leaving = Leaving::find(&session, &config.source, options.slot.as_deref()).await?;
    let refusal = if options.force { None } else { leaving.refusal(&session).await? };
    let steps = leaving.steps(&session).await?;
    Ok(DropPlan { session, options, refusal, steps })
}

/// Drops the objects if the plan passes [`DropPlan::check`].
pub async fn apply(plan: &DropPlan) -> Result<(), Failure> {
    plan.check()?;
    teardown::execute(&plan.session, &plan.steps)
        .await
        .map_err(|failure| plan.options.explained(failure))
}

impl DropOptions {
    /// A lack of privileges has one fix that always works.
    fn explained(&self, failure: Failure) -> Failure {
        if failure.peer_code() != Some("42501") {
            return failure;
        }
        failure.fix(match self.url {
            None => format!(
                "nothing was dropped; retry as an administrator: `{}`",
                self.typed(&["--url", "ADMIN"])
            ),
            Some(_) => "nothing was dropped; connect as a superuser".to_owned(),
        })
    }

    /// This command with `more`.
    fn typed(&self, more: &[&str]) -> String {
        let mut words = vec!["pgoutbox", "drop"];
        words.extend(self.slot.iter().flat_map(|slot| ["--slot", slot.as_str()]));
        if self.url.is_some() {
            words.extend(["--url", "ADMIN"]);
        }
        words.extend(more);
        shell::command(words)
    }
}
