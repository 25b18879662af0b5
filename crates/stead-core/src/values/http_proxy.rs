//! The HTTP proxy of a cluster's nodes: the `http_proxy` key of a cluster file and of a node spec.

use crate::{HttpUrl, KeyError, text::check_count};
use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize, de::Error as _};
use serde_untagged::UntaggedEnumVisitor;
use std::collections::BTreeMap;

/// The limits for `no_proxy`. They keep the variable below the kernel's limit of 128 KiB.
const MAX_EXCEPTIONS: usize = 256;
const MAX_EXCEPTION_BYTES: usize = 260;

/// The proxies for outgoing requests.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Default)]
#[serde(deny_unknown_fields)]
pub struct HttpProxy {
    /// The proxy for `http://` requests, as `http://[USER:PASSWORD@]HOST:PORT`.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "proxy_url")]
    pub http: Option<HttpUrl>,
    /// The proxy for `https://` requests, in the same form.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "proxy_url")]
    pub https: Option<HttpUrl>,
    /// Domains, addresses and CIDRs to reach without the proxy. Stead adds the cluster's own ranges and domains.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub no_proxy: Vec<String>,
}

fn proxy_url<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<HttpUrl>, D::Error> {
    let text = Option::<String>::deserialize(deserializer)?;
    text.map(|text| HttpUrl::of_proxy(&text)).transpose().map_err(D::Error::custom)
}

/// A proxy, or where to find one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
#[serde(untagged)]
pub enum ProxyChoice {
    /// Use no proxy, or follow the environment.
    Source(ProxySource),
    /// Use these proxies.
    Fixed(Box<HttpProxy>),
}

/// Where the proxy settings come from.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum ProxySource {
    /// Use no proxy.
    None,
    /// Read `HTTP_PROXY`, `HTTPS_PROXY` and `NO_PROXY` at every `up`, and restart the nodes if they have changed. If no
    /// proxy is set, the previous values stay.
    Environment,
}

impl<'de> Deserialize<'de> for ProxyChoice {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        UntaggedEnumVisitor::new()
            .expecting("`none`, `environment`, or a mapping with `http`, `https` and `no_proxy`")
            .string(|word| match word.contains([':', '@']) {
                // The usual message would quote the URL, which may contain a password.
                true => Err(serde::de::Error::custom("expected a mapping, such as {http: URL, https: URL}")),
                false => crate::text::variant(word).map(Self::Source),
            })
            .map(|keys| keys.deserialize().map(Self::Fixed))
            .deserialize(deserializer)
    }
}

impl HttpProxy {
    /// Parses the values of `HTTP_PROXY`, `HTTPS_PROXY` and `NO_PROXY`. Returns `None` if the first two are empty.
    ///
    /// # Errors
    /// The key of an error is the variable's name.
    pub fn from_variables(http: &str, https: &str, no_proxy: &str) -> Result<Option<Self>, KeyError> {
        let url = |name: &str, text: &str| match text.trim() {
            "" => Ok(None),
            text => HttpUrl::of_proxy(text).map(Some).map_err(|reason| KeyError::new(name, reason)),
        };
        let entries =
            no_proxy.split(|c: char| c == ',' || c.is_whitespace()).filter(|entry| !entry.is_empty());
        let proxy = Self {
            http: url("HTTP_PROXY", http)?,
            https: url("HTTPS_PROXY", https)?,
            no_proxy: entries.map(str::to_owned).collect(),
        };
        if proxy.urls().next().is_none() {
            return Ok(None);
        }
        proxy.check().map_err(|e| KeyError::new("NO_PROXY", e.reason))?;
        Ok(Some(proxy))
    }

    pub fn urls(&self) -> impl Iterator<Item = &HttpUrl> {
        self.http.iter().chain(&self.https)
    }

    pub fn check(&self) -> Result<(), KeyError> {
        if self.urls().next().is_none() {
            return Err(KeyError::new("http_proxy", "set `http` or `https`, or write `http_proxy: none`"));
        }
        check_count("http_proxy.no_proxy", "entries", self.no_proxy.len(), MAX_EXCEPTIONS)?;
        let is_valid = |entry: &String| {
            (1..=MAX_EXCEPTION_BYTES).contains(&entry.len())
                && entry.bytes().all(|b| b.is_ascii_graphic() && b != b',')
        };
        match self.no_proxy.iter().position(|entry| !is_valid(entry)) {
            Some(at) => Err(KeyError::new(
                format!("http_proxy.no_proxy[{at}]"),
                format!("{:?} is not a single domain, address or CIDR", self.no_proxy[at]),
            )),
            None => Ok(()),
        }
    }

    /// Adds the proxy variables to an environment, in upper and lower case, because programs disagree on which they
    /// read. A variable that is already set in either case is left unchanged.
    pub fn export_to(&self, environment: &mut BTreeMap<String, String>) {
        let values = [
            ("HTTP_PROXY", self.http.as_ref().map(HttpUrl::reveal)),
            ("HTTPS_PROXY", self.https.as_ref().map(HttpUrl::reveal)),
            ("NO_PROXY", Some(self.no_proxy.join(","))),
        ];
        for (name, value) in values {
            let names = [name.to_owned(), name.to_ascii_lowercase()];
            if let Some(value) = value.filter(|_| !names.iter().any(|name| environment.contains_key(name))) {
                environment.extend(names.map(|name| (name, value.clone())));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variables_are_parsed_and_exported_without_replacing_any() {
        assert_eq!(HttpProxy::from_variables("", " ", "a"), Ok(None));
        assert_eq!(HttpProxy::from_variables("", "ftp://p", "").unwrap_err().key, "HTTPS_PROXY");
        let proxy = HttpProxy::from_variables("p:1", "u:pw@p:2", "a, .b,").unwrap().unwrap();
        let mut environment = BTreeMap::from([("http_proxy".to_owned(), String::new())]);
        proxy.export_to(&mut environment);
        let lines: Vec<String> = environment.iter().map(|(name, value)| format!("{name}={value}")).collect();
        assert_eq!(
            lines.join(" "),
            "HTTPS_PROXY=http://u:pw@p:2 NO_PROXY=a,.b http_proxy= https_proxy=http://u:pw@p:2 no_proxy=a,.b"
        );
    }
}
