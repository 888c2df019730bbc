//! Reads a virtual host's exchanges, queues and bindings from RabbitMQ's management API.
//!
//! Only `pgoutbox check` uses this API. A running relay learns everything that it needs over AMQP.

use std::collections::BTreeSet;

use hyper::StatusCode;
use pgoutbox_config::{Credentials, ManagementConfig, TlsFiles};
use pgoutbox_net::http_client::{HttpError, Peer, encode_url_component};
use pgoutbox_net::password;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::shell;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::name::Name;
use super::queue::Queue;
use super::reachable::Reachable;
use super::topology::{DelayedTopicBindings, Exchange, Topology};

/// The fields to request for each queue. Without this list, the broker would also count the queue's
/// messages.
const QUEUE_COLUMNS: &str = "name,vhost,type,durable,auto_delete,exclusive,arguments,\
                             effective_policy_definition,operator_policy";

const EXCHANGE_COLUMNS: &str = "name,type,durable,auto_delete,internal,arguments,policy";

/// The first version whose API shows a queue's current policies if asked to omit the statistics.
/// Otherwise it takes them from the statistics, which are late and may be disabled.
const FIRST_VERSION_WITH_CURRENT_POLICIES: [u32; 3] = [4, 2, 5];

/// The first version that can store its metadata in Khepri instead of Mnesia.
const FIRST_VERSION_WITH_KHEPRI: [u32; 2] = [3, 13];

/// The first version on which RabbitMQ's own plugin for delayed exchanges does not start.
const FIRST_VERSION_WITHOUT_MNESIA: [u32; 2] = [4, 3];

/// The largest page that the API allows.
const PAGE_SIZE: usize = 500;

#[derive(Deserialize)]
struct Page<T> {
    items: Vec<T>,
    page_count: u32,
}

#[derive(Deserialize)]
struct Overview {
    rabbitmq_version: String,
}

#[derive(Deserialize)]
struct FeatureFlag {
    name: String,
    state: String,
}

/// The response of the health check for alarms.
#[derive(Deserialize)]
struct AlarmCheck {
    alarms: Vec<ResourceAlarm>,
}

#[derive(Deserialize)]
pub(super) struct ResourceAlarm {
    pub(super) node: String,
    /// The exhausted resource. Only `disk space` and `memory` alarms block publishers.
    pub(super) resource: String,
}

/// Reads the exchanges, queues and policies of `vhost`, but no bindings.
///
/// # Errors
///
/// The failure is fixable if the API denies access, does not find the virtual host, or returns an
/// unexpected body. It is transient if the API is unavailable.
pub(super) async fn read_objects(
    api: &ManagementApi<'_>,
    vhost: &str,
) -> Result<Topology, Failure> {
    let vhost = encode_url_component(vhost);
    let exchange_query = format!("columns={EXCHANGE_COLUMNS}");
    let exchanges = api.list(&format!("/api/exchanges/{vhost}"), &exchange_query).await?;
    let broker: Overview = api.get("/api/overview?columns=rabbitmq_version").await?;
    let omits_statistics = shows_current_policies(&broker.rabbitmq_version);
    let queue_query = format!("columns={QUEUE_COLUMNS}&disable_stats={omits_statistics}");
    let mut queues: Vec<Queue> = api.list(&format!("/api/queues/{vhost}"), &queue_query).await?;
    for queue in &mut queues {
        queue.set_broker_version(&broker.rabbitmq_version);
    }

    // A user with only the tag `management` may not read policies. They are needed only to find
    // alternate exchanges.
    let policies = match api.get(&format!("/api/policies/{vhost}")).await {
        Ok(policies) => policies,
        Err(failure) if is_denied(&failure) => Vec::new(),
        Err(failure) => return Err(failure),
    };
    let bindings = Vec::new();
    let mut topology = Topology::new(exchanges, queues, bindings, policies);

    // Khepri indexes topic bindings only for exchanges whose own type is `topic`, and the plugin
    // looks up a delayed exchange's bindings in that index.
    let has_delayed_topic = topology.exchanges.values().any(Exchange::is_delayed_topic);
    if has_delayed_topic && can_run_delay_plugin_on_khepri(&broker.rabbitmq_version) {
        // Some versions allow this request only with the tag `administrator`.
        let flags = api.get::<Vec<FeatureFlag>>("/api/feature-flags").await;
        topology.delayed_topic_bindings = match flags {
            Ok(flags) if uses_khepri(&flags) => DelayedTopicBindings::Ignored,
            Ok(_) => DelayedTopicBindings::Followed,
            Err(failure) if is_denied(&failure) => DelayedTopicBindings::Unknown,
            Err(failure) => return Err(failure),
        };
    }
    Ok(topology)
}

