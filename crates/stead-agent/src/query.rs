//! Percent-encoding and decoding of URL query values (RFC 3986).

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};

/// Encodes a query value. Unreserved characters and `/` are kept: `/` is legal in a query, and most values are paths.
pub fn encode(value: &str) -> String {
    const ESCAPED: &AsciiSet =
        &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~').remove(b'/');
    utf8_percent_encode(value, ESCAPED).to_string()
}

/// Decodes a query value, leaving `+` unchanged. Returns `None` for a malformed escape or invalid UTF-8.
pub fn decode(value: &str) -> Option<String> {
    // `percent_decode_str` would pass malformed escapes through unchanged.
    let is_escape = |rest: &str| rest.get(..2).is_some_and(|hex| hex.bytes().all(|b| b.is_ascii_hexdigit()));
    if !value.split('%').skip(1).all(is_escape) {
        return None;
    }
    percent_decode_str(value).decode_utf8().ok().map(Into::into)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn malformed_escapes_are_rejected() {
        for bad in ["%", "%2", "%zz", "%ff", "a%"] {
            assert_eq!(decode(bad), None, "{bad:?}");
        }
        assert_eq!(encode("/a b&c=ü"), "/a%20b%26c%3D%C3%BC");
    }

    proptest! {
        #[test]
        fn round_trips(value in ".{0,60}") {
            let encoded = encode(&value);
            prop_assert!(encoded.is_ascii() && !encoded.contains(['&', '=', '#', '?', ' ']));
            prop_assert_eq!(decode(&encoded), Some(value));
        }
        #[test]
        fn decoding_never_panics(value in ".{0,60}") { let _ = decode(&value); }
    }
}
