//! Clients that are measured beside the relay, or measure it, in processes of their own: so each one's
//! CPU is told apart. This program runs itself with one of their names.

use std::io::{Read, Write};
use std::process::{Child, Command, Stdio};

use serde_json::{Value, json};

use crate::usage::Usage;
use crate::{bare_kafka, bare_rabbitmq, compare, consumer, receiver, usual_loop};

/// A client that is at work.
pub(crate) struct Client(Child);

impl Client {
    pub(crate) fn start(name: &str, arguments: &[&str]) -> Self {
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.arg(name).args(arguments).stdin(Stdio::piped()).stdout(Stdio::piped());
        Self(command.spawn().unwrap())
    }

    pub(crate) fn pid(&self) -> u32 {
        self.0.id()
    }

    pub(crate) fn kill(&mut self) {
        self.0.kill().unwrap();
        self.0.wait().unwrap();
    }

    /// Sends it a line.
    pub(crate) fn say(&mut self, line: &str) {
        writeln!(self.0.stdin.as_mut().unwrap(), "{line}").unwrap();
    }

    /// What it has found out, once it is at its end.
    pub(crate) async fn finish(mut self) -> Value {
        drop(self.0.stdin.take());
        let read = tokio::task::spawn_blocking(move || {
            let mut found = String::new();
            self.0.stdout.take().unwrap().read_to_string(&mut found).unwrap();
            assert!(self.0.wait().unwrap().success());
            found
        });
        serde_json::from_str(&read.await.unwrap()).unwrap()
    }
}

/// Runs the client of this name; `None` where there is none.
pub(crate) fn run(name: &str, arguments: &[String]) -> Option<()> {
    let found = match name {
        "consume" => consumer::run(arguments),
        "produce" => bare_kafka::run(arguments),
        "feed" => compare::producer::run(arguments),
        "receive" => receiver::run(arguments),
        "publish" => bare_rabbitmq::run(arguments),
        "loop" => usual_loop::run(arguments),
        _ => return None,
    };
    println!("{found}");
    Some(())
}

/// What a client has published in `seconds`, and used for it since `before`.
pub(crate) fn published(count: u64, seconds: f64, before: &Usage) -> Value {
    let used = Usage::of(std::process::id()).since(before);
    let cpu = used.cpu * 1e6 / count as f64;
    let switches = used.switches / count as f64;
    json!({"seconds": seconds, "cpu": cpu, "switches": switches})
}
