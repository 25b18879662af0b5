//! Retries a request that the engine refuses only for a moment.

use std::time::Duration;
use stead_incus::Error;
use tokio::time::sleep;

/// Messages of transient errors: another writer holds the database, or the daemon has just started.
const TRANSIENT_ERRORS: [&str; 2] = ["database is locked", "isn't ready yet"];

/// Retries a request for up to five seconds while it fails with a transient error.
pub async fn retry_transient<T, A: Future<Output = Result<T, Error>>>(
    request: impl Fn() -> A,
) -> Result<T, Error> {
    const ATTEMPTS: u32 = 20;
    const RETRY_INTERVAL: Duration = Duration::from_millis(250);
    let mut tries = 1;
    loop {
        match request().await {
            Err(e)
                if tries < ATTEMPTS && TRANSIENT_ERRORS.iter().any(|text| e.to_string().contains(text)) =>
            {
                tries += 1;
                sleep(RETRY_INTERVAL).await;
            }
            other => return other,
        }
    }
}
