//! Unary gRPC calls over a Unix socket, with one HTTP/2 connection for each call.
//!
//! <https://github.com/grpc/grpc/blob/master/doc/PROTOCOL-HTTP2.md> defines the headers and the prefix of a message.

use bytes::Bytes;
use http::{HeaderMap, Request};
use percent_encoding::percent_decode;
use prost::Message;
use std::io;
use tokio::net::UnixStream;

/// The flow control window, in bytes. It is never replenished, so it also limits the response.
const WINDOW: u32 = 64 << 20;
/// A message starts with a compression flag and its length.
const PREFIX_BYTES: usize = 5;

/// Calls the method at `path`. The caller sets the timeout.
pub async fn call<R: Message + Default>(socket: &str, path: &str, request: &impl Message) -> io::Result<R> {
    let stream = UnixStream::connect(socket).await?;
    let mut builder = h2::client::Builder::new();
    builder.initial_window_size(WINDOW).initial_connection_window_size(WINDOW);
    let (client, connection) = builder.handshake(stream).await.map_err(io::Error::other)?;
    let message = request.encode_to_vec();
    let body = [&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat();
    let head = Request::post(format!("http://localhost{path}"))
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .body(())
        .map_err(io::Error::other)?;
    let mut exchange = std::pin::pin!(exchange(client, head, body.into()));
    let response = tokio::select! {
        response = &mut exchange => response,
        // The stream still has what was received, or the connection's error.
        _ = connection => exchange.await,
    };
    let (body, trailers) = response.map_err(io::Error::other)?;
    check_status(&trailers)?;
    let message = body.get(PREFIX_BYTES..).ok_or_else(|| io::Error::other("the response has no message"))?;
    R::decode(message).map_err(io::Error::other)
}

/// Returns the body and the trailers of the response.
async fn exchange(
    client: h2::client::SendRequest<Bytes>,
    head: Request<()>,
    body: Bytes,
) -> Result<(Vec<u8>, HeaderMap), h2::Error> {
    let (response, mut sender) = client.ready().await?.send_request(head, false)?;
    sender.send_data(body, true)?;
    let (head, mut stream) = response.await?.into_parts();
    let mut body = Vec::new();
    while let Some(chunk) = stream.data().await {
        body.extend_from_slice(&chunk?);
    }
    // A call that fails at once has its status in the headers.
    Ok((body, stream.trailers().await?.unwrap_or(head.headers)))
}

fn check_status(trailers: &HeaderMap) -> io::Result<()> {
    if trailers.get("grpc-status").is_some_and(|status| status == "0") {
        return Ok(());
    }
    let reason = trailers.get("grpc-message").map(|text| percent_decode(text.as_bytes()).decode_utf8_lossy());
    Err(io::Error::other(format!(
        "the container runtime reported: {}",
        reason.as_deref().unwrap_or("an error")
    )))
}

#[cfg(test)]
mod tests {
    use super::*;
    use http::Response;
    use tokio::net::UnixListener;

    /// Returns the request's message, or fails if that is empty.
    async fn echo(listener: &UnixListener) {
        let mut connection = h2::server::handshake(listener.accept().await.unwrap().0).await.unwrap();
        while let Some(Ok((request, mut respond))) = connection.accept().await {
            tokio::spawn(async move {
                let message = request.into_body().data().await.unwrap().unwrap();
                if message.len() == PREFIX_BYTES {
                    let head =
                        Response::builder().header("grpc-status", 5).header("grpc-message", "no%20such pod");
                    respond.send_response(head.body(()).unwrap(), true).unwrap();
                    return;
                }
                let mut sender = respond.send_response(Response::new(()), false).unwrap();
                sender.send_data(message, false).unwrap();
                sender
                    .send_trailers([("grpc-status".parse().unwrap(), 0.into())].into_iter().collect())
                    .unwrap();
            });
        }
    }

    #[tokio::test]
    async fn a_call_returns_the_message_or_the_servers_error() {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("socket").display().to_string();
        let listener = UnixListener::bind(&socket).unwrap();
        let send = async |text: &str| {
            let text = text.to_owned();
            tokio::join!(call::<String>(&socket, "/a/B", &text), echo(&listener)).0
        };
        assert_eq!(send("pod").await.unwrap(), "pod");
        assert_eq!(send("").await.unwrap_err().to_string(), "the container runtime reported: no such pod");
    }
}
