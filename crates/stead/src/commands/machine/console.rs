//! `stead machine console`.

use crate::{
    cli::{App, Exit, Run},
    commands::{
        exec::{RawMode, is_interactive, terminal_size},
        node::console::Part,
    },
    error::{Error, Result},
};
use clap::Args;
use futures_util::future::select_all;
use std::{
    io,
    io::{Read, Write, stdin},
    thread,
};
use stead_core::NodeName;
use stead_files::state;
use stead_machine::{console, supervise};
use tokio::{
    signal::unix::{SignalKind, signal},
    sync::mpsc,
};

/// Ctrl-], which detaches from the console.
const ESCAPE: u8 = 0x1d;
/// Lines of earlier output to show on attach.
const SCROLLBACK_LINES: usize = 10;

/// Attach to a machine's serial console. Press Ctrl-] to detach.
///
/// Without a terminal, or with --follow or --tail, the command prints the console log instead of attaching.
#[derive(Debug, Args)]
pub struct Console {
    /// Name of the machine.
    name: NodeName,
    /// Print the console log and follow new output, without attaching.
    #[arg(long, short)]
    follow: bool,
    /// Print the last N lines of the console log, without attaching.
    #[arg(long, short = 'n', value_name = "N")]
    tail: Option<u32>,
}

impl Run for Console {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = true;
    const NEEDS_SESSION: bool = false;

    fn run(self, app: &App) -> Result<Exit> {
        let machine = super::find(app, &self.name)?;
        let path = console::path(machine.dir());
        let is_running = supervise::observe(machine.dir()).is_some();
        if !is_running || self.follow || self.tail.is_some() || !is_interactive(app) {
            return Part::new(self.follow && is_running, self.tail).show(app, &path);
        }
        let name = &self.name;
        let socket = console::connect(machine.dir()).map_err(|e| match e.kind() {
            io::ErrorKind::NotFound => Error::bad_input_hint(
                format!("the console of machine {name} does not accept input"),
                format!("view its output with `stead machine console --follow {name}`"),
            ),
            _ => Error::failed(format!("cannot connect to the console of machine {name}: {e}")),
        })?;
        app.output.print_err(format_args!(
            "stead: attached to the console of machine {name}; press Ctrl-] to detach"
        ));
        app.output.print_raw(state::tail_lines(&path, SCROLLBACK_LINES))?;
        let _raw = RawMode::enter()?;
        let (left, mut leaves) = mpsc::unbounded_channel();
        let (mut screen, mut keyboard) = (socket.try_clone()?, socket);
        let (mut output, ended) = (app.output.out(), left.clone());
        thread::spawn(move || {
            let mut buffer = [0; 8192];
            while let Ok(n @ 1..) = screen.read(&mut buffer) {
                if output.write_all(&buffer[..n]).and_then(|()| output.flush()).is_err() {
                    break;
                }
            }
            let _ = ended.send("the machine has stopped or is rebooting");
        });
        thread::spawn(move || {
            let mut buffer = [0; 4096];
            while let Ok(n @ 1..) = stdin().read(&mut buffer) {
                let typed = &buffer[..n];
                let escape = typed.iter().position(|byte| *byte == ESCAPE);
                if keyboard.write_all(&typed[..escape.unwrap_or(n)]).is_err() || escape.is_some() {
                    break;
                }
            }
            let _ = left.send("detached; the machine is still running");
        });
        // Catch signals, so that the terminal mode is restored.
        let reason = app.block_on_detached(async {
            let mut resized = signal(SignalKind::window_change())?;
            let fit = async {
                machine.resize_console(terminal_size()).await;
                while resized.recv().await.is_some() {
                    machine.resize_console(terminal_size()).await;
                }
                std::future::pending::<()>().await;
            };
            let ends =
                [SignalKind::terminate(), SignalKind::hangup(), SignalKind::interrupt(), SignalKind::quit()];
            let mut ends = ends.into_iter().map(signal).collect::<io::Result<Vec<_>>>()?;
            let signals = ends.iter_mut().map(|end| Box::pin(end.recv()));
            Ok(tokio::select! {
                reason = leaves.recv() => reason.unwrap_or_default(),
                _ = select_all(signals) => "detached; the machine is still running",
                () = fit => "",
            })
        })?;
        drop(_raw);
        app.output.print_err(format_args!("\nstead: {reason}"));
        Ok(Exit::SUCCESS)
    }
}
