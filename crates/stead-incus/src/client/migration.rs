//! Copies instances between servers that do not have to trust each other.

use super::{Client, CopySource, Operation, TRANSFER_TIMEOUT};
use crate::{
    Error,
    requests::{
        instances::NewInstance,
        migration::{self, CopyOptions, Mode, Peer},
    },
    transport::WebSocket,
    types::{Instance, InstanceKind, OperationStatus},
};
use futures_util::{SinkExt, StreamExt};
use std::collections::BTreeMap;

/// Volatile keys that a copy must keep: the base image, and the ID map of the instance's files.
const PRESERVED_VOLATILE_KEYS: &[&str] = &["volatile.base_image", "volatile.last_state.idmap"];

impl NewInstance {
    /// Describes a new instance with the same configuration, devices and profiles as `instance`, for a copy on another
    /// server.
    pub fn from_instance(instance: &Instance) -> Self {
        let own = |key: &str| !key.starts_with("volatile.") || PRESERVED_VOLATILE_KEYS.contains(&key);
        Self {
            name: instance.name.clone(),
            kind: match instance.kind.as_str() {
                "virtual-machine" => InstanceKind::VirtualMachine,
                _ => InstanceKind::Container,
            },
            architecture: instance.architecture.clone(),
            config: instance.config.clone().into_iter().filter(|(key, _)| own(key)).collect(),
            devices: instance.devices.clone(),
            profiles: instance.profiles.clone(),
            description: instance.description.clone(),
            ephemeral: instance.ephemeral,
            ..Self::default()
        }
    }
}

