//! Tests the credential cache on a paused clock, with a scripted provider in place of AWS's SDK.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use aws_credential_types::Credentials;
use futures_util::future::join_all;
use tokio::time::{sleep, timeout};

use super::*;

const LIFETIME: Duration = Duration::from_secs(3600);
const LOOKUP_TIME: Duration = Duration::from_millis(20);
const FAILS: Option<&str> = None;

/// Returns a cache whose successive lookups find these access keys, and the counter of its lookups.
/// A `None` makes that lookup fail.
fn cache_finding(keys: &'static [Option<&'static str>]) -> (CredentialCache, Arc<AtomicUsize>) {
    let lookups = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&lookups);
    let cache = CredentialCache::with_lookup(move || {
        let key = keys[counter.fetch_add(1, Ordering::Relaxed)];
        async move {
            sleep(LOOKUP_TIME).await;
            key.map(identity).ok_or_else(|| Failure::transient("the provider is down"))
        }
        .boxed()
    });
    (cache, lookups)
}

fn identity(key: &str) -> Identity {
    let expiry = Some(SystemTime::now() + LIFETIME);
    let credentials = Credentials::new(key, "secret", None, expiry, "test");
    Identity { credentials, region: "us-east-1".to_owned() }
}

#[track_caller]
fn assert_key(signer: &Signer, key: &str) {
    assert!(signer.has_same_keys(&Signer::new(identity(key))), "expected the key `{key}`");
}

#[tokio::test(start_paused = true)]
async fn requests_share_one_lookup_even_if_the_first_of_them_times_out() {
    let (cache, lookups) = cache_finding(&[Some("first")]);
    assert!(timeout(LOOKUP_TIME / 2, cache.signer()).await.is_err());

    for signer in join_all((0..10).map(|_| cache.signer())).await {
        assert_key(&signer.unwrap(), "first");
    }
    assert_eq!(lookups.load(Ordering::Relaxed), 1);
}

#[tokio::test(start_paused = true)]
async fn credentials_are_refreshed_before_their_expiry_without_delaying_a_request() {
    let (cache, _) = cache_finding(&[Some("first"), Some("second")]);
    cache.signer().await.unwrap();

    sleep(LIFETIME - REFRESH_MARGIN / 2).await;
    assert_key(&cache.signer().await.unwrap(), "first");
    sleep(2 * LOOKUP_TIME).await;
    assert_key(&cache.signer().await.unwrap(), "second");
}

#[tokio::test(start_paused = true)]
async fn a_failed_refresh_backs_off_and_keeps_the_credentials_until_they_expire() {
    let (cache, lookups) = cache_finding(&[Some("first"), FAILS, FAILS, Some("second")]);
    cache.signer().await.unwrap();

    sleep(LIFETIME - REFRESH_MARGIN / 2).await;
    for _ in 0..5 {
        assert_key(&cache.signer().await.unwrap(), "first");
        sleep(LOOKUP_TIME).await;
    }
    // The first of these requests started a lookup, whose backoff kept the others from doing so.
    assert_eq!(lookups.load(Ordering::Relaxed), 2);

    // The credentials expire, and the next lookup fails too. The other requests get its error.
    sleep(REFRESH_MARGIN).await;
    for _ in 0..5 {
        assert!(cache.signer().await.is_err_and(|it| it.to_string() == "the provider is down"));
    }

    sleep(LOOKUP_BACKOFF.longest).await;
    assert_key(&cache.signer().await.unwrap(), "second");
}

#[tokio::test(start_paused = true)]
async fn rejected_credentials_are_replaced_once_and_then_only_after_a_backoff() {
    let (cache, lookups) = cache_finding(&[Some("first"), Some("second"), Some("second")]);
    let first = cache.signer().await.unwrap();
    for signer in join_all((0..10).map(|_| cache.replace(&first))).await {
        assert_key(&signer.unwrap().unwrap(), "second");
    }

    // During the backoff, a further rejection starts no lookup, so there is no replacement.
    let second = cache.signer().await.unwrap();
    assert!(cache.replace(&second).await.unwrap().is_none());
    assert_eq!(lookups.load(Ordering::Relaxed), 2);

    // The provider is asked again, but unchanged credentials are no replacement.
    sleep(LOOKUP_BACKOFF.longest).await;
    assert!(cache.replace(&second).await.unwrap().is_none());
    assert_eq!(lookups.load(Ordering::Relaxed), 3);
}
