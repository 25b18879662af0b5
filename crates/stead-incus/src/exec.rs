//! Runs commands in instances and streams their input and output.
//!
//! A command uses three WebSockets for standard input, output and error, or a single WebSocket if it has a terminal. It
//! also has a control WebSocket. The server kills the command when the control WebSocket closes.

use crate::{
    Client, Error, Operation,
    requests::exec::{self, Command},
    transport::WebSocket,
    types::OperationStatus,
};
use bytes::Bytes;
use futures_util::{
    SinkExt, StreamExt,
    stream::{SplitSink, SplitStream},
};
use serde_json::json;
use std::{collections::BTreeMap, convert::Infallible, future::pending, sync::Arc, time::Duration};
use tokio::{
    io::{AsyncRead, AsyncReadExt},
    sync::Mutex,
};
use tokio_tungstenite::tungstenite::{self, Message};

/// Chunk size for standard input, in bytes.
const CHUNK: usize = 32 * 1024;
/// How long to wait for the exit code after the control connection closes.
const EXIT_CODE_TIMEOUT: Duration = Duration::from_secs(60);
/// An effectively infinite timeout: ten years.
const FOREVER: Duration = Duration::from_secs(10 * 365 * 24 * 3600);

/// A running command. Its parts can be moved to separate tasks. The command blocks unless its output is read.
#[derive(Debug)]
pub struct Exec {
    /// Standard input, or terminal input.
    pub stdin: ExecInput,
    /// Standard output, or terminal output.
    pub stdout: ExecOutput,
    /// Standard error, or `None` if the command has a terminal.
    pub stderr: Option<ExecOutput>,
    /// Sends signals and resizes the terminal.
    pub control: ExecControl,
    /// Waits for the command's exit code.
    pub exit: ExecExit,
}

/// Writes to a command's standard input.
#[derive(Debug)]
pub struct ExecInput {
    sink: Arc<Mutex<SplitSink<WebSocket, Message>>>,
    request: Arc<str>,
}

/// Reads a command's output.
///
/// With a terminal, LXD 5.0 can lose the end of the output, because it stops reading when the command exits. Commands
/// without a terminal are not affected.
#[derive(Debug)]
pub struct ExecOutput {
    stream: SplitStream<WebSocket>,
    /// The sending half of the WebSocket, set only for terminals. With a terminal, the server waits until the client
    /// has closed this half too.
    hang_up: Option<Arc<Mutex<SplitSink<WebSocket, Message>>>>,
    ended: bool,
    request: Arc<str>,
}

/// Sends signals and terminal sizes to a command. Dropping this makes the server kill the command.
#[derive(Debug)]
pub struct ExecControl {
    socket: WebSocket,
    request: Arc<str>,
}

/// Waits for a command to exit.
#[derive(Debug)]
pub struct ExecExit {
    client: Client,
    operation: Operation,
}

/// A chunk of a command's output.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ExecChunk {
    /// Data from standard output or from the terminal.
    Stdout(Bytes),
    /// Data from standard error.
    Stderr(Bytes),
}

/// The exit code and output of a finished command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExecResult {
    /// The exit code. As in a shell, values above 128 indicate a signal.
    pub code: i32,
    /// Standard output.
    pub stdout: Vec<u8>,
    /// Standard error.
    pub stderr: Vec<u8>,
}

impl Client {
    /// Starts a command in an instance and connects to its streams.
    pub async fn exec(&self, project: &str, instance: &str, command: &Command) -> Result<Exec, Error> {
        let (operation, status) = self.start_operation(&exec::begin(project, instance, command)).await?;
        let request: Arc<str> = operation.request.as_str().into();
        let secrets = status.secrets();
        // Connect the control socket first. Otherwise, old servers assume that the client has disconnected.
        let control = ExecControl {
            socket: self.stream(&operation, &secrets, "control").await?,
            request: Arc::clone(&request),
        };
        let output =
            |stream| ExecOutput { stream, hang_up: None, ended: false, request: Arc::clone(&request) };
        let (sink, stream) = self.stream(&operation, &secrets, "0").await?.split();
        let sink = Arc::new(Mutex::new(sink));
        let stdin = ExecInput { sink: Arc::clone(&sink), request: Arc::clone(&request) };
        let (stdout, stderr) = if command.terminal.is_some() {
            (ExecOutput { hang_up: Some(sink), ..output(stream) }, None)
        } else {
            (
                output(self.stream(&operation, &secrets, "1").await?.split().1),
                Some(output(self.stream(&operation, &secrets, "2").await?.split().1)),
            )
        };
        let exit = ExecExit { client: self.clone(), operation: operation.clone() };
        Ok(Exec { stdin, stdout, stderr, control, exit })
    }

