//! Builds the node spec that a standalone image boots with.

use super::params::{Console, MachineParams, TerminalSize};
use crate::error::Result;
use ipnet::{IpNet, Ipv4Net};
use std::collections::BTreeMap;
use stead_core::ClusterName;
use stead_machine::{
    backend,
    machine::{Link, MANAGEMENT_ADDRESS, Nic},
};
use stead_network::{kernel_net, passt};
use stead_spec::{
    Backend, NodeSpec,
    mounts::NodeMount,
    node::{Interface, NetworkSpec, RootUpper, Route},
    recipe::{Restart, Service, SystemSpec},
};

/// The cluster name for machines that are not cluster members. It is needed because a node spec and its certificates
/// always name a cluster.
pub(crate) const PLACEHOLDER_CLUSTER: &str = "machine";

/// Builds the node spec of a standalone machine: its network configuration and console service.
pub(super) fn node_spec(params: MachineParams<'_>, backend: Backend, nics: &[Nic]) -> Result<NodeSpec> {
    let mut network = NetworkSpec::default();
    let has_management_nic = nics.iter().any(|nic| matches!(nic.link, Link::Management(_)));
    // Without a VM or with vsock, the supervisor connects directly and the guest has no management NIC.
    let sees_management_nic = backend.has_kernel() && !backend::uses_vsock(backend);
    let is_guest_nic = |nic: &&Nic| sees_management_nic || !matches!(nic.link, Link::Management(_));
    for (at, nic) in nics.iter().filter(is_guest_nic).enumerate() {
        let mut interface = Interface {
            mac: backend.has_kernel().then_some(nic.mac),
            dhcp: true,
            accept_ra: true,
            ..Interface::named(format!("eth{at}"))
        };
        if let Some(address) = params.file.nics().get(at).and_then(|word| word.address) {
            interface.dhcp = false;
            interface.addresses.push(address.into());
        }
        // Skip DHCP where the address is known in advance.
        let has_fixed_address = match &nic.link {
            Link::User { .. } => true,
            // This tap uses the same subnet layout as passt.
            Link::Tap(tap) => tap == kernel_net::EGRESS_TAP,
            _ => false,
        };
        if has_fixed_address {
            let (address, prefix) = passt::ADDRESS;
            interface.dhcp = false;
            interface.addresses.extend(IpNet::new(address.into(), prefix));
            interface.routes.push(Route { to: Ipv4Net::default().into(), via: Some(passt::GATEWAY.into()) });
            network.nameservers.push(passt::RESOLVER.into());
        }
        if let Link::Management(_) = nic.link {
            let (address, prefix) = MANAGEMENT_ADDRESS;
            (interface.dhcp, interface.accept_ra) = (false, false);
            interface.addresses.extend(IpNet::new(address.into(), prefix));
        }
        network.interfaces.push(interface);
    }
    Ok(NodeSpec {
        mounts: params
            .file
            .mounts
            .iter()
            .map(|m| NodeMount { target: m.target.clone(), read_only: m.read_only })
            .collect(),
        schema: 1,
        watch: Default::default(),
        container: None,
        cluster: ClusterName::new(PLACEHOLDER_CLUSTER)?,
        name: params.name.clone(),
        network,
        system: SystemSpec {
            services: console_service(params.console, backend).into_iter().collect(),
            ..SystemSpec::default()
        },
        root: RootUpper::Tmpfs,
        engine: None,
        agent: params.agent.filter(|_| has_management_nic).map(|endpoint| endpoint.agent.clone()),
        shutdown_timeout_s: None,
        http_proxy: None,
    })
}

/// Returns the service that runs on the serial console, if any.
fn console_service(console: Console<'_>, backend: Backend) -> Option<Service> {
    let service = Service { restart: Restart::Always, ..Service::new("console", []) };
    let terminal = match console {
        Console::Nothing => return None,
        // Only VMs have a serial port.
        Console::Shell(_) if !backend.has_kernel() => return None,
        Console::Program(program) => {
            return Some(Service {
                name: "main".to_owned(),
                command: program.launch_command("main"),
                environment: program.environment.clone(),
                restart: Restart::Never,
                stop_signal: program.stop_signal.clone(),
                ..service
            });
        }
        Console::Shell(terminal) => terminal,
    };
    let tty = stead_core::Architecture::HOST.serial_console();
    // A serial line does not carry the terminal size.
    let size = terminal.map_or(String::new(), |TerminalSize { rows, columns }| {
        format!("stty rows {rows} cols {columns} </dev/{tty}; ")
    });
    let shell = format!("{size}cd; exec setsid --ctty --wait bash --login </dev/{tty} >/dev/{tty} 2>&1");
    Some(Service {
        command: ["sh", "-c", &shell].map(str::to_owned).to_vec(),
        environment: BTreeMap::from([("HOME".to_owned(), "/root".to_owned())]),
        stop_signal: Some("HUP".to_owned()),
        stop_timeout_s: Some(1),
        ..service
    })
}
