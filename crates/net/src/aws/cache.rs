//! Caches the AWS credentials of an SQS or SNS sink, which signs every request with them.
//!
//! | The credentials are | A request |
//! |---|---|
//! | Fresh | Uses them |
//! | Close to their expiry | Uses them, and starts a lookup. If that fails, they stay in use |
//! | Missing, expired or rejected by AWS | Waits for a lookup, or during a backoff gets the result of the last one |
//!
//! One credential lookup runs at a time. It has a task of its own, so that a request's timeout does
//! not cancel it.

#[cfg(test)]
mod tests;

use std::time::{Duration, SystemTime};

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use pgoutbox_config::AwsIam;
use pgoutbox_primitives::backoff::BackoffPolicy;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::log;
use tokio::sync::watch;
use tokio::time::Instant;

use super::identity::{Identity, expired_failure};
use super::signer::Signer;

/// How long before their expiry credentials are refreshed. EC2 provides new ones at least this
/// early.
const REFRESH_MARGIN: Duration = Duration::from_secs(5 * 60);

/// Limits the refreshes while a provider keeps returning credentials that are about to expire.
const MIN_REFRESH_INTERVAL: Duration = Duration::from_secs(1);

/// How often credentials without an expiry are read again, because their file may have been
/// rewritten.
const REFRESH_INTERVAL_WITHOUT_EXPIRY: Duration = Duration::from_secs(15 * 60);

/// The delay after a lookup that failed, or that was started because AWS rejected the credentials.
const LOOKUP_BACKOFF: BackoffPolicy =
    BackoffPolicy { first: Duration::from_millis(500), longest: Duration::from_secs(15) };

type Lookup = BoxFuture<'static, Result<Identity, Failure>>;

/// The credentials of one sink. The cache should outlive the sink's connections, so that
/// reconnecting causes no lookup.
pub struct CredentialCache {
    look_up: Box<dyn Fn() -> Lookup + Send + Sync>,
    state: watch::Sender<CacheState>,
}

impl CredentialCache {
    /// Creates an empty cache. The first call of [`Self::signer`] looks up the credentials.
    pub fn new(iam: &AwsIam) -> Self {
        let iam = iam.clone();
        Self::with_lookup(move || {
            let iam = iam.clone();
            // Only an MSK or RDS token takes a region from its server's host name.
            let host_region = None;
            async move { Box::pin(Identity::find(&iam, host_region)).await }.boxed()
        })
    }

    fn with_lookup(look_up: impl Fn() -> Lookup + Send + Sync + 'static) -> Self {
        Self { look_up: Box::new(look_up), state: watch::Sender::new(CacheState::default()) }
    }

    /// Returns unexpired credentials. It waits for a lookup only if the cache has none.
    #[boxed]
    pub async fn signer(&self) -> Result<Signer, Failure> {
        self.start_lookup_if(LookupReason::Refresh, CacheState::is_refresh_due);
        self.wait_for_lookup_unless(|state| state.valid_signer().is_some()).await;

        let state = self.state.borrow();
        let signer = state.valid_signer().cloned();
        signer.ok_or_else(|| state.last_failure.clone().unwrap_or_else(expired_failure))
    }

    /// Returns a replacement for the credentials that AWS has `rejected`. Returns `None` if the
    /// provider has no others, so that repeating the request is pointless, and an error if the last
    /// lookup failed.
    #[boxed]
    pub async fn replace(&self, rejected: &Signer) -> Result<Option<Signer>, Failure> {
        let replacement = |state: &CacheState| {
            state.valid_signer().filter(|signer| !signer.has_same_keys(rejected)).cloned()
        };
        self.start_lookup_if(LookupReason::Rejection, |state| replacement(state).is_none());
        self.wait_for_lookup_unless(|state| replacement(state).is_some()).await;

        let state = self.state.borrow();
        match (replacement(&state), &state.last_failure) {
            (None, Some(failure)) => Err(failure.clone()),
            (signer, _) => Ok(signer),
        }
    }

