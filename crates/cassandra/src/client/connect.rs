//! Connects the `scylla` driver to the cluster for the Cassandra client, with the configured login,
//! TLS and data center.
//!
//! The driver's own retries are disabled, so that the caller decides what to do after a failure.

use std::time::Duration;

use openssl::error::ErrorStack;
use openssl::ssl::{SslConnector, SslConnectorBuilder, SslFiletype, SslMethod, SslVerifyMode};
use openssl::x509::store::X509StoreBuilder;
use pgoutbox_config::{CassandraConfig, TlsFiles};
use pgoutbox_net::password;
use pgoutbox_net::system_roots::add_system_roots;
use pgoutbox_primitives::failure::Failure;
use scylla::client::execution_profile::ExecutionProfile;
use scylla::client::session::{OpenSsl010Config, Session};
use scylla::client::session_builder::SessionBuilder;
use scylla::policies::load_balancing::DefaultPolicy;
use scylla::policies::retry::FallthroughRetryPolicy;
use scylla::statement::SerialConsistency;
use tokio::time::timeout;

use super::error;

/// The client's timeout for one request. It exceeds the server's own timeouts, whose errors are
/// more informative.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(12);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
/// OpenSSL's error code `X509_V_ERR_IP_ADDRESS_MISMATCH`.
const ADDRESS_MISMATCH: i32 = 64;

/// Connects to the cluster. Fails if the configured data center does not exist.
pub(super) async fn open_session(config: &CassandraConfig) -> Result<Session, Failure> {
    let mut policy = DefaultPolicy::builder();
    if let Some(datacenter) = &config.datacenter {
        policy = policy.prefer_datacenter(datacenter.clone());
    }
    let profile = ExecutionProfile::builder()
        .load_balancing_policy(policy.build())
        .retry_policy(std::sync::Arc::new(FallthroughRetryPolicy::new()))
        // With the default, `LOCAL_SERIAL`, conditional writes could succeed in each data center
        // separately, and two instances could both take the lease that makes one of them
        // the active relay.
        .serial_consistency(Some(SerialConsistency::Serial))
        .request_timeout(Some(REQUEST_TIMEOUT));

    let tls =
        config.tls.as_ref().map(|files| tls_config(files, config.verify_address)).transpose()?;
    let mut builder = SessionBuilder::new()
        .known_nodes(&config.contact_points)
        .default_execution_profile_handle(profile.build().into_handle())
        .keyspaces_to_fetch([&config.keyspace])
        .keepalive_interval(KEEPALIVE_INTERVAL)
        .keepalive_timeout(2 * KEEPALIVE_INTERVAL)
        .tls_context(tls);
    if let Some((user, password_source)) = &config.login {
        let config_section = "source.cassandra";
        builder = builder
            .user(user, password::look_up_async(password_source, config_section).await?.expose());
    }

    let session = timeout(CONNECT_TIMEOUT, builder.build()).await.map_err(|_| {
        Failure::transient("connecting to Cassandra: timed out").fix("check `nodetool status`")
    })?;
    let session =
        session.map_err(|error| error::classify_connect_error(&error, &config.contact_points))?;

    let mut known = datacenters(&session);
    known.dedup();
    match &config.datacenter {
        Some(wanted) if !known.contains(wanted) => {
            Err(Failure::fixable(format!("the cluster has no data center `{wanted}`"))
                .fix(format!("set `source.cassandra.datacenter` to `{}`", known.join("` or `"))))
        }
        _ => Ok(session),
    }
}

/// Returns the data center of each node, sorted. A name occurs once per node.
pub(super) fn datacenters(session: &Session) -> Vec<String> {
    let cluster = session.get_cluster_state();
    let mut names: Vec<_> =
        cluster.get_nodes_info().iter().filter_map(|node| node.datacenter.clone()).collect();
    names.sort_unstable();
    names
}

/// Builds the driver's TLS settings. The driver knows nodes only by IP address, and checks that
/// address against their certificates. If `verify_address` is false, a mismatch is accepted, but
/// the certificate chain is still verified.
fn tls_config(files: &TlsFiles, verify_address: bool) -> Result<OpenSsl010Config, Failure> {
    let mut builder = load_tls_files(files).map_err(|error| {
        Failure::fixable("cannot load the files of `source.cassandra.tls`")
            .cause(error)
            .fix("check that they exist, are readable and are in PEM format")
    })?;
    if files.ca_file.is_none() {
        add_system_roots(builder.cert_store_mut(), "source.cassandra.tls.ca_file")?;
    }
    builder.set_verify_callback(SslVerifyMode::PEER, move |is_valid, context| {
        is_valid || (!verify_address && context.error().as_raw() == ADDRESS_MISMATCH)
    });
    Ok(OpenSsl010Config::new(builder))
}

fn load_tls_files(files: &TlsFiles) -> Result<SslConnectorBuilder, ErrorStack> {
    let mut builder = SslConnector::builder(SslMethod::tls_client())?;
    if let Some(ca_file) = &files.ca_file {
        // Start with an empty store, so that only the configured CA is trusted.
        builder.set_cert_store(X509StoreBuilder::new()?.build());
        builder.set_ca_file(ca_file)?;
    }
    if let Some((certificate, key)) = &files.identity {
        builder.set_certificate_chain_file(certificate)?;
        builder.set_private_key_file(key, SslFiletype::PEM)?;
    }
    Ok(builder)
}
