//! The probe of a TCP port whose protocol is unknown. It learns how the server answers, and then expects that answer.
//!
//! The kernel accepts connections for a process that hangs, so a connection alone proves little.

use super::probe::{ProbeError, within};
use hyper::StatusCode;
use std::{io, net::SocketAddr, time::Duration};
use stead_cluster::access::dial::NetnsDialer;
use stead_spec::faults::Time;
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    time::{Instant, timeout},
};

const CONNECT_TIMEOUT: Time = Time(1_000_000);
const ANSWER_TIMEOUT: Time = Time(5_000_000);
/// A server that speaks first does so within this time, and then gets no request.
const GREETING_TIME: Duration = Duration::from_millis(300);
/// How long a new site may answer with errors, for example while its backend starts, before they count as normal.
const WARM_UP: Duration = Duration::from_secs(10);
/// `HTTP/1.1 200`.
const STATUS_BYTES: usize = 12;
const MAX_BODY_BYTES: u64 = 16 << 20;

/// How a server shows that it works.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Sign {
    /// It answers `GET /`. `has_worked` is set once the status was below 500.
    Http { has_worked: bool },
    /// It sends something, or closes the connection, once the client has closed its side.
    Reacts,
    /// It only accepts the connection.
    Accepts,
}

pub(super) struct Port {
    pub number: u16,
    first_open: Option<Instant>,
    sign: Option<Sign>,
}

impl Port {
    pub fn new(number: u16) -> Self {
        Self { number, first_open: None, sign: None }
    }

    pub fn was_open(&self) -> bool {
        self.first_open.is_some()
    }

    /// Returns what the probe could not check.
    pub fn gap(&self) -> Option<&'static str> {
        match self.sign {
            None => Some("never accepted a connection, so it was not checked"),
            Some(Sign::Accepts) => Some("never answered, so a hang of its service was not checked"),
            Some(Sign::Http { has_worked: false }) => {
                Some("answered only with server errors, so its status was not checked")
            }
            Some(Sign::Http { .. } | Sign::Reacts) => None,
        }
    }

    /// `limit` replaces the default timeouts.
    pub async fn check(
        &mut self,
        dialer: &NetnsDialer,
        address: SocketAddr,
        limit: Option<Time>,
    ) -> Result<(), ProbeError> {
        let connect = async || {
            within(limit.unwrap_or(CONNECT_TIMEOUT), async { Ok(dialer.connect_once(address).await?) }).await
        };
        self.observe(connect, &address.to_string(), limit.unwrap_or(ANSWER_TIMEOUT)).await
    }

    async fn observe<S: AsyncRead + AsyncWrite + Unpin>(
        &mut self,
        connect: impl AsyncFn() -> Result<S, ProbeError>,
        host: &str,
        limit: Time,
    ) -> Result<(), ProbeError> {
        let mut stream = connect().await?;
        let first_open = *self.first_open.get_or_insert_with(Instant::now);
        let status = match self.sign {
            Some(Sign::Accepts) => return Ok(()),
            Some(Sign::Reacts) => return within(limit, reaction(stream)).await,
            Some(Sign::Http { .. }) => {
                within(limit, get(&mut stream, host)).await?.ok_or(ProbeError::NoResponse)?
            }
            None => {
                let greets = timeout(GREETING_TIME, stream.read_u8()).await.is_ok();
                let status =
                    if greets { None } else { within(limit, get(&mut stream, host)).await.ok().flatten() };
                drop(stream);
                let Some(status) = status else {
                    let reacts = within(limit, reaction(connect().await?)).await.is_ok();
                    self.sign = Some(if reacts { Sign::Reacts } else { Sign::Accepts });
                    return Ok(());
                };
                status
            }
        };
        let has_worked = self.sign == Some(Sign::Http { has_worked: true });
        self.sign = Some(Sign::Http { has_worked: has_worked || !status.is_server_error() });
        match status.is_server_error() && (has_worked || first_open.elapsed() < WARM_UP) {
            true => Err(ProbeError::Status(status)),
            false => Ok(()),
        }
    }
}

async fn reaction(mut stream: impl AsyncRead + AsyncWrite + Unpin) -> Result<(), ProbeError> {
    // A reset is a reaction too.
    let _ = stream.shutdown().await;
    let _ = stream.read_u8().await;
    Ok(())
}

/// Returns `None` if the answer is not one of HTTP.
async fn get(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    host: &str,
) -> Result<Option<StatusCode>, ProbeError> {
    stream
        .write_all(
            format!("GET / HTTP/1.1\r\nHost: {host}\r\nUser-Agent: stead\r\nConnection: close\r\n\r\n")
                .as_bytes(),
        )
        .await?;
    let mut start = [0; STATUS_BYTES];
    match stream.read_exact(&mut start).await {
        Err(e) if e.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
        result => result?,
    };
    let status =
        StatusCode::from_bytes(&start[STATUS_BYTES - 3..]).ok().filter(|_| start.starts_with(b"HTTP/"));
    if status.is_some() {
        // Closing the connection with unread data would make the server log an error.
        let _ =
            timeout(GREETING_TIME, tokio::io::copy(&mut stream.take(MAX_BODY_BYTES), &mut tokio::io::sink()))
                .await;
    }
    Ok(status)
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{DuplexStream, duplex};

    /// Checks a port against a server that sends `answer` after a request, or that hangs.
    async fn check(port: &mut Port, answer: Option<&'static str>) -> Result<(), String> {
        let connect = async || -> Result<DuplexStream, ProbeError> {
            let (client, mut server) = duplex(1000);
            tokio::spawn(async move {
                let Some(answer) = answer else { return std::future::pending().await };
                if server.read_u8().await.is_ok() {
                    let _ = server.write_all(answer.as_bytes()).await;
                }
            });
            Ok(client)
        };
        port.observe(connect, "host", Time(200_000)).await.map_err(|error| error.to_string())
    }

    #[tokio::test]
    async fn a_server_must_keep_answering_as_it_did() {
        let (good, broken) = (Some("HTTP/1.1 404 Not Found\r\n\r\n"), Some("HTTP/1.0 500 Error\r\n\r\n"));
        let mut site = Port::new(80);
        assert_eq!(check(&mut site, good).await, Ok(()));
        assert!(check(&mut site, broken).await.unwrap_err().contains("500"));
        assert!(check(&mut site, None).await.unwrap_err().contains("no answer"));
        assert_eq!((check(&mut site, good).await, site.gap()), (Ok(()), None));

        let mut database = Port::new(5432);
        for _ in 0..2 {
            assert_eq!(check(&mut database, Some("unknown command, closing")).await, Ok(()));
        }
        assert!(check(&mut database, None).await.unwrap_err().contains("no answer"));

        let mut sink = Port::new(514);
        assert_eq!((check(&mut sink, None).await, check(&mut sink, None).await), (Ok(()), Ok(())));
        assert!(sink.gap().unwrap().contains("hang"));
    }
}
