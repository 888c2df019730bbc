//! Faults that last for several steps.

use rand::Rng;
use rustix::process::Signal;
use tokio::time::Instant;

use crate::Result;
use crate::common::proxy::Proxy;
use crate::delays::{DelayCause, FaultEnd};
use crate::incomplete::Disturbance;
use crate::postgres::Session;
use crate::walk::Walk;

pub const POSTGRES_LINK: usize = 2;

pub enum Fault {
    Transaction { session: Session, events: Vec<usize>, commits: bool },
    TableLock { session: Session, table: usize },
    RenamedColumn { table: usize },
    Frozen { relay: usize, process: usize },
    Down { relay: usize },
    Stalled { link: usize },
    Degraded { sink: usize },
    Publication { repair: String },
}

impl Fault {
    fn delay_cause(&self) -> Option<DelayCause> {
        match *self {
            Self::Frozen { process, .. } => Some(DelayCause::Freeze { process }),
            Self::Stalled { link: POSTGRES_LINK } => Some(DelayCause::DatabaseStall),
            Self::Stalled { link } => Some(DelayCause::SinkStall { sink: link }),
            _ => None,
        }
    }

    /// Whether requests to a sink can fail or time out because of this fault.
    pub fn fails_requests(&self) -> bool {
        match *self {
            Self::Frozen { .. } | Self::Degraded { .. } => true,
            Self::Stalled { link } => link != POSTGRES_LINK,
            _ => false,
        }
    }
}

impl Walk<'_> {
    pub fn hold(&mut self, fault: Fault) {
        if let Some(cause) = fault.delay_cause() {
            self.delays.begin(cause);
        }
        if fault.fails_requests() {
            self.note_disturbance(&Disturbance::SinkFailure);
        }
        self.faults.push((self.step + self.rng.random_range(1..=4), fault));
    }

    pub fn has_fault(&self, matches: impl Fn(&Fault) -> bool) -> bool {
        self.faults.iter().any(|(_, fault)| matches(fault))
    }

    pub fn is_key_held(&self, key: &str) -> bool {
        self.has_fault(|fault| {
            let Fault::Transaction { events, .. } = fault else { return false };
            events.iter().any(|&number| self.events[number].key == key)
        })
    }

    pub fn is_unavailable(&self, index: usize) -> bool {
        self.has_fault(|fault| {
            matches!(fault, Fault::TableLock { table, .. } | Fault::RenamedColumn { table } if *table == index)
        })
    }

    /// Links 0 and 1 lead to the sinks, and any other to PostgreSQL.
    pub fn link(&self, link: usize) -> &Proxy {
        self.destinations.get(link).map_or(&self.proxy, |destination| &destination.proxy)
    }

    /// Ends the faults that are due by `step`. One that needs an unavailable lock stays.
    pub fn end_faults(&mut self, step: u64) -> Result {
        for (until, fault) in std::mem::take(&mut self.faults) {
            if until > step || !self.end_fault(&fault)? {
                self.faults.push((until, fault));
            }
        }
        Ok(())
    }

    pub fn end_all_faults(&mut self) -> Result {
        for _ in 0..200 {
            self.end_faults(u64::MAX)?;
        }
        if self.faults.is_empty() {
            Ok(())
        } else {
            Err("stuck: a relay keeps a table locked".into())
        }
    }

    fn end_fault(&mut self, fault: &Fault) -> Result<bool> {
        if let Some(cause) = fault.delay_cause() {
            let end = FaultEnd {
                time: Instant::now(),
                events: self.events.len(),
                last_process: self.processes,
            };
            self.delays.end(cause, end);
        }
        match fault {
            Fault::Transaction { session, events, commits } => {
                let end = if *commits { "COMMIT" } else { "ROLLBACK" };
                session.execute(end)?;
                self.note(format!("{end} of {events:?}"));
                if *commits {
                    self.record_commit(events);
                }
            }
            Fault::TableLock { session, table } => {
                session.execute("COMMIT")?;
                self.note(format!("unlock t{table}"));
            }
            Fault::RenamedColumn { table } => {
                let name = &self.tables[*table].name;
                return self.alter(&format!("ALTER TABLE {name} RENAME migrating TO payload"));
            }
            Fault::Frozen { relay, .. } => {
                for instance in &mut self.relays[*relay].instances {
                    instance.process.send(Signal::CONT);
                    instance.frozen = false;
                }
                self.note(format!("thaw r{relay}"));
            }
            Fault::Down { .. } => {}
            Fault::Stalled { link } => {
                self.link(*link).resume();
                self.note(format!("resume link {link}"));
            }
            Fault::Degraded { sink } => {
                self.destinations[*sink]
                    .webhook_server()
                    .into_iter()
                    .for_each(|it| it.respond_with(|_| 204));
                self.note(format!("repair sink {sink}"));
            }
            // An error means that the operator repaired or dropped the publication first.
            Fault::Publication { repair } => return Ok(self.alter(repair).unwrap_or(true)),
        }
        Ok(true)
    }
}
