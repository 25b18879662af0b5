//! Simulates killing asynchronous work at a point that does not depend on the host's speed.

use std::{future::poll_fn, pin::pin, task::Poll};

/// Polls `work` at most `steps` times. Returns its result, or `None` if it was dropped unfinished. Each request to a
/// server takes at least one poll.
///
/// A dropped future stops just like a killed process, while the server continues any work it has started.
pub async fn killed_after<T>(mut steps: usize, work: impl Future<Output = T>) -> Option<T> {
    let mut work = pin!(work);
    poll_fn(|context| {
        if steps == 0 {
            return Poll::Ready(None);
        }
        steps -= 1;
        work.as_mut().poll(context).map(Some)
    })
    .await
}
