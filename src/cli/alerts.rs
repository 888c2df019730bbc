//! Implements `pgoutbox alerts`, which lists the alert rules with their states, or sends a test
//! alert.

use std::io;
use std::process::ExitCode;

use clap::{Args, Subcommand};
use pgoutbox_config::{Config, FleetConfig};
use pgoutbox_primitives::failure::Failure;
use pgoutbox_service::alert::{self, ReceiverResults};
use pgoutbox_service::status::{AlertStatus, AlertsResponse};

use super::screen::{print, print_line};
use super::token::TokenSource;
use super::{ConfigArgs, endpoint, output_failure, runtime};

const EXAMPLES: &str = "\
Without a command, this is `alerts list`.

Examples:
  pgoutbox alerts -c orders.yaml
  pgoutbox alerts list -c orders.yaml --json | jq '.alerts[] | select(.state == \"firing\")'
  pgoutbox alerts test -c orders.yaml";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct AlertsArgs {
    #[command(subcommand)]
    what: Option<AlertsCommand>,
    #[command(flatten)]
    list: ListAlertsArgs,
}

#[derive(Debug, Subcommand)]
enum AlertsCommand {
    /// List all alert rules, with their current states if the relay is reachable at `http.listen`
    List(ListAlertsArgs),
    /// Send a test alert (firing, then resolved) to every Alertmanager and the webhook
    ///
    /// Exit code: 0 if every receiver accepted it, 1 otherwise.
    Test {
        #[command(flatten)]
        config: ConfigArgs,
    },
}

#[derive(Debug, Args)]
struct ListAlertsArgs {
    #[command(flatten)]
    config: ConfigArgs,
    /// Print a JSON object {relay, alerts: [{name, state, severity, metric, rule, …}]}
    #[arg(long)]
    json: bool,
}

pub(super) fn run(arguments: AlertsArgs) -> Result<ExitCode, Failure> {
    match arguments.what.unwrap_or(AlertsCommand::List(arguments.list)) {
        AlertsCommand::List(ListAlertsArgs { config, json }) => {
            let (rules, unknown_states_reason) = runtime()?.block_on(fetch_rules(&config.load()?));
            print_rules(&rules, unknown_states_reason, json).map_err(output_failure)?;
            Ok(ExitCode::SUCCESS)
        }
        AlertsCommand::Test { config } => {
            if let Some(directory) = config.directory() {
                let fleet = FleetConfig::load(directory)?;
                return print_test_results(runtime()?.block_on(alert::send_fleet_test(&fleet)));
            }
            print_test_results(runtime()?.block_on(alert::send_test(&config.load()?)))
        }
    }
}

/// Fetches the rules and their current states from the running relay. If that fails, it returns the
/// configured rules, together with the reason why their states are unknown.
async fn fetch_rules(config: &Config) -> (AlertsResponse, Option<String>) {
    let configured_rules =
        || AlertsResponse { relay: config.name.clone(), alerts: alert::configured_rules(config) };
    let Ok(peer) = endpoint::configured_relay(config) else {
        return (configured_rules(), Some("`http.listen` is `off`".to_owned()));
    };
    let peer = TokenSource::of(config).authorize_reads(peer).await;
    let url = &peer.url;
    let response = peer.get("/alerts").await.ok();
    let answer = response
        .and_then(|response| serde_json::from_slice::<AlertsResponse>(response.body()).ok());
    // Another relay may be listening at this address.
    match answer.filter(|answer| answer.relay == config.name) {
        Some(answer) => (answer, None),
        None => {
            (configured_rules(), Some(format!("relay `{}` is unreachable at {url}", config.name)))
        }
    }
}

fn print_rules(
    rules: &AlertsResponse,
    unknown_states_reason: Option<String>,
    json: bool,
) -> io::Result<()> {
    if json {
        return print(&(serde_json::to_string_pretty(rules)? + "\n"));
    }
    for alert in &rules.alerts {
        let AlertStatus { name, state, severity, metric, rule, value, .. } = alert;
        let value = value.as_deref().unwrap_or("-");
        print_line(&format!("{state:<8} {severity:<8} {name:<34} {metric} {rule} (now {value})"))?;
        if let Some(description) = &alert.description {
            print_line(&format!("         {description}"))?;
        }
        if let Some(fix) = &alert.fix {
            print_line(&format!("         fix: {fix}"))?;
        }
    }
    match unknown_states_reason {
        Some(unknown_states_reason) => {
            print(&format!("current states unknown: {unknown_states_reason}\n"))
        }
        None => Ok(()),
    }
}

/// Prints each receiver's result. The exit code is a failure unless all have accepted the alert.
fn print_test_results(results: ReceiverResults<'_>) -> Result<ExitCode, Failure> {
    if results.is_empty() {
        return Err(Failure::configuration("no alert receiver is configured")
            .fix("configure an Alertmanager: `alerts: {alertmanager: http://…:9093}`"));
    }
    let mut code = ExitCode::SUCCESS;
    for (receiver, result) in results {
        let receiver = format!("{} at {}", receiver.kind.name(), receiver.address);
        let line = match result {
            Ok(()) => format!("ok     {receiver}: accepted the test alert, firing and resolved"),
            Err(failure) => {
                code = ExitCode::FAILURE;
                format!("error  {receiver}: {failure}")
            }
        };
        print_line(&line).map_err(output_failure)?;
    }
    Ok(code)
}
