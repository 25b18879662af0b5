//! Lets concurrent, identical reads share one request.

use crate::{ETag, Envelope, Error, Request};
use std::{
    collections::HashMap,
    sync::{Arc, Mutex, PoisonError, Weak},
};
use tokio::sync::OnceCell;

type Reply = (Envelope, Option<ETag>);

/// The reads in progress, by path. A reply is forgotten when its last reader has it, so nothing is cached.
#[derive(Debug, Default)]
pub(super) struct SharedReads(Mutex<HashMap<String, Weak<OnceCell<Reply>>>>);

impl SharedReads {
    /// Awaits `send`, unless the same read is in progress. If that one fails, each reader tries for itself.
    pub(super) async fn read(
        &self,
        request: &Request,
        send: impl Future<Output = Result<Reply, Error>>,
    ) -> Result<Reply, Error> {
        self.cell(request.path()).get_or_try_init(|| send).await.cloned()
    }

    fn cell(&self, path: &str) -> Arc<OnceCell<Reply>> {
        let mut reads = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        reads.retain(|_, cell| cell.strong_count() > 0);
        reads.get(path).and_then(Weak::upgrade).unwrap_or_else(|| {
            let cell = Arc::default();
            reads.insert(path.to_owned(), Arc::downgrade(&cell));
            cell
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;

    #[tokio::test]
    async fn only_reads_that_overlap_share_a_reply() {
        let (reads, sent) = (SharedReads::default(), Cell::new(0));
        let read = async |path: &str| {
            let send = async {
                let number = sent.replace(sent.get() + 1);
                tokio::task::yield_now().await;
                Ok((Envelope::Sync(number.into()), None))
            };
            reads.read(&Request::get(path), send).await.unwrap().0
        };
        let replies: [_; 3] = tokio::join!(read("/a"), read("/a"), read("/b")).into();
        assert_eq!(replies, [0, 0, 1].map(|number| Envelope::Sync(number.into())));
        assert_eq!(read("/a").await, Envelope::Sync(2.into()));
    }
}
