//! `stead net switch run`.

use crate::{
    cli::{App, Exit, Run},
    error::{Result, ResultExt},
    progress::interrupted,
};
use clap::{Args, ValueHint, builder::RangedU64ValueParser};
use std::path::PathBuf;
use stead_switch::{Options, Server, server::MAX_SIZE};
use tokio::task::{spawn_blocking, yield_now};

/// Run a switch until Ctrl-C or SIGTERM. Does not need root.
///
/// The socket is accessible only to the current user and is removed on exit. Connections and
/// disconnections are logged. A machine that reconnects gets its previous port and faults.
///
/// Examples:
///   stead net switch run /tmp/lan &
///   stead machine run -d base --name a --nic switch:/tmp/lan
///   stead machine run -d base --name b --nic switch:/tmp/lan
///   stead net switch fault /tmp/lan b --delay 20ms --loss 1%
#[derive(Debug, Args)]
#[command(verbatim_doc_comment)]
pub struct Start {
    /// Path of the socket to create for machines.
    #[arg(value_hint = ValueHint::AnyPath)]
    socket: PathBuf,
    /// Number of ports.
    #[arg(long, value_name = "PORTS", default_value_t = 32, value_parser = RangedU64ValueParser::<usize>::new().range(2..=MAX_SIZE as u64))]
    size: usize,
    /// Seed for random faults; the same seed drops the same frames [default: random, shown by `status`].
    #[arg(long, value_name = "NUMBER")]
    seed: Option<u64>,
}

impl Run for Start {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = true;
    const NEEDS_SESSION: bool = false;

    fn run(self, app: &App) -> Result<Exit> {
        // Each vhost-user port uses up to eleven file descriptors.
        stead_os::process_state::raise_open_file_limit();
        app.block_on(async {
            let signal = tokio::spawn(interrupted());
            // Yield so that the signal handler is installed before any files that need cleanup are created.
            yield_now().await;
            let server = Server::bind(
                &app.context.absolute(&self.socket),
                Options { size: self.size, seed: self.seed },
            )?;
            let socket = server.socket().display();
            app.output.print_err(format_args!(
                "stead: switch is running; connect machines with --nic switch:{socket}"
            ));
            let (stopper, output) = (server.stopper(), app.output.clone());
            let mut ended = spawn_blocking(move || server.run(|event| output.print_err(event)));
            let ended = tokio::select! {
                ended = &mut ended => ended,
                _ = signal => {
                    stopper.stop();
                    ended.await
                }
            };
            ended.map_err(std::io::Error::from).context("the switch stopped unexpectedly")??;
            Ok(Exit::SUCCESS)
        })
    }
}
