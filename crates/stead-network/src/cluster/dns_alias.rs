//! Makes `NAME.CLUSTER` an alias of `NAME.CLUSTER.internal`, by rewriting DNS messages (RFC 1035, section 4.1).
//!
//! dnsmasq gives a DHCP lease only one domain. It has no wildcard aliases, and the cluster's name cannot be a local
//! domain, because it may also be a public one, such as `dev`.

const HEADER: usize = 12;
/// The label that the rewritten name ends with, in wire format.
const INTERNAL: &[u8] = b"\x08internal";
const MAX_LABEL: u8 = 63;
const MAX_NAME: usize = 255;

/// A query for a name below the cluster's name.
#[derive(Debug)]
pub struct Alias<'a> {
    query: &'a [u8],
    /// The offset of the zero that ends the question's name.
    end: usize,
}

impl<'a> Alias<'a> {
    /// Returns `None` unless the last label of the question is `cluster`.
    pub fn of(query: &'a [u8], cluster: &str) -> Option<Self> {
        let mut end = HEADER;
        let mut last: &[u8] = &[];
        while let length @ 1..=MAX_LABEL = *query.get(end)? {
            last = query.get(end + 1..=end + usize::from(length))?;
            end += last.len() + 1;
        }
        let fits = query[end] == 0 && end - HEADER + INTERNAL.len() < MAX_NAME;
        (fits && last.eq_ignore_ascii_case(cluster.as_bytes())).then_some(Self { query, end })
    }

    /// Returns the query for the name that the alias stands for.
    pub fn query(&self) -> Vec<u8> {
        [&self.query[..self.end], INTERNAL, &self.query[self.end..]].concat()
    }

    /// Turns dnsmasq's response to [`Self::query`] into a response to the original query. dnsmasq writes the owner of
    /// each record as a pointer to the question, so only the question changes.
    pub fn response(&self, response: &[u8]) -> Option<Vec<u8>> {
        let rest = response.get(self.end..)?.strip_prefix(INTERNAL)?;
        Some([&response[..self.end], rest].concat())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(name: &[u8], records: &[u8]) -> Vec<u8> {
        [&[7; HEADER][..], name, b"\0\0\x01\0\x01", records].concat()
    }

    #[test]
    fn only_the_question_is_rewritten() {
        let query = message(b"\x03web\x03DEV", b"");
        let alias = Alias::of(&query, "dev").unwrap();
        assert_eq!(alias.query(), message(b"\x03web\x03DEV\x08internal", b""));
        let response = alias.response(&message(b"\x03web\x03DEV\x08internal", b"\xc0\x0crecord"));
        assert_eq!(response.unwrap(), message(b"\x03web\x03DEV", b"\xc0\x0crecord"));
        assert_eq!(alias.response(&query), None);
    }

    proptest::proptest! {
        #[test]
        fn a_damaged_query_is_ignored_or_restored(at in 0..30_usize, byte: u8, length in 20..40_usize) {
            let mut query = message(b"\x03web\x03dev", b"records");
            query[at] = byte;
            query.truncate(length);
            if let Some(alias) = Alias::of(&query, "dev") {
                assert_eq!(alias.response(&alias.query()).as_ref(), Some(&query));
            }
        }
    }

    #[test]
    fn other_and_malformed_names_are_no_aliases() {
        let long = [&b"\x01a".repeat(122)[..], b"\x03dev"].concat();
        for name in [&b"\x03dev\x03com"[..], b"\x04adev", b"", b"\x03dev\xc0", b"\x30dev", &long[..]] {
            assert!(Alias::of(&message(name, b""), "dev").is_none(), "{name:?}");
        }
    }
}
