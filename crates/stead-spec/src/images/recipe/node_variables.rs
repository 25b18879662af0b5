//! The variables that give a service the name, number and address of its node.

use super::{Readiness, Service};
use std::net::IpAddr;
use stead_core::NodeName;

impl Service {
    /// Adds the variables to the environment, and replaces `$(NAME)` in the commands and the other variables.
    pub fn add_node_variables(&mut self, node: &NodeName, address: Option<IpAddr>) {
        let variables = node_variables(node.as_str(), address);
        let expand = |text: &mut String| {
            for (name, value) in &variables {
                *text = text.replace(&format!("$({name})"), value);
            }
        };
        self.command.iter_mut().chain(self.environment.values_mut()).for_each(expand);
        if let Some(Readiness::Command(command)) = &mut self.ready {
            command.iter_mut().for_each(expand);
        }
        for (name, value) in variables {
            self.environment.entry(name.to_owned()).or_insert(value);
        }
    }
}

fn node_variables(name: &str, address: Option<IpAddr>) -> Vec<(&'static str, String)> {
    let digits = &name[name.trim_end_matches(|char: char| char.is_ascii_digit()).len()..];
    let mut variables = vec![("STEAD_NODE", name.to_owned())];
    variables.extend(digits.parse::<u64>().ok().map(|index| ("STEAD_NODE_INDEX", index.to_string())));
    variables.extend(address.map(|address| ("STEAD_NODE_ADDRESS", address.to_string())));
    variables
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_service_gets_its_nodes_name_index_and_address() {
        let mut service = Service::new("db", ["db", "$(STEAD_NODE)=$(STEAD_NODE_ADDRESS)", "$(hostname)"]);
        service.add_node_variables(&"vm-012".parse().unwrap(), "10.0.0.7".parse().ok());
        assert_eq!(service.command, ["db", "vm-012=10.0.0.7", "$(hostname)"]);
        assert_eq!(service.environment["STEAD_NODE_INDEX"], "12");
    }
}
