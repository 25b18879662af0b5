//! `stead fleet frontend`.

use super::Target;
use crate::{
    cli::{App, Exit, Run},
    error::{Error, Result},
};
use clap::{Args, ValueEnum};
use stead_fleet::frontend::{Frontend as Configuration, IpNet};

/// Print a keepalived or HAProxy configuration that puts a virtual IP address in front of a cluster.
///
/// Run both services with the generated files on each frontend host. These hosts share the virtual IP address and
/// forward connections to a healthy member. For clusters that `stead up` creates, use `publish:
/// ["127.0.0.1:8443:any:8443"]` instead.
///
/// Example: stead fleet frontend haproxy --remote lab --address 10.0.0.100/24 >/etc/haproxy/haproxy.cfg
#[derive(Debug, Args)]
pub struct Frontend {
    /// The service to configure.
    #[arg(ignore_case = true)]
    program: Program,
    #[command(flatten)]
    target: Target,
    /// The virtual IP address, with its prefix length. The address must be unused.
    #[arg(long, value_name = "ADDRESS/PREFIX")]
    address: IpNet,
    /// For haproxy: the port to listen on [default: 8443]
    #[arg(long)]
    port: Option<u16>,
    /// For keepalived: the network interface of the hosts that share the address [default: eth0]
    #[arg(long, value_name = "NAME")]
    interface: Option<String>,
    /// For keepalived: the VRRP router ID, which must be unique on the network [default: the last byte of the address]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..))]
    router_id: Option<u8>,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Program {
    Keepalived,
    Haproxy,
}

/// The longest name that Linux gives an interface.
const MAX_INTERFACE_BYTES: usize = 15;

/// Rejects a name that keepalived would not read as one word of plain text.
fn check_interface(app: &App, name: &str) -> Result<()> {
    if name.is_empty() || !name.chars().all(|c| c.is_alphanumeric() || "._-+:@=,%/".contains(c)) {
        return Err(Error::bad_input(format!(
            "invalid --interface {name:?}: expected letters, digits or any of ._-+:@=,%/"
        )));
    }
    if name.len() > MAX_INTERFACE_BYTES {
        app.output.print_err(format!(
            "warning: --interface {name} is longer than {MAX_INTERFACE_BYTES} bytes, the limit for an interface name"
        ));
    }
    Ok(())
}

impl Run for Frontend {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = true;

    fn run(self, app: &App) -> Result<Exit> {
        let is_keepalived = matches!(self.program, Program::Keepalived);
        for (option, is_ignored, owner) in [
            ("--port", is_keepalived && self.port.is_some(), "haproxy"),
            ("--interface", !is_keepalived && self.interface.is_some(), "keepalived"),
            ("--router-id", !is_keepalived && self.router_id.is_some(), "keepalived"),
        ] {
            if is_ignored {
                app.output.print_err(format!("warning: {option} has no effect; it applies only to {owner}"));
            }
        }
        if let Some(name) = self.interface.as_deref().filter(|_| is_keepalived) {
            check_interface(app, name)?;
        }
        app.block_on(async {
            let client = self.target.any_client(app).await?;
            let members = self.target.with_quorum(app, client.members()).await?;
            let member = |m: stead_incus::types::Member| (m.server_name, m.url.replace("https://", ""));
            let configuration = Configuration {
                address: self.address,
                port: self.port.unwrap_or(8443),
                interface: self.interface.unwrap_or_else(|| "eth0".to_owned()),
                router_id: self.router_id.unwrap_or_else(|| Configuration::router_id(&self.address)),
                members: members.into_iter().map(member).collect(),
            };
            app.output.print(match self.program {
                Program::Keepalived => configuration.keepalived(),
                Program::Haproxy => configuration.haproxy(),
            })?;
            Ok(Exit::SUCCESS)
        })
    }
}
