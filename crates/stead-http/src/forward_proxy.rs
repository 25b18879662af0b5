//! Selects an HTTP proxy by the rules of Go's `httpproxy` package, which skopeo and Docker use, and opens tunnels.

use crate::resolve;
use base64::{Engine as _, engine::general_purpose::STANDARD};
use ipnet::IpNet;
use percent_encoding::percent_decode_str;
use std::{env, ffi::OsString, fmt, io, net::IpAddr};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

/// Size limit for the head of a proxy's response to CONNECT.
const MAX_HEAD_BYTES: usize = 16 << 10;

/// The scheme, host and port of a server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Server {
    pub is_tls: bool,
    /// A hostname in lower case, or an IP address without brackets.
    pub host: String,
    pub port: u16,
}

impl Server {
    /// Returns `None` unless the URL is an HTTP or HTTPS URL.
    pub fn of(url: impl AsRef<str>) -> Option<Self> {
        Self::with_login(url.as_ref()).map(|(server, _)| server)
    }

    /// Also returns the URL's `USER[:PASSWORD]`, which may be empty.
    fn with_login(url: &str) -> Option<(Self, &str)> {
        let (scheme, rest) = url.split_once("://")?;
        let (is_tls, default_port) = match scheme.to_ascii_lowercase().as_str() {
            "https" => (true, 443),
            "http" => (false, 80),
            _ => return None,
        };
        let authority = rest.split(['/', '?', '#']).next()?;
        let (login, address) = authority.rsplit_once('@').unwrap_or(("", authority));
        let (host, port) = match address.contains(':') && !address.ends_with(']') {
            true => resolve::split(address).ok()?,
            false => (address.trim_matches(['[', ']']), default_port),
        };
        let is_valid = !host.is_empty() && !host.contains(char::is_whitespace);
        is_valid.then(|| (Self { is_tls, host: host.to_ascii_lowercase(), port }, login))
    }

    /// Returns whether the host is a loopback address, or a name that is reserved for one.
    pub fn is_local(&self) -> bool {
        resolve::is_localhost(&self.host)
            || self.host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback())
    }
}

impl fmt::Display for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.host.contains(':') {
            true => write!(f, "[{}]:{}", self.host, self.port),
            false => write!(f, "{}:{}", self.host, self.port),
        }
    }
}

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

/// A proxy variable does not hold an HTTP or HTTPS URL.
#[derive(Debug, PartialEq, Eq)]
pub struct InvalidProxy {
    pub variable: &'static str,
}

pub struct Proxy {
    /// The whole URL, which may contain a password.
    pub url: String,
    pub server: Server,
    /// The value of the `Proxy-Authorization` header.
    pub authorization: Option<String>,
}

impl Proxies {
    /// Reads this process's environment.
    pub fn from_environment() -> Self {
        Self::from_variables(|name| env::var_os(name))
    }

    /// Reads the variables in upper or lower case. As in curl, `ALL_PROXY` is the default, unless it names a SOCKS proxy.
    pub fn from_variables(variable: impl Fn(&str) -> Option<OsString>) -> Self {
        let set = |name: &str| variable(name)?.into_string().ok().filter(|value| !value.is_empty());
        let read = |name: &str| set(name).or_else(|| set(&name.to_ascii_lowercase()));
        let all = read("ALL_PROXY").filter(|url| !url.contains("://") || Server::of(url).is_some());
        let proxy = |name| read(name).or_else(|| all.clone()).unwrap_or_default();
        Self {
            http: proxy("HTTP_PROXY"),
            https: proxy("HTTPS_PROXY"),
            exceptions: read("NO_PROXY").unwrap_or_default(),
        }
    }

    /// Returns the proxy for a server. Loopback addresses never use one.
    pub fn select(&self, to: &Server) -> Result<Option<Proxy>, InvalidProxy> {
        let (variable, value) =
            if to.is_tls { ("HTTPS_PROXY", &self.https) } else { ("HTTP_PROXY", &self.http) };
        let value = value.trim();
        if value.is_empty()
            || to.is_local()
            || self.exceptions.split([',', ' ']).any(|entry| exempts(entry, to))
        {
            return Ok(None);
        }
        let url = if value.contains("://") { value.to_owned() } else { format!("http://{value}") };
        let (server, login) = Server::with_login(&url).ok_or(InvalidProxy { variable })?;
        let authorization = (!login.is_empty()).then(|| {
            let pair = if login.contains(':') { login.to_owned() } else { format!("{login}:") };
            format!("Basic {}", STANDARD.encode(percent_decode_str(&pair).collect::<Vec<u8>>()))
        });
        // Other parsers end the host at a backslash, as in the login `DOMAIN\user`.
        let url = url.replace('\\', "%5C");
        Ok(Some(Proxy { url, server, authorization }))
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
    ) -> io::Result<()> {
        let authorization =
            self.authorization.as_ref().map(|value| format!("Proxy-Authorization: {value}\r\n"));
        let request =
            format!("CONNECT {to} HTTP/1.1\r\nHost: {to}\r\n{}\r\n", authorization.unwrap_or_default());
        stream.write_all(request.as_bytes()).await?;
        stream.flush().await?;
        // Read single bytes, so that no data of the tunnel is consumed.
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") && !head.ends_with(b"\n\n") && head.len() < MAX_HEAD_BYTES {
            head.push(stream.read_u8().await?);
        }
        let status = String::from_utf8_lossy(&head)
            .split_whitespace()
            .nth(1)
            .and_then(|code| code.parse::<u16>().ok());
        match status {
            Some(200..=299) => Ok(()),
            Some(status) => Err(io::Error::other(format!("the proxy responded with HTTP {status}"))),
            None => Err(io::Error::other("the proxy's response is not HTTP")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backslash_in_a_login_does_not_end_the_url() {
        let proxies =
            Proxies::from_variables(|name| (name == "HTTPS_PROXY").then(|| r"DOM\u:p@proxy:3128".into()));
        let proxy = proxies.select(&Server::of("https://example.org").unwrap()).unwrap().unwrap();
        assert_eq!(proxy.url, "http://DOM%5Cu:p@proxy:3128");
    }

    fn server(url: &str) -> Server {
        Server::of(url).unwrap()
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
        assert_eq!(error, InvalidProxy { variable: "HTTPS_PROXY" });
    }

    #[test]
    fn all_proxy_is_the_default_unless_it_is_socks() {
        let read = |all: &str| {
            let proxies = Proxies::from_variables(|name| match name {
                "http_proxy" => Some("plain:1".into()),
                "all_proxy" => Some(all.into()),
                _ => None,
            });
            [proxies.http, proxies.https]
        };
        assert_eq!(read("http://all:2/"), ["plain:1", "http://all:2/"]);
        assert_eq!(read("socks5h://all:2"), ["plain:1", ""]);
    }

    #[test]
    fn a_server_is_the_authority_of_a_url() {
        for (url, expected) in [
            ("HTTPS://u:p@w@A.example/x@y:1", Some("a.example:443")),
            ("http://[fd00::1]?a", Some("[fd00::1]:80")),
            ("http://[fd00::1]:81", Some("[fd00::1]:81")),
            ("http://a:b", None),
            ("http:///a", None),
        ] {
            assert_eq!(Server::of(url).map(|server| server.to_string()).as_deref(), expected, "{url}");
        }
    }
}
