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
    #[arg(long, value_name = "NAME", value_parser = interface)]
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

/// Parses an interface name, rejecting characters that are special in keepalived's configuration.
fn interface(name: &str) -> Result<String, &'static str> {
    let is_valid = (1..=15).contains(&name.len())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || "._-+".contains(c));
    is_valid.then(|| name.to_owned()).ok_or("expected 1 to 15 letters, digits, '.', '_', '-' or '+'")
}

impl Run for Frontend {
    fn run(self, app: &App) -> Result<Exit> {
        match self.program {
            Program::Keepalived if self.port.is_some() => {
                return Err(Error::bad_input("--port applies only to haproxy"));
            }
            Program::Haproxy if self.interface.is_some() || self.router_id.is_some() => {
                return Err(Error::bad_input("--interface and --router-id apply only to keepalived"));
            }
            _ => {}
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
