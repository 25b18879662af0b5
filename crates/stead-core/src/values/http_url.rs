//! The URLs of proxies and registry mirrors.
//!
//! Only a small character set is accepted, so a URL is safe in an environment variable, a file name and a generated
//! file.

use crate::ParseError;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::{
    fmt,
    net::{IpAddr, Ipv6Addr, SocketAddr},
    str::FromStr,
};

const MAX_URL_BYTES: usize = 2048;
/// The accepted schemes and their default ports. SOCKS is only for proxies.
const SCHEMES: [(&str, u16); 4] = [("http", 80), ("https", 443), ("socks5", 1080), ("socks5h", 1080)];

/// A URL without a query or fragment. `Display` and `Debug` omit the user name and password.
#[derive(Clone, PartialEq, Eq)]
pub struct HttpUrl {
    pub scheme: &'static str,
    /// `USER[:PASSWORD]`, percent-encoded.
    userinfo: Option<String>,
    /// A lowercase DNS name, or an IP address without brackets.
    pub host: String,
    port: Option<u16>,
    /// Empty, or a path that starts with a slash and does not end with one.
    pub path: String,
}

impl HttpUrl {
    /// Parses the URL of a proxy. As in curl and Go, the scheme defaults to `http`.
    pub fn of_proxy(text: &str) -> Result<Self, ParseError> {
        let text = text.trim();
        let url: Self = if text.contains("://") { text.parse() } else { format!("http://{text}").parse() }?;
        match url.path.is_empty() {
            true => Ok(url),
            false => Err(ParseError("the URL of a proxy must not have a path".to_owned())),
        }
    }

    pub fn port(&self) -> u16 {
        let default = SCHEMES.iter().find(|(scheme, _)| *scheme == self.scheme).map(|(_, port)| *port);
        self.port.or(default).unwrap_or_default()
    }

    /// Returns `HOST[:PORT]` as written, which is how auth files and runtimes name a registry.
    pub fn authority(&self) -> String {
        let host = if self.host.contains(':') { format!("[{}]", self.host) } else { self.host.clone() };
        self.port.map_or_else(|| host.clone(), |port| format!("{host}:{port}"))
    }

    pub fn is_tls(&self) -> bool {
        self.scheme == "https"
    }

    pub fn is_socks(&self) -> bool {
        self.scheme.starts_with("socks")
    }

    pub fn has_userinfo(&self) -> bool {
        self.userinfo.is_some()
    }

    pub fn address(&self) -> Option<IpAddr> {
        self.host.parse().ok()
    }

    /// Returns whether the URL names the machine that uses it.
    pub fn is_loopback(&self) -> bool {
        self.host == "localhost" || self.address().is_some_and(|a| a.is_loopback() || a.is_unspecified())
    }

    /// Returns the same URL with another host and port.
    #[must_use]
    pub fn at(&self, address: SocketAddr) -> Self {
        Self { host: address.ip().to_string(), port: Some(address.port()), ..self.clone() }
    }

    /// Returns the whole URL, including the password.
    pub fn reveal(&self) -> String {
        let userinfo = self.userinfo.as_ref().map(|userinfo| format!("{userinfo}@")).unwrap_or_default();
        format!("{}://{userinfo}{}{}", self.scheme, self.authority(), self.path)
    }
}

impl FromStr for HttpUrl {
    type Err = ParseError;