    /// Starts a lookup if `is_needed` returns true, unless one is running or the backoff has not
    /// passed.
    fn start_lookup_if(&self, reason: LookupReason, is_needed: impl Fn(&CacheState) -> bool) {
        let has_begun =
            self.state.send_if_modified(|state| is_needed(state) && state.try_begin_lookup());
        if !has_begun {
            return;
        }

        let lookup = (self.look_up)();
        let state = self.state.clone();
        tokio::spawn(async move {
            let result = lookup.await;
            state.send_modify(|state| state.finish_lookup(reason, result));
        });
    }

    async fn wait_for_lookup_unless(&self, has_answer: impl Fn(&CacheState) -> bool) {
        let mut changes = self.state.subscribe();
        // This cannot fail, because `self` keeps the channel open.
        changes.wait_for(|state| !state.is_looking_up || has_answer(state)).await.ok();
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum LookupReason {
    /// The credentials are missing, expired or close to their expiry.
    Refresh,
    /// AWS has rejected the credentials. It may reject their replacements too, so even a successful
    /// lookup starts a backoff.
    Rejection,
}

#[derive(Default)]
struct CacheState {
    /// The result of the last successful lookup.
    cached: Option<CachedSigner>,
    is_looking_up: bool,
    /// Why the last lookup failed, or `None` if it succeeded.
    last_failure: Option<Failure>,
    /// No lookup starts before this time.
    backoff_until: Option<Instant>,
    /// How many consecutive lookups have started a backoff.
    backoffs: u32,
}

impl CacheState {
    fn valid_signer(&self) -> Option<&Signer> {
        let cached = self.cached.as_ref()?;
        let is_valid = cached.lifetime.is_none_or(|it| cached.found_at.elapsed() < it);
        is_valid.then_some(&cached.signer)
    }

    fn is_refresh_due(&self) -> bool {
        self.cached.as_ref().is_none_or(|it| it.found_at.elapsed() >= it.refresh_age())
    }

    /// Records the start of a lookup. Returns `false` if none may start now.
    fn try_begin_lookup(&mut self) -> bool {
        if self.is_looking_up || self.backoff_until.is_some_and(|end| Instant::now() < end) {
            return false;
        }
        self.is_looking_up = true;
        true
    }

    fn finish_lookup(&mut self, reason: LookupReason, result: Result<Identity, Failure>) {
        self.is_looking_up = false;
        match result.and_then(CachedSigner::new) {
            Ok(cached) => {
                self.cached = Some(cached);
                self.last_failure = None;
            }
            Err(failure) => {
                // Warn only while the old credentials are valid. Afterwards, the requests fail and
                // report this failure themselves.
                if self.last_failure.is_none() && self.valid_signer().is_some() {
                    log::warn!(
                        error = %failure,
                        "cannot refresh the AWS credentials; keeping the current ones and retrying"
                    );
                }
                self.last_failure = Some(failure);
            }
        }

        if self.last_failure.is_some() || reason == LookupReason::Rejection {
            self.backoff_until =
                Some(Instant::now() + LOOKUP_BACKOFF.jittered_delay(self.backoffs));
            self.backoffs = self.backoffs.saturating_add(1);
        } else {
            self.backoffs = 0;
        }
    }
}

struct CachedSigner {
    signer: Signer,
    found_at: Instant,
    /// How long after `found_at` the credentials expire, or `None` if they state no expiry.
    lifetime: Option<Duration>,
}

impl CachedSigner {
    /// Fails if the credentials have already expired.
    fn new(identity: Identity) -> Result<Self, Failure> {
        let lifetime = identity.credentials.expiry().map(|it| it.duration_since(SystemTime::now()));
        let lifetime = lifetime.transpose().map_err(|_| expired_failure())?;
        Ok(Self { signer: Signer::new(identity), found_at: Instant::now(), lifetime })
    }

    /// Returns how long after `found_at` a refresh is due. Short-lived credentials are refreshed
    /// after half their lifetime.
    fn refresh_age(&self) -> Duration {
        let Some(lifetime) = self.lifetime else { return REFRESH_INTERVAL_WITHOUT_EXPIRY };
        let margin = REFRESH_MARGIN.min(lifetime / 2);
        lifetime.saturating_sub(margin).max(MIN_REFRESH_INTERVAL).min(lifetime)
    }
}