    async fn stream(
        &self,
        operation: &Operation,
        secrets: &BTreeMap<String, String>,
        name: &str,
    ) -> Result<WebSocket, Error> {
        let secret = secrets.get(name).ok_or_else(|| Error::Refused {
            subject: operation.request.clone(),
            why: "did not return the command's WebSocket secrets",
        })?;
        self.operation_websocket(operation, secret).await
    }

    /// Runs a command to completion with `input` as its standard input. `timeout` applies to the entire run, and
    /// `limit_bytes` to each output stream.
    ///
    /// # Errors
    /// Returns [`Error::TooLong`] or [`Error::Timeout`] if a limit is exceeded, and kills the command.
    pub async fn exec_to_end(
        &self,
        project: &str,
        instance: &str,
        command: &Command,
        input: &[u8],
        limit_bytes: usize,
        timeout: Duration,
    ) -> Result<ExecResult, Error> {
        let Exec { mut stdin, mut stdout, stderr, control, exit } =
            self.exec(project, instance, command).await?;
        let write = async {
            for chunk in input.chunks(CHUNK) {
                // A command may close its standard input before it has read everything.
                if stdin.write(Bytes::copy_from_slice(chunk)).await.is_err() {
                    return Ok(());
                }
            }
            let _ = stdin.close().await;
            Ok(())
        };
        let read_error = async {
            match stderr {
                Some(mut stderr) => stderr.read_to_end(limit_bytes).await,
                None => Ok(Vec::new()),
            }
        };
        let request = exit.operation.request.clone();
        let work = async {
            tokio::try_join!(exit.wait(timeout), stdout.read_to_end(limit_bytes), read_error, write)
        };
        let done = tokio::time::timeout(timeout, work).await;
        drop(control);
        let (code, stdout, stderr, ()) = done.map_err(|_| Error::Timeout { request, after: timeout })??;
        Ok(ExecResult { code, stdout, stderr })
    }
}

impl Exec {
    /// Runs the command to completion without a timeout, and returns its exit code. Standard input is read from
    /// `input`, and output is passed to `print` as it arrives.
    ///
    /// # Errors
    /// Returns [`Error::WebSocket`] or [`Error::Timeout`] if the connection is lost, which kills the command. Returns
    /// [`Error::Operation`] if the command could not be started.
    pub async fn run(
        self,
        mut input: impl AsyncRead + Unpin,
        mut print: impl FnMut(ExecChunk),
    ) -> Result<i32, Error> {
        let Self { mut stdin, mut stdout, mut stderr, mut control, exit } = self;
        let request = exit.operation.request.clone();
        let feed = async {
            let mut chunk = vec![0; CHUNK];
            while let Ok(n @ 1..) = input.read(&mut chunk).await {
                // A command may close its standard input before it has read everything.
                if stdin.write(Bytes::copy_from_slice(&chunk[..n])).await.is_err() {
                    break;
                }
            }
            let _ = stdin.close().await;
            pending::<Infallible>().await
        };
        let follow = async {
            let (mut stdout_open, mut stderr_open) = (true, stderr.is_some());
            while stdout_open || stderr_open {
                tokio::select! {
                    chunk = stdout.next(), if stdout_open => match chunk? {
                        Some(bytes) => print(ExecChunk::Stdout(bytes)),
                        None => stdout_open = false,
                    },
                    chunk = next(&mut stderr), if stderr_open => match chunk? {
                        Some(bytes) => print(ExecChunk::Stderr(bytes)),
                        None => stderr_open = false,
                    },
                }
            }
            Ok(())
        };
        // The control socket stays open while the command runs. If the server dies, no exit code will arrive.
        let lease = async {
            while let Some(Ok(_)) = control.socket.next().await {}
            tokio::time::sleep(EXIT_CODE_TIMEOUT).await;
        };
        tokio::select! {
            ended = async { tokio::try_join!(exit.wait(FOREVER), follow) } => Ok(ended?.0),
            () = lease => Err(Error::Timeout { request, after: EXIT_CODE_TIMEOUT }),
            never = feed => match never {},
        }
    }
}

async fn next(output: &mut Option<ExecOutput>) -> Result<Option<Bytes>, Error> {
    match output {
        Some(output) => output.next().await,
        None => Ok(None),
    }
}

fn websocket_error(request: &Arc<str>) -> impl FnOnce(tungstenite::Error) -> Error + '_ {
    move |source| Error::WebSocket { request: request.to_string(), source: Box::new(source) }
}