/// Adds to `topology` the bindings of the exchanges that messages to `entries` can reach. `unread`
/// names the exchanges that exist on the broker. It fails as [`read_objects`] does.
///
/// Bindings are read per exchange. The API does not page them, and the full list has at least one
/// for each queue.
pub(super) async fn read_bindings(
    api: &ManagementApi<'_>,
    vhost: &str,
    topology: &mut Topology,
    entries: &BTreeSet<(String, Name)>,
    mut unread: BTreeSet<String>,
) -> Result<(), Failure> {
    let vhost = encode_url_component(vhost);
    // The bindings of each round can lead to more exchanges.
    loop {
        let reached = Reachable::find(topology, entries).exchanges;
        let to_read: Vec<String> = reached.intersection(&unread).cloned().collect();
        if to_read.is_empty() {
            return Ok(());
        }
        for name in to_read {
            let path =
                format!("/api/exchanges/{vhost}/{}/bindings/source", encode_url_component(&name));
            topology.add_bindings(api.get(&path).await?);
            unread.remove(&name);
        }
    }
}

fn is_denied(failure: &Failure) -> bool {
    matches!(failure.error_code(), Some("401" | "403"))
}

/// Whether `version` is at least [`FIRST_VERSION_WITH_CURRENT_POLICIES`].
fn shows_current_policies(version: &str) -> bool {
    version_numbers(version).ge(FIRST_VERSION_WITH_CURRENT_POLICIES)
}

fn can_run_delay_plugin_on_khepri(version: &str) -> bool {
    version_numbers(version).ge(FIRST_VERSION_WITH_KHEPRI)
        && version_numbers(version).lt(FIRST_VERSION_WITHOUT_MNESIA)
}

/// Returns the leading numbers of a version such as `4.3.0-rc.1`.
fn version_numbers(version: &str) -> impl Iterator<Item = u32> {
    version.split(['.', '-', '+']).map_while(|number| number.parse().ok())
}

fn uses_khepri(flags: &[FeatureFlag]) -> bool {
    flags.iter().any(|flag| flag.name == "khepri_db" && flag.state == "enabled")
}

pub(super) struct ManagementApi<'a> {
    config: &'a ManagementConfig,
    tls: &'a TlsFiles,
    credentials: Credentials,
}

impl<'a> ManagementApi<'a> {
    pub(super) async fn new(
        config: &'a ManagementConfig,
        tls: &'a TlsFiles,
    ) -> Result<Self, Failure> {
        let username = config.username.clone();
        let password = password::look_up_async(&config.password, "management").await?;
        Ok(Self { config, tls, credentials: Credentials::Password { username, password } })
    }

    /// Returns the cluster's alarms that block publishers, or none if the request fails. Unlike
    /// `/api/nodes`, this endpoint needs no `monitoring` tag.
    pub(super) async fn alarms(&self) -> Vec<ResourceAlarm> {
        // The endpoint lists the alarms in a response with an error status, which `Self::get` would
        // reject.
        let response = self.peer().get("/api/health/checks/alarms").await.ok();
        let check = response.and_then(|it| serde_json::from_slice::<AlarmCheck>(it.body()).ok());
        let alarms = check.into_iter().flat_map(|it| it.alarms);
        alarms.filter(|alarm| matches!(alarm.resource.as_str(), "disk space" | "memory")).collect()
    }

