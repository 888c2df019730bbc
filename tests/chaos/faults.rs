//! Faults that last for several steps.

use rand::Rng;
use rustix::process::Signal;

use crate::Result;
use crate::common::proxy::Proxy;
use crate::postgres::Session;
use crate::walk::Walk;

pub const POSTGRES_LINK: usize = 2;

pub enum Fault {
    Transaction { session: Session, events: Vec<usize>, commits: bool },
    TableLock { session: Session, table: usize },
    RenamedColumn { table: usize },
    Frozen { relay: usize },
    Down { relay: usize },
    Stalled { link: usize },
    Degraded { sink: usize },
    Publication { repair: String },
}

impl Walk<'_> {
    pub fn hold(&mut self, fault: Fault) {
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
        self.last_records.allow_for(fault);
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
            Fault::Frozen { relay } => {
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
