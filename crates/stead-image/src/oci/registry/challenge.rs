//! Parses the `WWW-Authenticate` header (RFC 9110 and Docker's token authentication specification).

/// An authentication scheme that a registry requests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Challenge {
    /// Send the user name and password with every request.
    Basic,
    /// Fetch a token from a token server.
    Bearer {
        /// The URL of the token server.
        realm: String,
        /// The registry's name on the token server.
        service: Option<String>,
        /// The scopes that the request requires, separated by spaces.
        scope: String,
    },
}

impl Challenge {
    /// Returns the first supported challenge in a header value.
    pub(super) fn parse(header: &str) -> Option<Self> {
        let mut rest = header;
        loop {
            let (scheme, parameters, after) = next_challenge(rest)?;
            let value = |name: &str| {
                let found = parameters.iter().find(|(key, _)| key.eq_ignore_ascii_case(name));
                found.map(|(_, value)| value.clone())
            };
            if scheme.eq_ignore_ascii_case("basic") {
                return Some(Self::Basic);
            }
            if let ("bearer", Some(realm)) = (scheme.to_ascii_lowercase().as_str(), value("realm")) {
                let scope = value("scope").unwrap_or_default();
                return Some(Self::Bearer { realm, service: value("service"), scope });
            }
            rest = after;
        }
    }
}

type Parameters = Vec<(String, String)>;

/// Parses one challenge into its scheme, its parameters and the remaining text.
fn next_challenge(text: &str) -> Option<(&str, Parameters, &str)> {
    let text = text.trim_start_matches([' ', ',']);
    let end = text.find([' ', ',']).unwrap_or(text.len());
    let (scheme, mut rest) = text.split_at(end);
    if scheme.is_empty() {
        return None;
    }
    let mut parameters = Vec::new();
    loop {
        let next = rest.trim_start_matches([' ', ',']);
        // A token without `=` starts the next challenge.
        let Some((key, value)) = next.split_once('=').filter(|(key, _)| !key.contains([' ', ','])) else {
            return Some((scheme, parameters, next));
        };
        let (value, after) = match value.strip_prefix('"') {
            Some(quoted) => unquoted(quoted)?,
            None => {
                let (value, after) = value.split_at(value.find([' ', ',']).unwrap_or(value.len()));
                (value.to_owned(), after)
            }
        };
        parameters.push((key.to_owned(), value));
        rest = after;
    }
}

/// Unescapes a quoted string up to its closing quote. Also returns the remaining text.
fn unquoted(text: &str) -> Option<(String, &str)> {
    let mut value = String::new();
    let mut chars = text.char_indices();
    while let Some((at, c)) = chars.next() {
        match c {
            '"' => return Some((value, &text[at + 1..])),
            '\\' => value.push(chars.next()?.1),
            _ => value.push(c),
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn first_supported_scheme_is_used() {
        let bearer = |realm: &str, service: Option<&str>, scope: &str| {
            Some(Challenge::Bearer {
                realm: realm.into(),
                service: service.map(str::to_owned),
                scope: scope.into(),
            })
        };
        for (header, expected) in [
            (r#"Basic realm="basic-realm""#, Some(Challenge::Basic)),
            ("basic", Some(Challenge::Basic)),
            (
                r#"Bearer realm="https://a.example/t?x=1",service="a, \"b\"",scope="repository:x:pull,push""#,
                bearer("https://a.example/t?x=1", Some("a, \"b\""), "repository:x:pull,push"),
            ),
            (r#"Negotiate, Bearer service=s , realm=r"#, bearer("r", Some("s"), "")),
            (r#"Digest realm="x", nonce="y", Basic realm="z""#, Some(Challenge::Basic)),
            (r#"Bearer service="s""#, None),
            (r#"Bearer realm="open"#, None),
            ("", None),
        ] {
            assert_eq!(Challenge::parse(header), expected, "{header}");
        }
    }

    proptest! {
        #[test]
        fn parsing_always_terminates(header in r#"[a-zB =,"\\]{0,40}"#) {
            let _ = Challenge::parse(&header);
        }
    }
}