    /// Returns the address, credentials and TLS settings for an HTTP request.
    fn peer(&self) -> Peer<'_> {
        let Self { config, tls, credentials } = self;
        Peer { url: &config.url, name: "RabbitMQ", credentials: Some(credentials), tls }
    }

    /// Reads a list page by page, because each response is limited in time and size. `query` has
    /// the other parameters.
    async fn list<T: DeserializeOwned>(&self, path: &str, query: &str) -> Result<Vec<T>, Failure> {
        let mut all = Vec::new();
        for number in 1.. {
            let query = format!("page={number}&page_size={PAGE_SIZE}&sort=name&{query}");
            let Page { items, page_count } =
                self.get::<Page<T>>(&format!("{path}?{query}")).await?;
            let is_last = number >= page_count || items.is_empty();
            all.extend(items);
            if is_last {
                break;
            }
        }
        Ok(all)
    }

    async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, Failure> {
        let response = self.peer().get(path).await.map_err(|error| self.request_failure(error))?;
        self.check_status(response.status())?;
        serde_json::from_slice(response.body()).map_err(|error| {
            let problem = "did not return a RabbitMQ management API response";
            Failure::fixable(format!("`{}{path}` {problem}", self.config.url)).cause(error)
        })
    }

    fn request_failure(&self, error: HttpError) -> Failure {
        let url = &self.config.url;
        match error {
            HttpError::Tls(failure) => failure,
            HttpError::Url => Failure::fixable(format!("`{url}` is not a valid URL")),
            error => Failure::transient(format!("management API at `{url}`")).cause(error),
        }
    }

    fn check_status(&self, status: StatusCode) -> Result<(), Failure> {
        let ManagementConfig { url, username, .. } = self.config;
        let code = status.as_str();
        match status {
            StatusCode::OK => Ok(()),
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => {
                let message = format!(
                    "user `{username}` is not authorized to read the management API at \
                             `{url}`"
                );
                let tag = shell::command(["rabbitmqctl", "set_user_tags", username, "management"]);
                let fix = format!(
                    "configure a user with access (`management: {{username: …, password: …}}`), or \
                     grant access to this user: `{tag}`"
                );
                Err(Failure::fixable(message).code(code).fix(fix))
            }
            StatusCode::NOT_FOUND => {
                let message =
                    format!("the management API at `{url}` did not find the virtual host");
                Err(Failure::fixable(message).code(code))
            }
            _ => {
                let message = format!("management API at `{url}`: request failed");
                Err(Failure::transient(message).code(code))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn statistics_are_omitted_only_where_the_policies_remain() {
        let versions = ["3.13.7", "4.2.4", "4.2.5", "4.10.0-rc.1", ""];
        assert_eq!(versions.map(shows_current_policies), [false, false, true, true, false]);
    }

    #[test]
    fn the_delay_plugin_can_run_on_khepri_from_3_13_to_4_2() {
        let versions = ["3.12.14", "3.13.0", "4.2.9", "4.3.0-rc.1", ""];
        assert_eq!(versions.map(can_run_delay_plugin_on_khepri), [false, true, true, false, false]);
    }

    #[test]
    fn khepri_is_used_only_if_its_own_flag_is_enabled() {
        let flag = |name: &str, state: &str| FeatureFlag {
            name: name.to_owned(),
            state: state.to_owned(),
        };
        assert!(uses_khepri(&[flag("khepri_db", "enabled")]));
        assert!(!uses_khepri(&[flag("khepri_db", "disabled"), flag("quorum_queue", "enabled")]));
    }
}
