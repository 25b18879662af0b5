//! One connection, and the requests on it.
//!
//! Over TCP, the request is an HTTP GET. A server of another protocol only has to answer with a line.

use rustix::io::Errno;
use socket2::{Domain, Socket, Type};
use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    time::Duration,
};
use stead_core::text::excerpt;
use stead_spec::connections::{Answer, Mode, Request};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpStream, UdpSocket},
    time::{Instant, timeout, timeout_at},
};

/// The datagram that makes the toolbox add the client's address to its name.
const DATAGRAM: &[u8] = b"client?\n";
/// The header in which the toolbox reports the client's address.
const SOURCE_HEADER: &str = "x-client-address";
const MAX_ANSWER_BYTES: usize = 1 << 20;
const MAX_BACKEND_BYTES: usize = 80;
/// A held UDP flow repeats its datagram this often until its time limit, as TCP would.
const RESEND_INTERVAL: Duration = Duration::from_millis(500);

pub(super) enum Client {
    Tcp(TcpStream),
    Udp(UdpSocket),
}

pub(super) async fn connect_udp(to: SocketAddr) -> io::Result<UdpSocket> {
    let any: IpAddr = if to.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(to).await?;
    Ok(socket)
}

/// The connection ends with a reset. After an orderly close, its port would stay in use for a minute, so that the node would
/// run out of ports after about 28,000 connections.
///
/// This does not wait for the handshake. The first write does, and reports its failure.
fn connect_tcp(to: SocketAddr) -> io::Result<TcpStream> {
    let socket = Socket::new(Domain::for_address(to), Type::STREAM.nonblocking(), None)?;
    socket.set_linger(Some(Duration::ZERO))?;
    match rustix::net::connect(&socket, &to) {
        Ok(()) | Err(Errno::INPROGRESS) => TcpStream::from_std(socket.into()),
        Err(error) => Err(error.into()),
    }
}

async fn within<T>(request: &Request, work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    let silent = |_| io::Error::new(io::ErrorKind::TimedOut, "no answer");
    timeout(Duration::from_micros(request.timeout_us), work).await.map_err(silent)?
}

impl Client {
    pub(super) async fn open(request: &Request) -> io::Result<(Self, Answer)> {
        within(request, async {
            let mut client = match request.udp {
                true => Self::Udp(connect_udp(request.to).await?),
                false => Self::Tcp(connect_tcp(request.to)?),
            };
            let answer = client.ask(request).await?;
            Ok((client, answer))
        })
        .await
    }

    /// Sends another request, and waits for its answer.
    pub(super) async fn repeat(&mut self, request: &Request) -> io::Result<Answer> {
        within(request, async {
            while matches!(self, Self::Udp(_)) {
                if let Ok(answer) = timeout_at(Instant::now() + RESEND_INTERVAL, self.ask(request)).await {
                    return answer;
                }
            }
            self.ask(request).await
        })
        .await
    }

    async fn ask(&mut self, request: &Request) -> io::Result<Answer> {
        let mut received = Vec::with_capacity(1024);
        let stream = match self {
            Self::Udp(socket) => {
                socket.send(DATAGRAM).await?;
                socket.recv_buf(&mut received).await?;
                return Ok(of_line(&received));
            }
            Self::Tcp(stream) => stream,
        };
        let close = if matches!(request.mode, Mode::Count { .. }) { "Connection: close\r\n" } else { "" };
        let text = format!("GET / HTTP/1.1\r\nHost: {}\r\n{close}\r\n", request.to);
        // Over virtual links, the handshake has already ended. Writing at once spares the server a wait for the request.
        let sent = match rustix::io::write(&*stream, text.as_bytes()) {
            Err(Errno::AGAIN) => 0,
            sent => sent?,
        };
        stream.write_all(&text.as_bytes()[sent..]).await?;
        loop {
            let has_ended = stream.read_buf(&mut received).await? == 0;
            match parse(&received, has_ended)? {
                Some(answer) => return Ok(answer),
                None if has_ended => return Err(io::Error::other("closed by the server")),
                None if received.len() > MAX_ANSWER_BYTES => {
                    return Err(io::Error::other("the answer exceeds 1 MiB"));
                }
                None => {}
            }
        }
    }
}

