//! Sends a tar archive to a node.

use super::Client;
use crate::{error::ClientError, query};
use bytes::{Bytes, BytesMut};
use futures_util::{Stream, StreamExt as _, stream};
use http_body_util::{BodyExt, StreamBody};
use hyper::{Request, body::Frame, header};
use std::{
    io,
    pin::{Pin, pin},
    sync::Arc,
};
use tokio::{
    io::{AsyncRead, AsyncReadExt},
    sync::{Mutex, Notify, mpsc},
    time::timeout,
};

const OPERATION: &str = "write files";
const CHUNK_BYTES: usize = 256 << 10;

impl Client {
    /// Extracts a tar archive into the directory `path`. The agent rejects entries that escape the directory.
    ///
    /// # Errors
    /// Returns [`ClientError::Local`] if reading `tar` fails.
    pub async fn put_files(&self, path: &str, tar: &mut (impl AsyncRead + Unpin)) -> Result<(), ClientError> {
        let chunks = stream::try_unfold(tar, async |tar| {
            let mut chunk = BytesMut::with_capacity(CHUNK_BYTES);
            Ok((tar.read_buf(&mut chunk).await? > 0).then(|| (chunk.freeze(), tar)))
        });
        self.put_chunks(path, chunks).await
    }

    /// Like [`Self::put_files`], for an archive that arrives in chunks.
    pub async fn put_chunks(
        &self,
        path: &str,
        chunks: impl Stream<Item = io::Result<Bytes>>,
    ) -> Result<(), ClientError> {
        let chunks = Mutex::new(Box::pin(chunks));
        self.when_free(|| async { self.upload(path, chunks.lock().await.as_mut()).await }).await
    }

    /// Takes no chunk before the agent has accepted the request, so that a refused one can be repeated.
    async fn upload(
        &self,
        path: &str,
        mut chunks: Pin<&mut impl Stream<Item = io::Result<Bytes>>>,
    ) -> Result<(), ClientError> {
        // Read the next chunk while the previous one is being sent.
        let (frames, mut receiver) = mpsc::channel(1);
        let body = StreamBody::new(stream::poll_fn(move |context| receiver.poll_recv(context)));
        let head = Request::put(format!("/v1/files?path={}", query::encode(path)))
            .header(header::CONTENT_TYPE, "application/x-tar")
            .header(header::EXPECT, "100-continue");
        let mut request = self.build(OPERATION, head, BodyExt::boxed_unsync(body))?;
        let accepted = Arc::new(Notify::new());
        let notify = Arc::clone(&accepted);
        hyper::ext::on_informational(&mut request, move |_| notify.notify_one());
        let mut sender = self.connect(OPERATION).await?;
        let mut response = pin!(async {
            match sender.send(request).await {
                Ok(response) => self.check(OPERATION, response).await,
                Err(error) => Err(self.transport_error(OPERATION, error)),
            }
        });
        let timed_out = |time_limit| self.timed_out(OPERATION, time_limit);
        let feed = async {
            timeout(self.timeouts.request, accepted.notified())
                .await
                .map_err(|_| timed_out(self.timeouts.request))?;
            while let Some(chunk) = chunks.next().await {
                match chunk {
                    Ok(data) => {
                        if frames.send(Ok(Frame::data(data))).await.is_err() {
                            break;
                        }
                    }
                    Err(source) => {
                        // Abort the body, so that the node does not treat a truncated archive as complete.
                        let _ =
                            frames.send(Err(io::Error::other("the client failed to read the archive"))).await;
                        return Err(ClientError::Local {
                            operation: OPERATION,
                            node: self.node().clone(),
                            source,
                        });
                    }
                }
            }
            Ok(())
        };
        tokio::select! {
            early = &mut response => return early.map(drop),
            fed = feed => fed?,
        }
        drop(frames);
        timeout(self.timeouts.unpack, response).await.map_err(|_| timed_out(self.timeouts.unpack))?.map(drop)
    }
}
