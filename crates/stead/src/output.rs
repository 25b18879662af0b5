//! Output streams, and formatting for tables, JSON and sizes.

use crate::{
    error::{Error, ErrorSink, Result},
    hints::Hints,
};
use serde::Serialize;
use std::{
    fmt::Display,
    io,
    io::Write,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};
use stead_core::text::{one_line, printable};

/// A command's stdout and stderr. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Output {
    out: Stream,
    err: Stream,
    hints: Hints,
    /// Collects the text for stdout until the command ends, if that text is to be printed as JSON.
    wrapped: Arc<Mutex<Option<Vec<u8>>>>,
}

/// A shared output stream.
#[derive(Clone)]
pub struct Stream(Arc<Mutex<dyn Write + Send>>);

impl std::fmt::Debug for Stream {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Stream").finish_non_exhaustive()
    }
}

impl Write for Stream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).write(bytes)
    }
    fn flush(&mut self) -> io::Result<()> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).flush()
    }
}

impl Stream {
    fn to(writer: impl Write + Send + 'static) -> Self {
        Self(Arc::new(Mutex::new(writer)))
    }
}

/// The output of a command that was run with [`Output::captured`].
#[derive(Debug, Clone, Default)]
pub struct Captured {
    out: Buffer,
    err: Buffer,
}

#[derive(Debug, Clone, Default)]
struct Buffer(Arc<Mutex<Vec<u8>>>);

impl Write for Buffer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).write(bytes)
    }
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Buffer {
    fn text(&self) -> String {
        String::from_utf8_lossy(&self.0.lock().unwrap_or_else(PoisonError::into_inner)).into_owned()
    }
}

impl Captured {
    pub fn stdout(&self) -> String {
        self.out.text()
    }
    pub fn stderr(&self) -> String {
        self.err.text()
    }
}

impl Output {
    /// Returns the streams of this process.
    pub fn from_process() -> Self {
        Self::new(Stream::to(io::stdout()), Stream::to(io::stderr()))
    }

    fn new(out: Stream, err: Stream) -> Self {
        Self { out, err, hints: Hints::default(), wrapped: Arc::default() }
    }

    /// Returns in-memory streams, for tests.
    pub fn captured() -> (Self, Captured) {
        let captured = Captured::default();
        let out = Stream::to(captured.out.clone());
        (Self::new(out, Stream::to(captured.err.clone())), captured)
    }

    pub(crate) fn with_hints(self, hints: Hints) -> Self {
        Self { hints, ..self }
    }

    /// Holds all text back for [`Self::print_wrapped_text`], unless the command turns out to print JSON or a stream.
    pub(crate) fn wrapping_text(self) -> Self {
        Self { wrapped: Arc::new(Mutex::new(Some(Vec::new()))), ..self }
    }

    fn wrapped(&self) -> MutexGuard<'_, Option<Vec<u8>>> {
        self.wrapped.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Prints the text that was held back as a JSON object. A command that fails without any text prints none.
    pub(crate) fn print_wrapped_text(&self, has_succeeded: bool) -> Result<()> {
        let text = self.wrapped().take().filter(|text| has_succeeded || !text.is_empty());
        text.map_or(Ok(()), |text| self.json(&serde_json::json!({ "text": String::from_utf8_lossy(&text) })))
    }

    /// For text that is shown without these streams.
    pub(crate) fn hints(&self) -> &Hints {
        &self.hints
    }

    /// Declares that stdout carries a stream of bytes or JSON, to which nothing may be added.
    pub(crate) fn stop_wrapping(&self) {
        self.wrapped().take();
    }

    /// Returns stdout for a stream of bytes.
    pub(crate) fn out(&self) -> Stream {
        self.stop_wrapping();
        self.out.clone()
    }

    pub(crate) fn err(&self) -> Stream {
        self.err.clone()
    }

    /// Prints text on stdout. Control characters are escaped, because the text may contain untrusted names. Here and
    /// on stderr, recommended commands get this command's target (see [`Hints`]).
    pub(crate) fn print(&self, text: impl AsRef<str>) -> Result<()> {
        ignore_broken_pipe(self.print_update(text))
    }

    /// Like [`Self::print`], for a command that prints until its reader has closed the stream.
    pub(crate) fn print_update(&self, text: impl AsRef<str>) -> Result<()> {
        self.print_raw(printable(&self.hints.complete(text.as_ref())))
    }

    /// Writes bytes to stdout unchanged. Use it for consoles, logs, and text that is already quoted for another
    /// program.
    ///
    /// # Errors
    /// Returns [`Error::BrokenPipe`] if the reader has closed the stream.
    pub(crate) fn print_raw(&self, text: impl AsRef<[u8]>) -> Result<()> {
        if let Some(wrapped) = &mut *self.wrapped() {
            wrapped.extend(text.as_ref());
            return Ok(());
        }
        let mut out = self.out();
        match out.write_all(text.as_ref()).and_then(|()| out.flush()) {
            Err(e) if e.kind() == io::ErrorKind::BrokenPipe => Err(Error::BrokenPipe),
            other => Ok(other?),
        }
    }