impl Client {
    /// Copies an instance to this server from another server, project or member.
    ///
    /// `new` describes the copy (see [`NewInstance::from_instance`]); its `source` field is ignored. `target` selects the
    /// cluster member. A failed copy leaves the source unchanged, but may leave a partial copy on this server.
    ///
    /// # Errors
    /// Returns [`Error::Refused`] if the server that must accept the connection does not listen on the network.
    #[expect(
        clippy::too_many_arguments,
        reason = "every caller needs the source, target, instance and options"
    )]
    pub async fn copy_instance(
        &self,
        project: &str,
        target: Option<&str>,
        new: &NewInstance,
        from: CopySource<'_>,
        instance: &str,
        mode: Mode,
        options: CopyOptions,
    ) -> Result<(), Error> {
        let source = from.client.instance(from.project, instance).await?.value;
        let base = source.config.get("volatile.base_image").map(String::as_str);
        let receive = |peer: Option<&Peer>| {
            migration::receive(project, target, new, &source.architecture, base, options, peer)
        };
        match mode {
            Mode::Pull => {
                let send = migration::send(from.project, instance, options, None);
                let (sending, status) = from.client.start_operation(&send).await?;
                let mut first = None;
                for peer in peers(from.client, &sending, &status).await? {
                    let receiving = match self.start_operation(&receive(Some(&peer))).await {
                        Ok((operation, _)) => operation,
                        Err(e) => {
                            let _ = from.client.cancel(&sending).await;
                            return Err(first.unwrap_or(e));
                        }
                    };
                    match self.wait(&receiving, TRANSFER_TIMEOUT).await {
                        Ok(_) => return Ok(()),
                        // The target may be unable to reach that address. Try the next one.
                        Err(e @ Error::Operation { .. }) => first = Some(first.unwrap_or(e)),
                        Err(e) => {
                            let _ = from.client.cancel(&sending).await;
                            return Err(e);
                        }
                    }
                }
                let _ = from.client.cancel(&sending).await;
                Err(first.unwrap_or_else(|| super::not_listening(from.client)))
            }
            Mode::Push => {
                let (receiving, status) = self.start_operation(&receive(None)).await?;
                let mut first = None;
                for peer in peers(self, &receiving, &status).await? {
                    let send = migration::send(from.project, instance, options, Some(&peer));
                    // In push mode, the source reports an unreachable address immediately.
                    match from.client.start_operation(&send).await {
                        Ok((sending, _)) => {
                            let (sent, received) = tokio::join!(
                                from.client.wait(&sending, TRANSFER_TIMEOUT),
                                self.wait(&receiving, TRANSFER_TIMEOUT)
                            );
                            received?;
                            // The copy is complete, so it does not matter if the source's operation has already
                            // expired.
                            return match sent {
                                Err(Error::OutcomeUnknown { .. }) | Ok(_) => Ok(()),
                                Err(e) => Err(e),
                            };
                        }
                        Err(e) => first = Some(first.unwrap_or(e)),
                    }
                }
                let _ = self.cancel(&receiving).await;
                Err(first.unwrap_or_else(|| super::not_listening(self)))
            }
            Mode::Relay => {
                let send = migration::send(from.project, instance, options, None);
                let (sending, sender) = from.client.start_operation(&send).await?;
                let (receiving, receiver) = match self.start_operation(&receive(None)).await {
                    Ok(begun) => begun,
                    Err(e) => {
                        let _ = from.client.cancel(&sending).await;
                        return Err(e);
                    }
                };
                let relayed = async {
                    let relay = self.relay(&receiving, &receiver, from.client, &sending, &sender);
                    tokio::pin!(relay);
                    let arrive = self.wait(&receiving, TRANSFER_TIMEOUT);
                    tokio::pin!(arrive);
                    tokio::select! {
                        done = &mut arrive => done.map(drop),
                        relayed = &mut relay => {
                            relayed?;
                            arrive.await.map(drop)
                        }
                    }
                };
                let done = relayed.await;
                if done.is_err() {
                    // Either side may still be waiting for a stream that will never connect.
                    let (_, _) = tokio::join!(from.client.cancel(&sending), self.cancel(&receiving));
                }
                done
            }
        }
    }

    /// Relays messages between the WebSockets of two operations until all of them are closed.
    async fn relay(
        &self,
        receiving: &Operation,
        receiver: &OperationStatus,
        from: &Client,
        sending: &Operation,
        sender: &OperationStatus,
    ) -> Result<(), Error> {
        let (target_secret, source_secret) = (receiver.secrets(), sender.secrets());
        let mut pairs = Vec::new();
        // Connect the control socket first, because the server starts the transfer when it is connected.
        let names = std::iter::once("control")
            .chain(target_secret.keys().map(String::as_str).filter(|n| *n != "control"));
        for name in names {
            let (Some(target_secret), Some(source_secret)) =
                (target_secret.get(name), source_secret.get(name))
            else {
                return Err(Error::Refused {
                    subject: receiving.request.clone(),
                    why: "expects a migration stream that the source server does not provide",
                });
            };
            let source = from.operation_websocket(sending, source_secret).await?;
            let target = self.operation_websocket(receiving, target_secret).await?;
            pairs.push(forward(source, target));
        }
        futures_util::future::join_all(pairs).await;
        Ok(())
    }
}

/// Forwards messages in both directions until one side closes, then closes the other side.
async fn forward(source: WebSocket, target: WebSocket) {
    let (mut to_source, mut from_source) = source.split();
    let (mut to_target, mut from_target) = target.split();
    let there = async {
        while let Some(Ok(message)) = from_source.next().await {
            if to_target.send(message).await.is_err() {
                break;
            }
        }
    };
    let back = async {
        while let Some(Ok(message)) = from_target.next().await {
            if to_source.send(message).await.is_err() {
                break;
            }
        }
    };
    tokio::select! { () = there => {}, () = back => {} }
    let _ = to_target.close().await;
    let _ = to_source.close().await;
}

