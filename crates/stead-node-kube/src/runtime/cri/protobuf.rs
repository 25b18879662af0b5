//! Reads and writes fields in the Protocol Buffers wire format (<https://protobuf.dev/programming-guides/encoding>).

use std::{collections::BTreeMap, iter};

// Wire types.
const VARINT: u64 = 0;
const I64: u64 = 1;
const LEN: u64 = 2;
const I32: u64 = 5;

fn varint(mut value: u64) -> Vec<u8> {
    let mut bytes = Vec::new();
    while value >= 0x80 {
        bytes.push(value as u8 | 0x80);
        value >>= 7;
    }
    bytes.push(value as u8);
    bytes
}

/// Encodes an integer or enum field.
pub fn integer(number: u64, value: u64) -> Vec<u8> {
    [varint(number << 3 | VARINT), varint(value)].concat()
}

/// Encodes a string or message field.
pub fn bytes(number: u64, value: impl AsRef<[u8]>) -> Vec<u8> {
    let value = value.as_ref();
    [varint(number << 3 | LEN), varint(value.len() as u64), value.to_vec()].concat()
}

/// An encoded message. A missing field has its default value, and malformed input ends the message.
#[derive(Debug, Clone, Copy, Default)]
pub struct Message<'a>(pub &'a [u8]);

fn read_varint(input: &mut &[u8]) -> Option<u64> {
    let end = input.iter().take(10).position(|byte| byte & 0x80 == 0)?;
    let (bytes, rest) = input.split_at(end + 1);
    *input = rest;
    Some(bytes.iter().rfold(0, |value, byte| value << 7 | u64::from(byte & 0x7f)))
}

impl<'a> Message<'a> {
    /// Returns the encoded values of a field, without their tags and lengths.
    pub fn repeated(self, number: u64) -> impl Iterator<Item = Self> {
        let mut input = self.0;
        let fields = iter::from_fn(move || {
            let tag = read_varint(&mut input)?;
            let length = match tag & 7 {
                VARINT => input.iter().position(|byte| byte & 0x80 == 0)? + 1,
                I64 => 8,
                LEN => usize::try_from(read_varint(&mut input)?).ok()?,
                I32 => 4,
                _ => return None,
            };
            let (value, rest) = input.split_at_checked(length)?;
            input = rest;
            Some((tag >> 3, Message(value)))
        });
        fields.filter(move |(found, _)| *found == number).map(|(_, value)| value)
    }

    pub fn message(self, number: u64) -> Self {
        self.repeated(number).last().unwrap_or_default()
    }

    pub fn string(self, number: u64) -> String {
        String::from_utf8_lossy(self.message(number).0).into_owned()
    }

    pub fn integer(self, number: u64) -> u64 {
        let mut value = self.message(number).0;
        read_varint(&mut value).unwrap_or(0)
    }

    /// Decodes a `map<string, string>`.
    pub fn map(self, number: u64) -> BTreeMap<String, String> {
        self.repeated(number).map(|entry| (entry.string(1), entry.string(2))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    proptest::proptest! {
        #[test]
        fn fields_survive_whatever_follows_them(value: u64, text: String, tail: Vec<u8>) {
            let encoded = [integer(1, value), bytes(2, &text), tail].concat();
            let message = Message(&encoded);
            assert_eq!(read_varint(&mut message.repeated(1).next().unwrap().0), Some(value));
            assert_eq!(message.repeated(2).next().unwrap().0, text.as_bytes());
            assert!(message.map(3).len() < encoded.len());
        }
    }

    #[test]
    fn fields_are_encoded_as_in_the_specification() {
        let encoded = [integer(1, 150), bytes(2, "testing"), bytes(3, integer(1, 150))].concat();
        assert_eq!(encoded, b"\x08\x96\x01\x12\x07testing\x1a\x03\x08\x96\x01");
        let message = Message(&encoded);
        assert_eq!((message.integer(1), message.message(3).integer(1), message.integer(4)), (150, 150, 0));
        assert_eq!(message.string(2), "testing");
        assert_eq!(Message(&encoded[..8]).string(2), "", "the field is truncated");
    }
}
