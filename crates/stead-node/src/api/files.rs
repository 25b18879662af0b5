//! Transfers files to and from a client as tar streams, using a few chunks of memory regardless of their size.
//!
//! Packing and unpacking block on disk I/O, so each transfer runs on its own thread and exchanges chunks over a
//! channel. A transfer is aborted if the client stalls.

use super::{
    response,
    response::{ApiError, ApiResult},
};
use bytes::Bytes;
use futures_util::stream;
use http_body_util::BodyExt;
use hyper::{StatusCode, body::Incoming};
use std::{io, path::PathBuf, sync::Arc, time::Duration};
use stead_agent::files::{
    chunks::{ChunkReader, ChunkWriter},
    pack, unpack,
};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot},
    time::timeout,
};

/// The number of chunks that wait to be sent.
const SEND_QUEUE: usize = 2;
/// The number of received chunks that wait to be unpacked. Most are one TLS record of 16 KiB.
const RECEIVE_QUEUE: usize = 32;
/// A transfer is aborted if the client neither sends nor receives a chunk for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// After an error, the rest of the upload is read and discarded, so that the client receives the error instead of a
/// connection reset. Discarding stops after this long, or after `DISCARD_LIMIT` bytes.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(5);
const DISCARD_LIMIT: usize = 64 << 20;

/// Streams a file or directory tree as a tar archive.
pub async fn get(path: String, transfers: &Arc<Semaphore>) -> ApiResult {
    let permit = permit(transfers)?;
    let (chunks, receiver) = mpsc::channel(SEND_QUEUE);
    let (found, exists) = oneshot::channel();
    let writer = ChunkWriter::new(chunks, STALL_TIMEOUT);
    spawn("pack", permit, move || {
        let source = match pack::Source::find(PathBuf::from(path)) {
            Ok(source) => source,
            Err(e) => return drop(found.send(Err(e))),
        };
        if found.send(Ok(())).is_err() {
            return;
        }
        writer.run(|writer| source.pack(writer));
    })?;
    match exists.await {
        Ok(Ok(())) => {}
        Ok(Err(e)) => return Err(api_error(&e)),
        Err(_) => {
            return Err(ApiError::new(
                StatusCode::INTERNAL_SERVER_ERROR,
                "packing the files failed unexpectedly",
            ));
        }
    }
    Ok(response::stream(
        "application/x-tar",
        stream::unfold(receiver, |mut r| async move { r.recv().await.map(|chunk| (chunk, r)) }),
    ))
}

/// Unpacks the uploaded tar archive into a directory.
pub async fn put(path: String, mut body: Incoming, transfers: &Arc<Semaphore>) -> ApiResult {
    let permit = permit(transfers)?;
    let (chunks, receiver) = mpsc::channel(RECEIVE_QUEUE);
    let (done, result) = oneshot::channel();
    spawn("unpack", permit, move || {
        let mut reader = ChunkReader::new(receiver);
        let _ = done.send(
            unpack::Target::open(PathBuf::from(path)).and_then(|t| t.unpack(&mut reader, unpack::Top::Kept)),
        );
    })?;
    loop {
        let chunk = match timeout(STALL_TIMEOUT, body.frame()).await {
            Ok(None) => break,
            Ok(Some(Ok(frame))) => match frame.into_data() {
                Ok(data) => Ok(data),
                Err(_) => continue,
            },
            Ok(Some(Err(e))) => Err(io::Error::other(e)),
            Err(_) => {
                Err(io::Error::new(io::ErrorKind::TimedOut, "timed out waiting for more of the tar archive"))
            }
        };
        let last = chunk.is_err();
        if chunks.send(chunk).await.is_err() {
            break;
        }
        if last {
            break;
        }
    }
    drop(chunks);
    let result = result.await.unwrap_or_else(|_| {
        Err(unpack::UnpackError::Read(io::Error::other("unpacking failed unexpectedly")))
    });
    if let Err(error) = result {
        let _ = timeout(DISCARD_TIMEOUT, discard(&mut body)).await;
        let status = match &error {
            unpack::UnpackError::Target { source, .. } => api_error(source).status,
            unpack::UnpackError::Read(_)
            | unpack::UnpackError::Rejected { .. }
            | unpack::UnpackError::Skipped { .. } => StatusCode::BAD_REQUEST,
            unpack::UnpackError::Write { .. } => StatusCode::INTERNAL_SERVER_ERROR,
        };
        return Err(ApiError::new(status, stead_os::chain(&error)));
    }
    Ok(response::empty(StatusCode::NO_CONTENT))
}

async fn discard(body: &mut Incoming) {
    let mut total = 0;
    while let Some(Ok(frame)) = body.frame().await {
        total += frame.data_ref().map_or(0, Bytes::len);
        if total > DISCARD_LIMIT {
            return;
        }
    }
}

fn permit(transfers: &Arc<Semaphore>) -> Result<OwnedSemaphorePermit, ApiError> {
    Arc::clone(transfers).try_acquire_owned().map_err(|_| {
        ApiError::new(StatusCode::SERVICE_UNAVAILABLE, "too many file transfers are running")
            .hint("try again when another transfer has finished")
    })
}

fn spawn(
    name: &str,
    permit: OwnedSemaphorePermit,
    work: impl FnOnce() + Send + 'static,
) -> Result<(), ApiError> {
    let thread = std::thread::Builder::new().name(name.to_owned()).spawn(move || {
        work();
        drop(permit);
    });
    thread.map(drop).map_err(|e| {
        ApiError::new(StatusCode::SERVICE_UNAVAILABLE, format!("cannot start a thread for the transfer: {e}"))
    })
}

fn api_error(error: &io::Error) -> ApiError {
    let status = match error.kind() {
        io::ErrorKind::NotFound => StatusCode::NOT_FOUND,
        io::ErrorKind::NotADirectory | io::ErrorKind::InvalidInput | io::ErrorKind::InvalidFilename => {
            StatusCode::BAD_REQUEST
        }
        _ => StatusCode::INTERNAL_SERVER_ERROR,
    };
    ApiError::new(status, error.to_string())
}
