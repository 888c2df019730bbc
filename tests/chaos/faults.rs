//! Tracks the faults that last for several steps of a chaos walk, and ends them when they are due.
//!
//! `Walk::delays` records when a fault could hold up a request, which can explain a delivery that
//! is out of order.

use rand::RngExt;
use rustix::process::Signal;
use tokio::time::Instant;

use crate::Result;
use crate::common::blocking::RUNTIME;
use crate::common::proxy::Proxy;
use crate::delays::{DelayCause, FaultEnd};
use crate::incomplete::Disturbance;
use crate::postgres::SqlSession;
use crate::table::EventColumn;
use crate::walk::Walk;

/// The index of the link to PostgreSQL. The links 0 and 1 are those of the two sinks.
pub const POSTGRES_LINK: usize = 2;

/// How often the walk tries to end a fault whose repair runs into a lock timeout.
const MAX_REPAIR_ATTEMPTS: usize = 200;

/// An active fault, with what is needed to end it.
pub enum Fault {
    /// An open transaction has written `events`. It ends with COMMIT if `commits` is set, and
    /// otherwise with ROLLBACK.
    Transaction { session: SqlSession, events: Vec<usize>, commits: bool },
    /// An SQL session holds an exclusive lock on an outbox table.
    TableLock { session: SqlSession, table: usize },
    /// A column has another name than in the configuration. The application writes to it under that
    /// name.
    RenamedColumn { table: usize, column: EventColumn },
    /// An instance of the relay is suspended with SIGSTOP. `process` is its number among all
    /// processes that the walk has started.
    Frozen { relay: usize, process: usize },
    /// The relay's stopped instances stay down. Without this fault, the walk restarts them.
    Down { relay: usize },
    /// The link forwards data slowly or not at all.
    Stalled { link: usize },
    /// The sink refuses the connections of all instances.
    Outage { sink: usize },
    /// A webhook throttles or fails requests.
    Degraded { sink: usize },
    /// The walk has run `pgoutbox pause` for the relay, which may have failed.
    Paused { relay: usize },
    /// A publication is changed or lacks a table, until the SQL in `repair` runs.
    Publication { repair: String },
}

impl Fault {
    /// Returns how this fault can make a request arrive after a later one, if it can.
    fn delay_cause(&self) -> Option<DelayCause> {
        match *self {
            Self::Frozen { relay, process } => Some(DelayCause::Freeze { relay, process }),
            Self::Stalled { link } if link != POSTGRES_LINK => {
                Some(DelayCause::SinkStall { sink: link })
            }
            _ => None,
        }
    }

    /// Whether requests to a sink can fail, time out or be withheld because of this fault.
    pub fn fails_requests(&self) -> bool {
        match *self {
            Self::Frozen { .. }
            | Self::Outage { .. }
            | Self::Degraded { .. }
            | Self::Paused { .. } => true,
            Self::Stalled { link } => link != POSTGRES_LINK,
            _ => false,
        }
    }
}