/// Reads a first line such as `web-1` or `web-1 10.0.0.7`.
fn of_line(text: &[u8]) -> Answer {
    let text = String::from_utf8_lossy(text);
    let line = text.lines().next().unwrap_or_default().trim();
    let with_source =
        line.rsplit_once(' ').and_then(|(name, source)| Some((name, Some(source.parse().ok()?))));
    let (name, source) = with_source.unwrap_or((line, None));
    Answer { backend: excerpt(&name.replace(char::is_control, " "), MAX_BACKEND_BYTES), source }
}

/// Returns `None` while the answer is incomplete.
fn parse(received: &[u8], has_ended: bool) -> io::Result<Option<Answer>> {
    if !received.starts_with(b"HTTP/") {
        let is_complete = received.contains(&b'\n') || has_ended && !received.is_empty();
        return Ok(is_complete.then(|| of_line(received)));
    }
    let mut headers = [httparse::EMPTY_HEADER; 64];
    let mut response = httparse::Response::new(&mut headers);
    let httparse::Status::Complete(head) = response.parse(received).map_err(io::Error::other)? else {
        return Ok(None);
    };
    if let Some(code @ 400..) = response.code {
        return Err(io::Error::other(format!("status {code}")));
    }
    let header = |name: &str| {
        let found = response.headers.iter().find(|header| header.name.eq_ignore_ascii_case(name))?;
        str::from_utf8(found.value).ok()
    };
    let mut body = &received[head..];
    let is_complete = match header("content-length").and_then(|length| length.parse::<usize>().ok()) {
        Some(length) => body.len() >= length,
        None if header("transfer-encoding").is_some() => {
            let is_complete = body.ends_with(b"0\r\n\r\n");
            if let Ok(httparse::Status::Complete((size_line, _))) = httparse::parse_chunk_size(body) {
                body = &body[size_line..];
            }
            is_complete
        }
        None => has_ended || matches!(response.code, Some(204 | 304)),
    };
    Ok(is_complete.then(|| {
        let answer = of_line(body);
        Answer {
            source: header(SOURCE_HEADER).and_then(|text| text.parse().ok()).or(answer.source),
            ..answer
        }
    }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn an_answer_counts_only_once_it_is_complete() {
        for (text, needs_end, source) in [
            ("web\n", false, None),
            ("web", true, None),
            ("web fd00::7\n", false, Some("fd00::7")),
            (
                "HTTP/1.1 200 OK\r\nContent-Length: 4\r\nX-Client-Address: 10.0.0.7\r\n\r\nweb\n",
                false,
                Some("10.0.0.7"),
            ),
            ("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n4\r\nweb\n\r\n0\r\n\r\n", false, None),
            ("HTTP/1.0 200 OK\r\n\r\nweb\nmore\n", true, None),
        ] {
            let expected =
                Answer { backend: "web".to_owned(), source: source.map(|text| text.parse().unwrap()) };
            assert_eq!(parse(text.as_bytes(), needs_end).unwrap(), Some(expected), "{text}");
            for length in 0..text.len() + usize::from(needs_end) {
                assert_eq!(
                    parse(&text.as_bytes()[..length], false).unwrap(),
                    None,
                    "{length} bytes of {text}"
                );
            }
        }
        let error = parse(b"HTTP/1.1 503 Busy\r\n\r\n", false).unwrap_err();
        assert_eq!(error.to_string(), "status 503");
    }

    proptest! {
        #[test]
        fn a_backend_is_one_short_line(start in "(HTTP/1.1 200 OK\r\n\r\n)?", rest: Vec<u8>) {
            if let Ok(Some(answer)) = parse(&[start.as_bytes(), &rest].concat(), true) {
                prop_assert!(answer.backend.len() < 2 * MAX_BACKEND_BYTES && !answer.backend.contains(char::is_control));
            }
        }
    }
}
