//! Selects an HTTP proxy by the rules of Go's `httpproxy` package, which skopeo and Docker use, and opens tunnels.

use super::{
    error::{RegistryError, Result},
    location::Server,
};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use ipnet::IpNet;
use percent_encoding::percent_decode_str;
use std::{fmt, io, net::IpAddr};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use url::Url;

/// Size limit for the head of a proxy's response to CONNECT.
const MAX_HEAD_BYTES: usize = 16 << 10;

/// The values of `HTTP_PROXY`, `HTTPS_PROXY` and `NO_PROXY`. An empty string means unset.
#[derive(Clone, Default)]
pub struct Proxies {
    pub http: String,
    pub https: String,
    pub exceptions: String,
}

/// A proxy URL may contain a password.
impl fmt::Debug for Proxies {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Proxies").finish_non_exhaustive()
    }
}

pub(super) struct Proxy {
    pub server: Server,
    /// The value of the `Proxy-Authorization` header.
    pub authorization: Option<String>,
}

impl Proxies {
    /// Returns the proxy for a server. Loopback addresses never use one.
    pub(super) fn select(&self, to: &Server) -> Result<Option<Proxy>> {
        let (variable, value) =
            if to.is_tls { ("HTTPS_PROXY", &self.https) } else { ("HTTP_PROXY", &self.http) };
        let value = value.trim();
        if value.is_empty() || to.is_local() || self.exceptions.split(',').any(|entry| exempts(entry, to)) {
            return Ok(None);
        }
        let url =
            if value.contains("://") { Url::parse(value) } else { Url::parse(&format!("http://{value}")) };
        let url = url.map_err(|_| RegistryError::ProxyUrl { variable })?;
        let server = Server::of(&url).ok_or(RegistryError::ProxyUrl { variable })?;
        let authorization = (!url.username().is_empty()).then(|| {
            let pair = format!("{}:{}", url.username(), url.password().unwrap_or_default());
            format!("Basic {}", STANDARD.encode(percent_decode_str(&pair).collect::<Vec<u8>>()))
        });
        Ok(Some(Proxy { server, authorization }))
    }
}

/// Returns whether an entry of `NO_PROXY` matches a server.
fn exempts(entry: &str, to: &Server) -> bool {
    let entry = entry.trim().to_ascii_lowercase();
    let address = to.host.parse::<IpAddr>().ok();
    if let Ok(network) = entry.parse::<IpNet>() {
        return address.is_some_and(|address| network.contains(&address));
    }
    let with_port = entry.rsplit_once(':').filter(|_| entry.parse::<IpAddr>().is_err());
    let host = match with_port.map(|(host, port)| (host, port.parse::<u16>())) {
        Some((_, Ok(port))) if port != to.port => return false,
        Some((host, Ok(_))) => host,
        _ => entry.as_str(),
    };
    match (host.trim_matches(['[', ']']), address) {
        ("", _) => false,
        ("*", _) => true,
        (host, Some(address)) => host.parse::<IpAddr>().is_ok_and(|listed| listed == address),
        (host, None) => match host.trim_start_matches('*') {
            subdomains if subdomains.starts_with('.') => to.host.ends_with(subdomains),
            domain => to.host == domain || to.host.ends_with(&format!(".{domain}")),
        },
    }
}

impl Proxy {
    /// Turns a connection to the proxy into a tunnel to `to` (RFC 9110, section 9.3.6).
    pub async fn tunnel(
        &self,
        stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
        to: &Server,
    ) -> Result<()> {
        let failed =
            |source| RegistryError::Connect { server: format!("{to} through proxy {}", self.server), source };
        let authorization =
            self.authorization.as_ref().map(|value| format!("Proxy-Authorization: {value}\r\n"));
        let request =
            format!("CONNECT {to} HTTP/1.1\r\nHost: {to}\r\n{}\r\n", authorization.unwrap_or_default());
        stream.write_all(request.as_bytes()).await.map_err(failed)?;
        stream.flush().await.map_err(failed)?;
        // Read single bytes, so that no data of the tunnel is consumed.
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") && !head.ends_with(b"\n\n") && head.len() < MAX_HEAD_BYTES {
            head.push(stream.read_u8().await.map_err(failed)?);
        }
        let status = String::from_utf8_lossy(&head)
            .split_whitespace()
            .nth(1)
            .and_then(|code| code.parse::<u16>().ok());
        match status {
            Some(200..=299) => Ok(()),
            Some(status) => Err(failed(io::Error::other(format!("the proxy responded with HTTP {status}")))),
            None => Err(failed(io::Error::other("the proxy's response is not HTTP"))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn server(url: &str) -> Server {
        Server::of(&url.parse().unwrap()).unwrap()
    }

    #[test]
    fn exceptions_follow_the_rules_of_go() {
        let exceptions =
            "A.example, .b.example,*.c.example,d.example:5000,10.0.0.0/8,192.0.2.1:80,fd00::1,".into();
        let proxies = Proxies { http: "proxy:3128".into(), https: "https://u:p%40@proxy".into(), exceptions };
        let is_direct = |host: &str| proxies.select(&server(&format!("http://{host}"))).unwrap().is_none();
        for host in [
            "a.example",
            "x.a.example",
            "x.b.example",
            "x.c.example",
            "d.example:5000",
            "10.1.1.1",
            "192.0.2.1",
            "[fd00::1]",
            "localhost",
            "127.0.0.2",
        ] {
            assert!(is_direct(host), "{host}");
        }
        for host in ["aa.example", "b.example", "c.example", "d.example", "11.1.1.1", "192.0.2.1:81"] {
            assert!(!is_direct(host), "{host}");
        }
        let proxy = proxies.select(&server("https://e.example")).unwrap().unwrap();
        assert_eq!(
            (proxy.server, proxy.authorization.as_deref()),
            (server("https://proxy"), Some("Basic dTpwQA=="))
        );
        let socks = Proxies { https: "socks5://u:secret@proxy".into(), ..Proxies::default() };
        let error = socks.select(&server("https://e.example")).err().unwrap();
        assert_eq!(error.to_string(), "HTTPS_PROXY is not an http:// or https:// URL");
    }
}