impl Walk<'_> {
    /// Records a fault that the caller injects, and schedules its end for one to four steps from
    /// now.
    pub fn keep_fault_active(&mut self, fault: Fault) {
        if let Some(cause) = fault.delay_cause() {
            self.delays.begin(cause);
            self.duplicates.begin_fault(cause);
        }
        if fault.fails_requests() {
            // The fault can fail the requests of a running resend, so tell the walk's checks to
            // accept the keys that it leaves incomplete.
            self.record_resend_disturbance(&Disturbance::SinkFailure);
        }
        let end_step = self.step + self.rng.random_range(1..=4);
        self.faults.push((end_step, fault));
    }

    pub fn has_fault(&self, matches: impl Fn(&Fault) -> bool) -> bool {
        self.faults.iter().any(|(_, fault)| matches(fault))
    }

    /// Whether PostgreSQL gets no answer from some relay, because its process is frozen or its link
    /// is stalled.
    pub fn is_relay_frozen_for_postgres(&self) -> bool {
        self.has_fault(|fault| {
            matches!(fault, Fault::Frozen { .. } | Fault::Stalled { link: POSTGRES_LINK })
        })
    }

    pub fn is_key_in_open_transaction(&self, key: &str) -> bool {
        self.has_fault(|fault| {
            let Fault::Transaction { events, .. } = fault else { return false };
            events.iter().any(|&number| self.events[number].key == key)
        })
    }

    /// Whether a fault holds an exclusive lock on the table with this index.
    pub fn is_table_unavailable(&self, index: usize) -> bool {
        self.has_fault(|fault| matches!(fault, Fault::TableLock { table, .. } if *table == index))
    }

    /// Returns the proxy of a link. `destinations` has one entry per sink, so it has none for
    /// [`POSTGRES_LINK`].
    pub fn link_proxy(&self, link: usize) -> &Proxy {
        self.destinations.get(link).map_or(&self.postgres_proxy, |destination| &destination.proxy)
    }

    /// Ends the faults that are due by `step`. A fault stays active if its repair runs into a lock
    /// timeout.
    pub fn end_faults_due_by(&mut self, step: u64) -> Result {
        for (until, fault) in std::mem::take(&mut self.faults) {
            if until > step || !self.end_fault(&fault)? {
                self.faults.push((until, fault));
            }
        }
        Ok(())
    }

    /// Ends every fault, and then removes any pause that is still stored, as after a restore.
    pub fn end_all_faults(&mut self) -> Result {
        for _ in 0..MAX_REPAIR_ATTEMPTS {
            // Every fault is due by this step. Once none is left, the remaining attempts do
            // nothing.
            self.end_faults_due_by(u64::MAX)?;
        }
        if self.faults.is_empty() {
            self.resume_all_sinks()
        } else {
            Err("stuck: a relay keeps a table locked".into())
        }
    }

    /// Undoes a fault. Returns false if a lock prevented that.
    fn end_fault(&mut self, fault: &Fault) -> Result<bool> {
        if let Some(cause) = fault.delay_cause() {
            // Record how many events and processes exist now. The fault cannot explain a late
            // delivery that involves a newer one.
            let end = FaultEnd {
                time: Instant::now(),
                events: self.events.len(),
                last_process: self.processes_started,
            };
            self.delays.end(cause, end);
            self.duplicates.end_fault(cause);
        }

        match fault {
            Fault::Transaction { session, events, commits } => {
                let end = if *commits { "COMMIT" } else { "ROLLBACK" };
                session.execute(end)?;
                self.log_detail(format!("{end} of {events:?}"));
                if *commits {
                    self.record_commit(events);
                }
            }
            Fault::TableLock { session, table } => {
                session.execute("COMMIT")?;
                self.log_detail(format!("unlock t{table}"));
            }
            Fault::RenamedColumn { table, column } => return self.revert_rename(*table, *column),
            Fault::Frozen { relay, .. } => {
                for instance in &mut self.relays[*relay].instances {
                    instance.process.try_signal(Signal::CONT);
                    instance.frozen = false;
                }
                self.log_detail(format!("thaw r{relay}"));
            }
            // The walk restarts the missing instances once this fault is off its list.
            Fault::Down { .. } => {}
            Fault::Stalled { link } => {
                self.link_proxy(*link).resume();
                self.log_detail(format!("resume link {link}"));
            }
            Fault::Outage { sink } => {
                RUNTIME.block_on(self.destinations[*sink].proxy.listen());
                self.log_detail(format!("sink {sink} accepts connections"));
            }
            Fault::Degraded { sink } => {
                if let Some(server) = self.destinations[*sink].webhook_server() {
                    server.respond_with(|_| 204);
                }
                self.log_detail(format!("repair sink {sink}"));
            }
            Fault::Paused { relay } => self.end_pause(*relay)?,
            // An error means that a fix or a command has already repaired or dropped the
            // publication.
            Fault::Publication { repair } => {
                return Ok(self.execute_unless_locked(repair).unwrap_or(true));
            }
        }
        Ok(true)
    }
}
