//! Runs a schema registry with a Confluent-compatible API for a single test.

use serde_json::{Value, json};
use tempfile::TempDir;

use super::services::{java, registry_arguments};
use super::wait_until;
use crate::common::http;
use crate::common::port::free_port;
use crate::common::process::{Process, server_command, server_directory};

/// The base path of the Confluent-compatible API.
const API_PATH: &str = "/apis/ccompat/v6";

/// A registry that starts empty. Dropping it kills it.
pub struct PrivateRegistry {
    port: u16,
    _process: Process,
    _dir: TempDir,
}

impl PrivateRegistry {
    pub async fn start() -> Self {
        let dir = server_directory();
        let port = free_port();
        // `registry_arguments` is the path of a Java argument file that starts the registry.
        let mut command = server_command(java());
        command
            .arg(format!("-Dquarkus.http.port={port}"))
            .arg(format!("-Djava.io.tmpdir={}", dir.path().display()))
            .arg(format!("@{}", registry_arguments()));
        let mut process = Process::start(command, &dir.path().join("log"));

        let path = format!("{API_PATH}/subjects");
        let is_ready =
            async |_log: &str| http::get(port, &path).await.is_some_and(|(code, _)| code == 200);
        process.wait_ready(is_ready).await;
        Self { port, _process: process, _dir: dir }
    }

    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns the URL for a relay's configuration. `port` belongs to the registry or to a proxy in
    /// front of it.
    pub fn url(port: u16) -> String {
        format!("http://127.0.0.1:{port}{API_PATH}")
    }

    /// Registers the next version of a subject, and returns its schema ID.
    pub async fn register(&self, subject: &str, schema_type: &str, schema: &str) -> u32 {
        self.register_with(subject, json!({"schemaType": schema_type, "schema": schema})).await
    }

    /// Like [`Self::register`], but takes the whole request body.
    pub async fn register_with(&self, subject: &str, body: Value) -> u32 {
        let path = format!("{API_PATH}/subjects/{subject}/versions");
        let body = body.to_string();
        // The first request can time out on a busy machine, and a retry that overlaps it gets
        // a 500. Registering the same schema again returns the same ID.
        let post =
            async || http::post(self.port, &path, &body).await.filter(|(code, _)| *code != 500);
        let (code, answer) = wait_until("a registration", post).await;
        assert_eq!(code, 200, "{answer}");
        let answer: Value = serde_json::from_str(&answer).unwrap();
        answer["id"].as_u64().unwrap().try_into().unwrap()
    }
}
