//! Runs the code of an administrative command, such as `pgoutbox resend`, on behalf of an HTTP
//! request.

use std::time::Duration;

use pgoutbox_config::Config;
use pgoutbox_primitives::failure::Failure;
use tokio::runtime;
use tokio::sync::oneshot;
use tokio::time::timeout;

/// The stack size of a main thread, on which the commands otherwise run.
const STACK_BYTES: usize = 8 * 1024 * 1024;

/// Runs `command` on a thread of its own, and abandons it after `time_limit` or when the caller
/// stops waiting.
///
/// A command can compute for seconds, for example to route the events of a resend. On the relay's
/// few worker threads, that would delay the health probes and the background tasks that delivery
/// depends on.
pub(super) async fn run_command<T, F>(
    time_limit: Duration,
    command: impl FnOnce() -> F + Send + 'static,
) -> Result<T, Failure>
where
    T: Send + 'static,
    F: Future<Output = Result<T, Failure>>,
{
    let (mut sender, receiver) = oneshot::channel();
    let run = move || {
        let outcome = match runtime::Builder::new_current_thread().enable_all().build() {
            Ok(runtime) => runtime.block_on(async {
                tokio::select! {
                    outcome = Box::pin(command()) => outcome,
                    () = sender.closed() => Err(unfinished()),
                }
            }),
            Err(error) => Err(cannot_start(error)),
        };
        drop(sender.send(outcome));
    };
    let thread = std::thread::Builder::new().name("http-command".to_owned());
    thread.stack_size(STACK_BYTES).spawn(run).map_err(cannot_start)?;

    match timeout(time_limit, receiver).await {
        Ok(Ok(outcome)) => outcome,
        Ok(Err(_)) | Err(_) => Err(unfinished()),
    }
}

/// Returns `config` as if `--shard` had selected this process's shard, the only one to which the
/// endpoint can send requests.
pub(super) fn for_own_shard(config: &Config) -> Config {
    Config { shard_flag: Some(config.source.sharding().own_shard.index), ..config.clone() }
}

fn cannot_start(error: std::io::Error) -> Failure {
    Failure::transient("cannot start a thread for the request").cause(error)
}

fn unfinished() -> Failure {
    Failure::transient("the request did not finish in time")
        .fix("try again; if the request changes something, first check whether it has taken effect")
}
