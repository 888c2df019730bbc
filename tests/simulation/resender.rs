//! Resends one key as the PostgreSQL resender does: watch it, send its rows, then catch up with its live events.

use pgoutbox::internals::relay::{Input, PageDone, ResendOrder, ResendPage, ResentEvent};
use pgoutbox::internals::routing::ordering_hash;
use tokio::sync::oneshot::{self, error::TryRecvError};

use crate::actions::Key;
use crate::checks::Checked;
use crate::coverage::Reached;
use crate::fixtures::{key_parts, transaction};
use crate::session::Session;

const PAGE: usize = 3;

pub struct Resend {
    key: Key,
    hash: u64,
    asked_at: usize,
    rows: Vec<usize>,
    /// Events with smaller IDs were committed when the rows were selected.
    snapshot: usize,
    pages: Vec<PageDone>,
    has_ended: bool,
}

impl Session<'_, '_> {
    pub fn start_resend(&mut self, key: Key) -> Checked {
        self.restart_resend(key, self.world.actions_taken)
    }

    fn restart_resend(&mut self, key: Key, asked_at: usize) -> Checked {
        self.step(Input::Resend(ResendOrder::Restart))?;
        let Some(parts) = key_parts(key) else { return Ok(()) };
        let hash = ordering_hash(
            "public",
            "outbox",
            &parts[usize::from(self.world.routing.has_short_key)..],
        );
        if self.watch(vec![hash])? {
            let events = &self.world.wal.events;
            let rows = (0..events.len()).filter(|id| events[*id].key == key).collect();
            self.resend = Some(Resend {
                key,
                hash,
                asked_at,
                rows,
                snapshot: events.len(),
                pages: Vec::new(),
                has_ended: false,
            });
            self.resent_key = None;
        }
        Ok(())
    }

    pub fn continue_resend(&mut self) -> Checked {
        let Some(mut job) = self.resend.take() else { return Ok(()) };
        while let Some(page) = job.pages.first_mut() {
            match page.try_recv() {
                Ok(Ok(outcome)) if outcome.stopped == 0 => drop(job.pages.remove(0)),
                Err(TryRecvError::Empty) => break,
                Ok(Err(_)) => {
                    self.world.coverage.mark(Reached::ResendRestarted);
                    return self.restart_resend(job.key, job.asked_at);
                }
                Ok(Ok(_)) | Err(TryRecvError::Closed) => return self.watch(Vec::new()).map(drop),
            }
        }
        if !job.has_ended {
            self.send_page(&mut job)?;
        } else if job.pages.is_empty() {
            self.resent_key = Some(job.key);
            return self.watch(Vec::new()).map(drop);
        }
        self.resend = Some(job);
        Ok(())
    }

    /// Returns whether the keys can be resent.
    fn watch(&mut self, keys: Vec<u64>) -> Checked<bool> {
        let (reply, mut watched) = oneshot::channel();
        self.step(Input::Resend(ResendOrder::Watch(keys, reply)))?;
        Ok(watched.try_recv().is_ok_and(|watched| watched.parked.is_empty()))
    }

    fn send_page(&mut self, job: &mut Resend) -> Checked {
        let wal = &self.world.wal;
        let transaction = transaction(wal.end().lsn().as_u64());
        let ids = job.rows.drain(..PAGE.min(job.rows.len()));
        let events: Vec<_> =
            ids.map(|id| ResentEvent { event: wal.events[id].row.clone(), transaction }).collect();
        let ended = Vec::from_iter(job.rows.is_empty().then_some(job.hash));
        let ((noted, mut live), (done, outcome)) = (oneshot::channel(), oneshot::channel());
        job.pages.push(outcome);
        let page =
            ResendPage { events, asked_at: job.asked_at.to_string(), to: None, ended, noted, done };
        self.step(Input::Resend(ResendOrder::Send(page)))?;
        let live = live.try_recv().ok().flatten().unwrap_or_default();
        job.has_ended = job.rows.is_empty() && live.is_empty();
        self.world.coverage.mark_if(Reached::ResendCaughtUp, !live.is_empty());
        let ids = live
            .iter()
            .flat_map(|key| &key.events)
            .filter_map(|event| event.id.parse::<usize>().ok());
        job.rows.extend(ids.filter(|id| *id >= job.snapshot));
        Ok(())
    }
}
