//! Waits for a [`Process`] that last as long as it works.

use std::process::ExitStatus;

use super::wait_while_moving;
use crate::common::log;
use crate::common::process::Process;

impl Process {
    /// Waits for its end.
    pub(crate) async fn wait(&mut self) -> ExitStatus {
        let what = format!("the end of process {}", self.pid());
        // One that works at its end has time for it.
        wait_while_moving(&what, async || self.ended().ok_or(self.work())).await
    }

    /// Waits until a server is ready, for as long as it works on that.
    ///
    /// `is_ready` is shown the log.
    ///
    /// # Panics
    ///
    /// Where it ends instead.
    pub(crate) async fn wait_ready(&mut self, is_ready: impl AsyncFnMut(&str) -> bool) {
        self.try_ready(is_ready).await.unwrap_or_else(|error| panic!("{error}"));
    }

    /// Like [`Process::wait_ready`], but saves the log and returns an error if the server exits.
    pub(crate) async fn try_ready(
        &mut self,
        mut is_ready: impl AsyncFnMut(&str) -> bool,
    ) -> Result<(), String> {
        let what = format!("the server of {}", self.output().0.display());
        wait_while_moving(&what, async || {
            let ended = self.ended();
            let text = &self.output().1;
            if let Some(status) = ended {
                self.save_log();
                let excerpt = log::excerpt(text);
                return Ok(Err(format!("a server exited during startup ({status}):\n{excerpt}")));
            }
            if is_ready(text).await { Ok(Ok(())) } else { Err((text.len(), self.work())) }
        })
        .await
    }
}
