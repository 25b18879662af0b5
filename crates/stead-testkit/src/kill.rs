//! Simulates killing a process in the middle of asynchronous work. The point of interruption does not depend on the
//! host's speed.

use std::{future::poll_fn, pin::pin, task::Poll};

/// Polls `work` at most `steps` times. Returns its result, or `None` if it was dropped unfinished. Each request to a
/// server takes at least one poll.
///
/// Dropping the future has the same effect as killing the process: the client stops, but the server continues any work
/// that it has started.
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