    /// Prints a value as indented JSON.
    pub(crate) fn json<T: Serialize>(&self, value: &T) -> Result<()> {
        self.stop_wrapping();
        self.print(serde_json::to_string_pretty(value)? + "\n")
    }

    /// Prints a command's result in one of its two forms.
    pub(crate) fn result<T: Serialize>(&self, as_json: bool, value: &T, text: impl AsRef<str>) -> Result<()> {
        if as_json { self.json(value) } else { self.print(text) }
    }

    /// Prints on stderr without a trailing newline.
    pub(crate) fn prompt(&self, text: &str) {
        let mut err = self.err();
        let _ = err.write_all(text.as_bytes()).and_then(|()| err.flush());
    }

    /// Prints a line on stderr, ignoring write errors.
    pub(crate) fn print_err(&self, text: impl Display) {
        let mut err = self.err();
        let line = format!("{}\n", printable(&self.hints.complete(&text.to_string())));
        let _ = err.write_all(line.as_bytes()).and_then(|()| err.flush());
    }
}

impl ErrorSink for Output {
    fn print_line(&self, line: impl Display) {
        self.print_err(line);
    }
}

/// The maximum width to which a column is padded, in characters. A longer cell misaligns only its own row.
const MAX_COLUMN_WIDTH: usize = 1000;

/// Formats a table with aligned columns. Each row stays on one line, whatever its cells contain.
pub fn table(header: &[&str], rows: &[Vec<String>]) -> String {
    let mut all: Vec<Vec<String>> = vec![header.iter().map(one_line).collect()];
    all.extend(rows.iter().map(|row| row.iter().map(one_line).collect()));
    let mut widths = vec![0; header.len()];
    for row in &all {
        for (width, cell) in widths.iter_mut().zip(row) {
            *width = cell.chars().count().clamp(*width, MAX_COLUMN_WIDTH);
        }
    }
    let line = |row: &Vec<String>| {
        let text: String = row.iter().zip(&widths).map(|(cell, width)| format!("{cell:<width$}  ")).collect();
        format!("{}\n", text.trim_end())
    };
    all.iter().map(line).collect()
}

/// Formats a byte count, such as `107 MiB`.
pub fn size(bytes: u64) -> String {
    match bytes {
        b if b >= 10 << 30 => format!("{} GiB", b >> 30),
        b if b >= 10 << 20 => format!("{} MiB", b >> 20),
        b if b >= 10 << 10 => format!("{} KiB", b >> 10),
        b => format!("{b} B"),
    }
}

/// Lets a command continue after its reader has left, as in `| head -1`. It would otherwise exit with 0 before its work is
/// done, or despite a negative result.
pub(crate) fn ignore_broken_pipe(printed: Result<()>) -> Result<()> {
    printed.or_else(|e| if matches!(e, Error::BrokenPipe) { Ok(()) } else { Err(e) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tables_align() {
        let rows = vec![vec!["node1".into(), "running".into()], vec!["n".into(), String::new()]];
        assert_eq!(table(&["NAME", "PHASE"], &rows), "NAME   PHASE\nnode1  running\nn\n");
    }

    #[test]
    fn a_cell_stays_in_its_row() {
        let rows = vec![vec!["a\nb\x1b".into(), "c".into()], vec!["x".repeat(70_000), "y".into()]];
        let text = table(&["A", "B"], &rows);
        assert_eq!(text.lines().count(), 3);
        assert!(text.contains(r"a\nb\u001b ") && !text.contains('\x1b'));
    }

    #[test]
    fn text_is_wrapped_once_and_json_is_not() {
        let printed = |print: fn(&Output), has_succeeded| {
            let (output, read) = Output::captured();
            let output = output.wrapping_text();
            print(&output);
            output.print_wrapped_text(has_succeeded).unwrap();
            read.stdout().replace([' ', '\n'], "")
        };
        let two_lines = |output: &Output| ["a\n", "b\n"].iter().for_each(|line| output.print(line).unwrap());
        assert_eq!(printed(two_lines, true), r#"{"text":"a\nb\n"}"#);
        assert_eq!(printed(|output| output.json(&[1]).unwrap(), true), "[1]");
        assert_eq!([printed(|_| (), true), printed(|_| (), false)], [r#"{"text":""}"#, ""]);
    }

    #[test]
    fn a_broken_pipe_ends_only_streams_and_does_so_silently() {
        struct Gone;
        impl Write for Gone {
            fn write(&mut self, _: &[u8]) -> io::Result<usize> {
                Err(io::ErrorKind::BrokenPipe.into())
            }
            fn flush(&mut self) -> io::Result<()> {
                Ok(())
            }
        }
        let (captured, read) = Output::captured();
        let output = Output { out: Stream::to(Gone), ..captured };
        output.print("result").unwrap();
        output.json(&[1]).unwrap();
        let error = output.print_update("text").unwrap_err();
        assert_eq!(crate::error::report(&error, &output, false), 0);
        assert_eq!(read.stderr(), "");
    }
}
