//! Runs one relay of a fleet as a child process. A thread serves each of its three pipes, so a
//! frozen child never blocks the fleet's supervisor.

use std::ffi::OsString;
use std::io::{self, BufRead, BufReader};
use std::net::SocketAddr;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::sync::Arc;
use std::thread::{self, JoinHandle};

use pgoutbox_config::ConfigFile;
use rustix::io::retry_on_intr;
use rustix::process::{Pid, Resource, Rlimit, WaitId, WaitIdOptions, getrlimit, setrlimit, waitid};
use tokio::sync::mpsc;

use super::child_log;
use super::directory::RelayText;
use super::plan::Revision;
use crate::child_link::{self, ChildOrder, ChildReport};

/// There is room for the start and one reload. If more are waiting, another reload adds nothing.
const MAX_QUEUED_ORDERS: usize = 2;

pub(super) enum ChildEvent {
    Listening(SocketAddr),
    Reloaded(Revision<Arc<RelayText>>),
    ReloadRefused,
    /// This is the child's last event. Its log has been forwarded, and it can be reaped.
    Exited,
}

pub(super) struct ChildProcess {
    process: Child,
    /// Dropping this closes the child's standard input.
    orders: Option<mpsc::Sender<ChildOrder>>,
    /// The address of the child's HTTP endpoint, once that listens.
    pub(super) address: Option<SocketAddr>,
}

impl ChildProcess {
    /// Starts the relay `name` with the text of `revision`.
    pub(super) fn spawn(
        directory: &Path,
        name: &str,
        revision: Revision<Arc<RelayText>>,
        events: mpsc::Sender<(String, ChildEvent)>,
    ) -> io::Result<Self> {
        let process = own_executable()?
            .args(["run", "-c"])
            .arg(directory)
            .arg(format!("--name={name}"))
            .arg("--supervised")
            // A terminal sends Ctrl-C to a whole process group. Only the parent is to handle it.
            .process_group(0)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()?;

        let mut child = Self { process, orders: None, address: None };
        if let Err(error) = child.serve_pipes(name, revision, events) {
            child.kill();
            child.reap();
            return Err(error);
        }
        Ok(child)
    }

    fn serve_pipes(
        &mut self,
        name: &str,
        revision: Revision<Arc<RelayText>>,
        events: mpsc::Sender<(String, ChildEvent)>,
    ) -> io::Result<()> {
        let Child { stdin, stdout, stderr, .. } = &mut self.process;
        let (Some(input), Some(output), Some(log)) = (stdin.take(), stdout.take(), stderr.take())
        else {
            return Err(io::Error::other("the process has no pipes"));
        };
        let named_thread = |name: &str| thread::Builder::new().name(name.to_owned());

        let (orders, order_receiver) = mpsc::channel(MAX_QUEUED_ORDERS);
        orders.try_send(ChildOrder::Start(Box::new(revision.content.file.clone()))).ok();
        self.orders = Some(orders);
        named_thread("child-orders").spawn(move || write_orders(order_receiver, input))?;

        let relay = name.to_owned();
        let logger = named_thread("child-log").spawn(move || child_log::forward(&relay, log))?;

        // This thread comes last, so that a start that fails has no events.
        let relay = name.to_owned();
        let pid = Pid::from_child(&self.process);
        named_thread("child-reports").spawn(move || {
            let send = |event| {
                events.blocking_send((relay.clone(), event)).ok();
            };
            read_reports(output, revision, send);
            wait_for_exit(pid, logger);
            send(ChildEvent::Exited);
        })?;
        Ok(())
    }

    pub(super) fn pid(&self) -> u32 {
        self.process.id()
    }

    pub(super) fn reload(&mut self) {
        if let Some(orders) = &self.orders {
            orders.try_send(ChildOrder::Reload).ok();
        }
    }

    pub(super) fn stop(&mut self) {
        self.orders = None;
    }

    pub(super) fn kill(&mut self) {
        self.process.kill().ok();
    }

    /// Releases a process that has exited, and describes how it has ended.
    pub(super) fn reap(mut self) -> String {
        self.process.wait().map_or_else(|error| error.to_string(), |status| status.to_string())
    }
}

/// Raises the limit of open files as far as allowed. Each child needs several descriptors, so the
/// usual limit of 1,024 would not suffice for a few hundred.
pub(super) fn raise_descriptor_limit() {
    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).ok();
}

/// On Linux, the command runs this process's own version, even after an upgrade has replaced the
/// file.
fn own_executable() -> io::Result<Command> {
    let link = Path::new("/proc/self/exe");
    if !link.exists() {
        return Ok(Command::new(std::env::current_exe()?));
    }
    let mut command = Command::new(link);
    command.arg0(std::env::args_os().next().unwrap_or_else(|| OsString::from("pgoutbox")));
    Ok(command)
}

fn write_orders(mut orders: mpsc::Receiver<ChildOrder>, mut input: ChildStdin) {
    while let Some(order) = orders.blocking_recv() {
        if child_link::write_line(&mut input, &order).is_err() {
            return;
        }
    }
}

/// Turns the child's reports into events until its output ends. It has started with `running`.
fn read_reports(
    output: ChildStdout,
    mut running: Revision<Arc<RelayText>>,
    send: impl Fn(ChildEvent),
) {
    for line in BufReader::new(output).split(b'\n').map_while(Result::ok) {
        match serde_json::from_slice(&line) {
            Ok(ChildReport::Listening(address)) => send(ChildEvent::Listening(address)),
            Ok(ChildReport::Applied(file)) => {
                running = parse_applied(*file, &running);
                send(ChildEvent::Reloaded(running.clone()));
            }
            Ok(ChildReport::ReloadRefused) => send(ChildEvent::ReloadRefused),
            // A library may print something, which is no report.
            Err(_) => {}
        }
    }
}

/// The child has just parsed `file`, so this fails only if a secret has since become unreadable.
/// The text is then still the one for a restart, and the `previous` settings stand in for its own.
fn parse_applied(
    file: ConfigFile,
    previous: &Revision<Arc<RelayText>>,
) -> Revision<Arc<RelayText>> {
    if let Ok(config) = file.parse(/* shard_flag */ None) {
        return RelayText::revision(file, config);
    }
    let digest = file.digest();
    let RelayText { source, member, .. } = &*previous.content;
    let content = Arc::new(RelayText { file, source: source.clone(), member: member.clone() });
    Revision { digest, content, ..previous.clone() }
}

/// Waits for the process without reaping it. Its ID therefore cannot be reused while the fleet's
/// supervisor may still kill it.
fn wait_for_exit(pid: Pid, logger: JoinHandle<()>) {
    let options = WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
    retry_on_intr(|| waitid(WaitId::Pid(pid), options)).ok();
    logger.join().ok();
}
