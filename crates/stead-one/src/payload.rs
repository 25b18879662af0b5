//! Reads the VM document from stdin, with a size limit.
//!
//! The document is raw XML when OpenNebula runs the script over SSH, and base64 when it runs the script on the
//! frontend. Parsing the XML is left to [`crate::document`].

use base64::Engine as _;
use std::{io, io::Read};

/// Maximum size of a decoded document. A typical document is a few dozen KiB, and context scripts or a long history
/// make it larger. Its size is still bounded, because OpenNebula must fit it into a database column and a command
/// argument.
pub const MAX_DOCUMENT_BYTES: usize = 8 << 20;

#[derive(Debug, thiserror::Error)]
pub enum PayloadError {
    #[error("cannot read the VM document from stdin")]
    Read(#[source] io::Error),
    #[error("expected a VM document on stdin, but the input is empty")]
    Empty,
    #[error("the VM document on stdin is larger than {} MiB", MAX_DOCUMENT_BYTES >> 20)]
    TooLarge,
    #[error("the VM document on stdin is neither XML nor base64")]
    Base64(#[source] base64::DecodeError),
    #[error("the VM document on stdin is not valid UTF-8")]
    NotUtf8,
}

/// Reads and decodes a document of up to [`MAX_DOCUMENT_BYTES`].
pub fn read(from: impl Read) -> Result<String, PayloadError> {
    // Allow for base64, which is a third larger and may contain line breaks.
    let limit = MAX_DOCUMENT_BYTES / 2 * 3;
    let mut bytes = Vec::new();
    from.take(limit as u64 + 1).read_to_end(&mut bytes).map_err(PayloadError::Read)?;
    if bytes.len() > limit {
        return Err(PayloadError::TooLarge);
    }
    decode(bytes)
}

/// Returns the XML in `bytes`. Input that starts with `<` is taken as XML, and anything else is decoded as base64.
pub fn decode(bytes: Vec<u8>) -> Result<String, PayloadError> {
    let xml = match bytes.iter().find(|b| !b.is_ascii_whitespace()) {
        None => return Err(PayloadError::Empty),
        Some(b'<') => bytes,
        Some(_) => {
            let packed: Vec<u8> = bytes.into_iter().filter(|b| !b.is_ascii_whitespace()).collect();
            base64::engine::general_purpose::STANDARD.decode(packed).map_err(PayloadError::Base64)?
        }
    };
    if xml.len() > MAX_DOCUMENT_BYTES {
        return Err(PayloadError::TooLarge);
    }
    String::from_utf8(xml).map_err(|_| PayloadError::NotUtf8)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn both_forms_are_read() {
        assert_eq!(read(&b" \n<VM/>"[..]).unwrap(), " \n<VM/>");
        assert_eq!(read(&b"PFZN\nLz4=\n"[..]).unwrap(), "<VM/>");
    }

    #[test]
    fn other_input_is_refused() {
        assert!(matches!(read(&b" \n"[..]), Err(PayloadError::Empty)));
        assert!(matches!(read(&b"hello!"[..]), Err(PayloadError::Base64(_))));
        assert!(matches!(read(&b"<VM>\xff</VM>"[..]), Err(PayloadError::NotUtf8)));
        assert!(matches!(read(io::repeat(b'<')), Err(PayloadError::TooLarge)));
        assert!(matches!(read(io::repeat(b'A')), Err(PayloadError::TooLarge)));
    }

    proptest! {
        #[test]
        fn decoder_never_panics(bytes: Vec<u8>) { let _ = decode(bytes); }
    }
}