    /// Errors never quote the text, because it may contain a password.
    fn from_str(text: &str) -> Result<Self, ParseError> {
        let invalid = |problem: &str| ParseError(format!("invalid URL: {problem}"));
        let only =
            |text: &str, more: &[u8]| text.bytes().all(|b| b.is_ascii_alphanumeric() || more.contains(&b));
        if text.len() > MAX_URL_BYTES {
            return Err(invalid(&format!("it is longer than {MAX_URL_BYTES} bytes")));
        }
        let (scheme, rest) = text.split_once("://").unwrap_or_default();
        let Some((scheme, _)) = SCHEMES.into_iter().find(|(known, _)| known.eq_ignore_ascii_case(scheme))
        else {
            return Err(invalid("it must start with http:// or https://"));
        };
        let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        let (userinfo, server) = match authority.rsplit_once('@') {
            Some((userinfo, server)) => (Some(userinfo), server),
            None => (None, authority),
        };
        if path.contains('@') || userinfo.is_some_and(|userinfo| !only(userinfo, b"-._~%!$&'()*+,;=:@")) {
            return Err(invalid("percent-encode the special characters in the user name and password"));
        }
        let (host, port) = match server.rsplit_once(':').filter(|_| !server.ends_with(']')) {
            Some((host, port)) => {
                let port = port.parse().ok().filter(|port| *port != 0);
                (host, Some(port.ok_or_else(|| invalid("the port must be between 1 and 65535"))?))
            }
            None => (server, None),
        };
        let is_name = |name: &str| name.split('.').all(|label| !label.is_empty() && only(label, b"-_"));
        let host = match host.strip_prefix('[').and_then(|host| host.strip_suffix(']')) {
            Some(address) => address.parse::<Ipv6Addr>().ok().map(|address| address.to_string()),
            None => is_name(host).then(|| host.to_ascii_lowercase()),
        };
        let host = host.ok_or_else(|| invalid("the host is not a DNS name or an IP address"))?;
        if !only(path, b"-._~%/") {
            return Err(invalid("the path may contain only letters, digits and -._~%/"));
        }
        let path = path.trim_end_matches('/').to_owned();
        Ok(Self { scheme, userinfo: userinfo.map(str::to_owned), host, port, path })
    }
}

impl Serialize for HttpUrl {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&self.reveal())
    }
}

impl<'de> Deserialize<'de> for HttpUrl {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
    }
}

impl fmt::Display for HttpUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}://{}{}", self.scheme, self.authority(), self.path)
    }
}

impl fmt::Debug for HttpUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl JsonSchema for HttpUrl {
    fn schema_name() -> std::borrow::Cow<'static, str> {
        "Url".into()
    }
    fn json_schema(_: &mut schemars::SchemaGenerator) -> schemars::Schema {
        schemars::json_schema!({ "type": "string", "description": "A URL, as SCHEME://HOST[:PORT][/PATH]." })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::{prelude::*, test_runner::RngSeed};

    #[test]
    fn passwords_stay_out_of_messages() {
        let url = HttpUrl::of_proxy("me:hunter2@Proxy.example:3128/").unwrap();
        assert_eq!(url.reveal(), "http://me:hunter2@proxy.example:3128");
        assert_eq!(format!("{url} {url:?}"), "http://proxy.example:3128 http://proxy.example:3128");
        for text in [
            "ftp://a:hunter2@p",
            "http://a:hunter2/@p",
            "http://a:hunter2 @p",
            "http://a:hunter2",
            "p/hunter2",
        ] {
            assert!(!HttpUrl::of_proxy(text).unwrap_err().to_string().contains("hunter2"), "{text}");
        }
    }

    #[test]
    fn loopback_is_recognised() {
        for (text, is_loopback) in [
            ("localhost", true),
            ("127.0.1.1:1", true),
            ("[::1]", true),
            ("0.0.0.0:1", true),
            ("[fd00::1]:1", false),
        ] {
            assert_eq!(HttpUrl::of_proxy(text).unwrap().is_loopback(), is_loopback, "{text}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn accepted_urls_round_trip_and_need_no_quoting(text in r#"https?://([a-b1.:@/]|\[::1\]|[" \n\\é]){0,8}"#) {
            if let Ok(url) = text.parse::<HttpUrl>() {
                prop_assert!(!url.reveal().contains(['"', ' ', '\n', '\\']));
                prop_assert_eq!(url.reveal().parse::<HttpUrl>().unwrap(), url);
            }
        }
    }
}