impl ExecInput {
    /// Writes to standard input. Data is discarded if the command has already exited.
    ///
    /// # Errors
    /// Returns [`Error::WebSocket`] if the connection is lost.
    pub async fn write(&mut self, bytes: Bytes) -> Result<(), Error> {
        self.sink.lock().await.send(Message::Binary(bytes)).await.map_err(websocket_error(&self.request))
    }
    /// Closes standard input. With a terminal, this causes a hangup.
    pub async fn close(&mut self) -> Result<(), Error> {
        // Both engines mark the end of a stream with a text message.
        self.sink.lock().await.send(Message::text("")).await.map_err(websocket_error(&self.request))
    }
}

impl ExecOutput {
    /// Returns the next chunk of output, or `None` at the end. Cancel-safe.
    ///
    /// # Errors
    /// Returns [`Error::WebSocket`] if the connection is lost.
    pub async fn next(&mut self) -> Result<Option<Bytes>, Error> {
        while !self.ended {
            match self.stream.next().await {
                Some(Ok(Message::Binary(bytes))) if bytes.is_empty() => {}
                Some(Ok(Message::Binary(bytes))) => return Ok(Some(bytes)),
                Some(Ok(Message::Ping(_) | Message::Pong(_) | Message::Frame(_))) => {}
                // Terminal output has no end marker; the server just closes the connection.
                Some(Ok(Message::Text(_) | Message::Close(_))) | None => self.ended = true,
                Some(Err(tungstenite::Error::ConnectionClosed | tungstenite::Error::AlreadyClosed)) => {
                    self.ended = true;
                }
                Some(Err(tungstenite::Error::Protocol(
                    tungstenite::error::ProtocolError::ResetWithoutClosingHandshake,
                ))) => self.ended = true,
                Some(Err(source)) => return Err(websocket_error(&self.request)(source)),
            }
        }
        if let Some(sink) = &self.hang_up {
            // The server may have closed it already.
            let _ = sink.lock().await.close().await;
            self.hang_up = None;
        }
        Ok(None)
    }
    async fn read_to_end(&mut self, limit_bytes: usize) -> Result<Vec<u8>, Error> {
        let mut all = Vec::new();
        while let Some(chunk) = self.next().await? {
            if all.len() + chunk.len() > limit_bytes {
                return Err(Error::TooLong {
                    request: self.request.to_string(),
                    limit_bytes: limit_bytes as u64,
                });
            }
            all.extend_from_slice(&chunk);
        }
        Ok(all)
    }
}

impl ExecControl {
    /// Resizes the terminal.
    pub async fn resize(&mut self, columns: u16, rows: u16) -> Result<(), Error> {
        let args = json!({ "width": columns.to_string(), "height": rows.to_string() });
        self.send(json!({ "command": "window-resize", "args": args })).await
    }
    /// Sends the signal with the given number to the command.
    pub async fn signal(&mut self, number: u8) -> Result<(), Error> {
        self.send(json!({ "command": "signal", "signal": number })).await
    }
    async fn send(&mut self, message: serde_json::Value) -> Result<(), Error> {
        self.socket.send(Message::text(message.to_string())).await.map_err(websocket_error(&self.request))
    }
}

impl ExecExit {
    /// Waits for the command to exit, and returns its exit code.
    ///
    /// The server keeps the exit code for only five seconds, so call this while reading the output, not afterwards.
    ///
    /// # Errors
    /// Returns [`Error::Operation`] if the command could not be started.
    pub async fn wait(self, timeout: Duration) -> Result<i32, Error> {
        let status = self.client.wait(&self.operation, timeout).await?;
        exit_code(&status).ok_or_else(|| Error::Refused {
            subject: self.operation.request.clone(),
            why: "finished without an exit code",
        })
    }
}

fn exit_code(status: &OperationStatus) -> Option<i32> {
    status.metadata.get("return")?.as_i64().and_then(|code| i32::try_from(code).ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Stead's servers call the client from tasks on a multi-threaded runtime.
    #[test]
    fn futures_are_send() {
        fn assert_send<T: Send>(_: &T) {}
        let client =
            Client::new(crate::Dialect::Incus, crate::Endpoint::Unix("/nowhere/unix.socket".into())).unwrap();
        let command = Command::new(["true"]);
        assert_send(&client.exec_to_end("p", "c", &command, b"", 1, Duration::from_secs(1)));
        assert_send(&client.wait(&Operation::new("r", "p"), Duration::from_secs(1)));
        assert_send(&client.events(crate::EventFilter::lifecycle()));
        assert_send(&client.members());
    }
}