/// Returns the connection details of an operation, with one entry for each address of the server that `client` is
/// connected to.
async fn peers(client: &Client, operation: &Operation, status: &OperationStatus) -> Result<Vec<Peer>, Error> {
    let server = client.server_info().await?;
    let environment = &server.environment;
    let path = operation.path.split('?').next().unwrap_or_default();
    let secrets: BTreeMap<String, String> = status.secrets();
    let peer = |address: &String| Peer {
        operation: format!("https://{address}{path}"),
        certificate: environment.certificate.clone(),
        secrets: secrets.clone(),
    };
    Ok(environment.addresses.iter().map(peer).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Dialect, Endpoint};
    use std::{
        path::{Path, PathBuf},
        sync::{Arc, Mutex},
    };
    use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};

    /// Starts a fake server that records each request line and responds with the result of `respond`.
    fn server(
        directory: &Path,
        name: &str,
        respond: fn(&str) -> String,
    ) -> (PathBuf, Arc<Mutex<Vec<String>>>) {
        let (path, lines) = (directory.join(name), Arc::new(Mutex::new(Vec::new())));
        let listener = tokio::net::UnixListener::bind(&path).unwrap();
        let recorded = Arc::clone(&lines);
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let mut stream = BufReader::new(stream);
                let (mut head, mut length) = (Vec::new(), 0);
                loop {
                    let mut line = String::new();
                    stream.read_line(&mut line).await.unwrap();
                    if line.trim().is_empty() {
                        break;
                    }
                    if let Some(n) = line.to_lowercase().strip_prefix("content-length:") {
                        length = n.trim().parse().unwrap();
                    }
                    head.push(line.trim().to_owned());
                }
                stream.read_exact(&mut vec![0; length]).await.unwrap();
                let Some(line) = head.first().map(|l| l.trim_end_matches(" HTTP/1.1").to_owned()) else {
                    continue;
                };
                let body = respond(&line);
                recorded.lock().unwrap().push(line);
                let status = if body.contains("\"error\"") { "400 Bad Request" } else { "200 OK" };
                let response = format!(
                    "HTTP/1.1 {status}\r\nETag: x\r\nConnection: close\r\nContent-Length: {}\r\n\r\n{body}",
                    body.len()
                );
                stream.write_all(response.as_bytes()).await.unwrap();
            }
        });
        (path, lines)
    }

    /// Starts every requested operation, but rejects all WebSocket connections.
    fn reject_websockets(line: &str) -> String {
        let sync = |metadata: &str| format!(r#"{{"type":"sync","metadata":{metadata}}}"#);
        match line {
            "GET /1.0" => sync(
                r#"{"auth":"trusted","api_extensions":["container_push","container_exec_recording"],"environment":{"server":"incus"}}"#,
            ),
            l if l.starts_with("GET /1.0/instances/c1") => sync(r#"{"name":"c1","config":{}}"#),
            l if l.starts_with("POST") => {
                r#"{"type":"async","operation":"/1.0/operations/u","metadata":{"id":"u","status_code":103,"metadata":{"control":"s"}}}"#.into()
            }
            l if l.contains("/wait") => r#"{"type":"error","error":"not yet","error_code":503}"#.into(),
            l if l.contains("/websocket") => r#"{"type":"error","error":"no websocket","error_code":400}"#.into(),
            _ => sync("{}"),
        }
    }

    #[tokio::test]
    async fn failed_relay_cancels_both_operations() {
        let dir = tempfile::tempdir().unwrap();
        let (source, of_source) = server(dir.path(), "source", reject_websockets);
        let (target, of_target) = server(dir.path(), "target", reject_websockets);
        let client = |path: PathBuf| Client::new(Dialect::Incus, Endpoint::Unix(path)).unwrap();
        let (source, target) = (client(source), client(target));
        let new = NewInstance { name: "c2".into(), ..NewInstance::default() };
        let from = CopySource { client: &source, project: "default" };
        let options = CopyOptions::default();
        let copied = target.copy_instance("default", None, &new, from, "c1", Mode::Relay, options).await;
        assert!(copied.is_err());
        for lines in [of_source, of_target] {
            let lines = lines.lock().unwrap();
            assert!(lines.iter().any(|l| l == "DELETE /1.0/operations/u"), "{lines:?}");
        }
    }
}
