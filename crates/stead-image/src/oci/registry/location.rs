//! The rules for following a `Location` header.

use stead_core::Digest;
use stead_http::forward_proxy::Server;
use url::Url;

/// Resolves a location against the URL of the request. A step from HTTPS to HTTP requires `allow_http`.
pub(super) fn resolve(from: &Url, location: &str, allow_http: bool) -> Option<Url> {
    let to = from.join(location).ok()?;
    (Server::of(&to)?.is_tls || from.scheme() == "http" || allow_http).then_some(to)
}

/// Returns the URL that completes a blob upload. `location` is from the response to a request for `from`.
///
/// A registry behind a reverse proxy often reports its own host without the port, or with the scheme `http`. Such a
/// location keeps the scheme and port of the request.
pub(super) fn upload_url(from: &Url, location: &str, digest: &Digest, allow_http: bool) -> Option<Url> {
    let mut to = from.join(location).ok()?;
    let (own, other) = (Server::of(from)?, Server::of(&to)?);
    if own.host == other.host
        && (own.is_tls && !other.is_tls || own.is_tls == other.is_tls && to.port().is_none())
    {
        to.set_scheme(from.scheme()).ok()?;
        to.set_port(from.port()).ok()?;
    }
    let mut to = resolve(from, to.as_str(), allow_http)?;
    let before = to.query().filter(|query| !query.is_empty()).map(|query| format!("{query}&"));
    to.set_query(Some(&format!("{}digest={digest}", before.unwrap_or_default())));
    Some(to)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn upload_url_follows_the_location_header() {
        let digest = crate::digest::of_bytes(b"abc");
        let own: Url = "https://reg.example:5000/v2/a/blobs/uploads/".parse().unwrap();
        let to = |location: &str| {
            Some(upload_url(&own, location, &digest, false)?.as_str().replace(digest.as_str(), "D"))
        };
        for (location, expected) in [
            ("/v2/a/1?state=x%3D", Some("https://reg.example:5000/v2/a/1?state=x%3D&digest=D")),
            ("1", Some("https://reg.example:5000/v2/a/blobs/uploads/1?digest=D")),
            ("https://reg.example:5001/up/1", Some("https://reg.example:5001/up/1?digest=D")),
            ("http://reg.example/up/1", Some("https://reg.example:5000/up/1?digest=D")),
            ("//store.example/1", Some("https://store.example/1?digest=D")),
            ("http://store.example/1", None),
            ("file:///etc/passwd", None),
        ] {
            assert_eq!(to(location).as_deref(), expected, "{location}");
        }
    }

    #[test]
    fn redirects_do_not_drop_tls() {
        let own: Url = "https://reg.example/v2/".parse().unwrap();
        assert_eq!(resolve(&own, "http://reg.example/v2/", false), None);
        assert!(resolve(&own, "http://reg.example/v2/", true).is_some());
    }
}
