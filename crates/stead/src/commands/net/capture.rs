//! `stead net capture`.

use crate::{
    catalogue::Operand,
    cli::{App, Exit, Run},
    error::{Error, Result, ResultExt},
    output::Stream,
    output_file,
    progress::interrupted,
};
use clap::{Args, ValueHint};
use rustix::event::{EventfdFlags, eventfd};
use std::{
    collections::BTreeSet,
    fs::File,
    io,
    io::{BufWriter, Write},
    os::{fd::AsFd, unix::fs::OpenOptionsExt},
    path::{Path, PathBuf},
    sync::Arc,
};
use stead_core::ClusterName;
use stead_network::capture;
use stead_operations::lab::Lab;
use tokio::task::{spawn_blocking, yield_now};

/// Capture packets on a cluster's links as pcapng, until Ctrl-C
///
/// Examples:
///   stead net capture lab node1:eth1 -w node1.pcapng
///   stead net capture lab r1-r2 node1:lan tcp port 80 | wireshark -k -i -
#[derive(Debug, Args)]
#[command(verbatim_doc_comment)]
pub struct Capture {
    /// Cluster name or cluster file.
    cluster: ClusterName,
    /// Links (`NODE:INTERFACE`, `NODE:NETWORK` or a link name), optionally followed by a tcpdump filter.
    #[arg(required = true, value_name = "LINK|FILTER")]
    words: Vec<String>,
    /// Output file, or `-` for stdout.
    #[arg(long, short, value_name = "FILE", default_value = "-", value_hint = ValueHint::FilePath)]
    write: PathBuf,
    /// Stop after this many frames.
    #[arg(long, short, value_name = "NUMBER")]
    count: Option<u64>,
}

/// Packets contain passwords and data, so only the caller can read a new file. An existing file or pipe keeps its mode.
fn create_private(app: &App, path: &Path) -> io::Result<File> {
    let is_new = path.symlink_metadata().is_err();
    let file = File::options().write(true).create(true).truncate(true).mode(0o600).open(path)?;
    if let Some(caller) = app.context.sudo_caller.filter(|_| is_new) {
        caller.adopt(path)?;
    }
    Ok(file)
}

impl Run for Capture {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = true;
    const NEEDS_SESSION: bool = true;
    const AFTER_CLUSTER: Operand = Operand::Link;

    fn run(self, app: &App) -> Result<Exit> {
        let lab = Lab::open(&app.host, &self.cluster)?;
        let mut wires = vec![lab.wire(&self.words[0])?];
        // The filter starts at the first word that is not a link.
        let more = self.words[1..].iter().map_while(|word| lab.wire(word).ok());
        wires.extend(more);
        let filter = capture::filter(lab.netns(), &self.words[wires.len()..])?;
        let mut devices = BTreeSet::new();
        wires.retain(|wire| devices.insert(wire.device.clone()));
        let to_stdout = self.write.as_os_str() == "-";
        if to_stdout && app.context.terminals.stdout {
            let message = "cannot write a binary capture to a terminal";
            return Err(Error::bad_input_hint(
                message,
                "write it to a file with `-w FILE`, or pipe it to Wireshark",
            ));
        }
        let mut out = if to_stdout {
            Out::Stream(app.output.out())
        } else {
            let file = output_file::path(app, &self.write).and_then(|path| Ok(create_private(app, &path)?));
            Out::File(BufWriter::new(file.input_context(format!("cannot write {}", self.write.display()))?))
        };
        let stop = Arc::new(eventfd(0, EventfdFlags::CLOEXEC).map_err(io::Error::from)?);
        let names: Vec<&str> = wires.iter().map(|wire| wire.name.as_str()).collect();
        app.output.print_err(format_args!("capturing on {}; press Ctrl-C to stop", names.join(", ")));
        let (netns, count, stop_fd) = (lab.netns().to_owned(), self.count, Arc::clone(&stop));
        let captured = app.block_on(async {
            let signal = tokio::spawn(interrupted());
            yield_now().await;
            let mut captured = spawn_blocking(move || {
                capture::capture(&netns, &wires, &filter, count, stop_fd.as_fd(), &mut out)
            });
            let captured = tokio::select! {
                captured = &mut captured => captured,
                _ = signal => {
                    let _ = rustix::io::write(&*stop, &1_u64.to_ne_bytes());
                    captured.await
                }
            };
            match captured.map_err(io::Error::from).context("the capture failed")? {
                Err(capture::CaptureError::Write(e)) if e.kind() == io::ErrorKind::BrokenPipe => {
                    Err(Error::BrokenPipe)
                }
                captured => Ok(captured?),
            }
        })?;
        app.output.print_err(format_args!("{captured} frames captured"));
        Ok(Exit::SUCCESS)
    }
}

/// The destination of a capture.
enum Out {
    Stream(Stream),
    File(BufWriter<File>),
}

impl Write for Out {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            Self::Stream(stream) => stream.write(bytes),
            Self::File(file) => file.write(bytes),
        }
    }
    fn flush(&mut self) -> io::Result<()> {
        match self {
            Self::Stream(stream) => stream.flush(),
            Self::File(file) => file.flush(),
        }
    }
}
