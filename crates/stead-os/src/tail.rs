//! Keeps the end of a stream of any length, such as a command's output, in bounded memory.

use std::{collections::VecDeque, io};

#[derive(Debug)]
pub struct Tail {
    bytes: VecDeque<u8>,
    max_bytes: usize,
}

impl Tail {
    pub fn new(max_bytes: usize) -> Self {
        Self { bytes: VecDeque::new(), max_bytes }
    }

    pub fn push(&mut self, bytes: &[u8]) {
        self.bytes.extend(bytes);
        let excess = self.bytes.len().saturating_sub(self.max_bytes);
        self.bytes.drain(..excess);
    }

    /// Replaces invalid UTF-8, which includes a first character that the limit has split.
    pub fn text(&self) -> String {
        let (front, back) = self.bytes.as_slices();
        String::from_utf8_lossy_owned([front, back].concat())
    }
}

impl io::Write for Tail {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.push(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_last_bytes_are_kept() {
        let mut tail = Tail::new(4);
        tail.push(b"abc");
        assert_eq!(tail.text(), "abc");
        tail.push(b"de");
        assert_eq!(tail.text(), "bcde");
        tail.push(b"fghijk");
        assert_eq!(tail.text(), "hijk");
    }
}
