//! Lets tests wait for a [`Process`] to become ready or to exit.

use std::process::ExitStatus;

use super::wait_while_progressing;
use crate::common::log;
use crate::common::process::Process;

impl Process {
    /// Waits for the process to exit. The wait times out only once the process stops using CPU
    /// time.
    pub async fn wait(&mut self) -> ExitStatus {
        let what = format!("the end of process {}", self.pid());
        wait_while_progressing(&what, async || self.exit_status().ok_or(self.cpu_seconds())).await
    }

    /// Waits until `is_ready`, which receives the server's log so far, returns true.
    ///
    /// # Panics
    ///
    /// Panics if the server exits first.
    pub async fn wait_ready(&mut self, is_ready: impl AsyncFnMut(&str) -> bool) {
        self.try_ready(is_ready).await.unwrap_or_else(|error| panic!("{error}"));
    }

    /// Like [`Process::wait_ready`], but saves the log and returns an error if the server exits.
    pub async fn try_ready(
        &mut self,
        mut is_ready: impl AsyncFnMut(&str) -> bool,
    ) -> Result<(), String> {
        let (log_path, _) = self.output();
        let what = format!("the server of {}", log_path.display());
        wait_while_progressing(&what, async || {
            let ended = self.exit_status();
            let (_, log_text) = &self.output();
            if let Some(status) = ended {
                self.save_log();
                let excerpt = log::excerpt(log_text);
                // The outer `Ok` ends the wait, and the inner value is this function's result.
                return Ok(Err(format!("a server exited during startup ({status}):\n{excerpt}")));
            }

            if is_ready(log_text).await {
                return Ok(Ok(()));
            }
            let progress = (log_text.len(), self.cpu_seconds());
            Err(progress)
        })
        .await
    }
}
