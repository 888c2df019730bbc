//! Defines the messages between a fleet's supervisor and each of its child processes, and
//! implements the child's side.
//!
//! Each message is one line of JSON, on the child's standard input or output. The end of the input
//! tells the child to stop, so that it also stops if the parent process dies.

use std::io::{self, BufRead, Write};
use std::net::SocketAddr;
use std::thread;

use pgoutbox_config::ConfigFile;
use pgoutbox_primitives::advice::RUN;
use pgoutbox_primitives::failure::Failure;
use serde::{Deserialize, Serialize};

use super::signals::{ControlRequest, ControlSender};

/// A message to the child.
#[derive(Debug, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum ChildOrder {
    /// This is the first message. The child runs this text, whatever is on disk by now.
    Start(Box<ConfigFile>),
    /// Asks the child to read its file from disk.
    Reload,
}

/// A message from the child. Every requested reload has a report, whoever has asked for it.
#[derive(Debug, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum ChildReport {
    /// The child's own HTTP endpoint serves at this address.
    Listening(SocketAddr),
    Applied(Box<ConfigFile>),
    ReloadRefused,
}

/// Waits for the text with which this child is to start.
pub fn read_start() -> Result<ConfigFile, Failure> {
    parse_start(&mut io::stdin().lock())
}

fn parse_start(input: &mut impl BufRead) -> Result<ConfigFile, Failure> {
    let line = input.lines().next().and_then(Result::ok).unwrap_or_default();
    // The parser's error is left out, because it could quote a password.
    match serde_json::from_str(&line) {
        Ok(ChildOrder::Start(file)) => Ok(*file),
        _ => Err(Failure::configuration("`--supervised` is only for pgoutbox's own processes")
            .fix(format!("`{RUN}`"))),
    }
}

/// Starts a thread that turns the parent's further orders into `requests`. They bypass the handling
/// of signals, so a SIGTERM to all processes of a service is not a second stop that forces an exit.
pub fn forward_orders(requests: ControlSender) -> Result<(), Failure> {
    thread::Builder::new()
        .name("orders".to_owned())
        .spawn(move || forward_until_end(io::stdin().lock(), &requests))
        .map_err(|error| Failure::transient("cannot start the thread for orders").cause(error))?;
    Ok(())
}

fn forward_until_end(input: impl BufRead, requests: &ControlSender) {
    for line in input.lines().map_while(Result::ok) {
        if matches!(serde_json::from_str(&line), Ok(ChildOrder::Reload)) {
            requests.blocking_send(ControlRequest::Reload).ok();
        }
    }
    requests.blocking_send(ControlRequest::Stop).ok();
}

/// Sends `report` to the parent. A failure is ignored: it means that the parent has died, which
/// also ends the input.
pub(super) fn report(report: &ChildReport) {
    write_line(&mut io::stdout().lock(), report).ok();
}

pub(super) fn write_line(output: &mut impl Write, message: &impl Serialize) -> io::Result<()> {
    let mut line = serde_json::to_vec(message)?;
    line.push(b'\n');
    output.write_all(&line)?;
    output.flush()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::signals;

    #[test]
    fn a_child_gets_the_applied_text_then_its_reloads_and_stops_at_the_end() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("orders.yaml");
        std::fs::write(&path, "name: orders\n").unwrap();
        let file = ConfigFile::read(&path).unwrap();
        let mut pipe = Vec::new();
        write_line(&mut pipe, &ChildOrder::Start(Box::new(file.clone()))).unwrap();
        write_line(&mut pipe, &ChildOrder::Reload).unwrap();
        std::fs::write(&path, "name: unfinished").unwrap();

        let mut input = pipe.as_slice();
        assert_eq!(parse_start(&mut input).unwrap(), file);
        let (sender, mut requests) = signals::channel();
        forward_until_end(input, &sender);
        assert_eq!(requests.try_recv(), Ok(ControlRequest::Reload));
        assert_eq!(requests.try_recv(), Ok(ControlRequest::Stop));
    }

    #[test]
    fn an_invalid_first_message_is_not_quoted() {
        let failure = parse_start(&mut &b"\"hunter2\"\n"[..]).unwrap_err();
        assert_eq!(failure.to_string(), "`--supervised` is only for pgoutbox's own processes");
    }
}
