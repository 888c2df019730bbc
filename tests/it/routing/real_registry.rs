//! Runs the scenarios that need a real schema registry. They share one, because starting it takes
//! longer than a scenario does.

use super::avro::{
    a_standby_loads_a_new_schema_version_and_resends_keep_their_encoding,
    each_topic_is_encoded_with_its_registered_schemas,
};
use super::schema::payloads_are_prefixed_with_their_registered_schema_id;
use super::schema_evolution::a_rolling_deployment_rejects_nothing;
use crate::support::{PrivateRegistry, Server};

on_postgres!(avro_and_schema_ids_follow_the_registered_versions);

/// Each scenario has its own database, topics and subjects.
async fn avro_and_schema_ids_follow_the_registered_versions(server: Server) {
    let registry = PrivateRegistry::start().await;
    Box::pin(each_topic_is_encoded_with_its_registered_schemas(server, &registry)).await;
    Box::pin(a_standby_loads_a_new_schema_version_and_resends_keep_their_encoding(
        server, &registry,
    ))
    .await;
    Box::pin(a_rolling_deployment_rejects_nothing(server, &registry)).await;
    // This scenario must be the last, because it stops the registry.
    Box::pin(payloads_are_prefixed_with_their_registered_schema_id(server, registry)).await;
}
