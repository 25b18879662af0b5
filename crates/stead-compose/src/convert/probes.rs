//! Finds what a test can observe of the services without a client.

use super::Images;
use crate::{Networking, Project};
use std::collections::BTreeSet;
use stead_core::NodeName;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Probe {
    pub node: NodeName,
    pub ports: Vec<u16>,
    pub timeout_us: Option<u64>,
}

impl Project {
    /// Returns a probe for each node that has a health check or a port, except jobs.
    pub fn probes(&self, images: &Images) -> Vec<Probe> {
        // An image's ports are the last resort, because a client or a set-up script often shares the server's image.
        let of_file = self.probes_with(images, false);
        if of_file.is_empty() { self.probes_with(images, true) } else { of_file }
    }

    fn probes_with(&self, images: &Images, has_ports_of_images: bool) -> Vec<Probe> {
        let mut probes = Vec::new();
        for (service, image) in self.running(images).filter(|(service, _)| !self.is_job(service)) {
            let mut ports: BTreeSet<u16> =
                service.ports.iter().filter(|port| !port.udp).map(|port| port.target).collect();
            ports.extend(&service.expose);
            ports.extend(image.settings.ports.iter().filter(|port| has_ports_of_images && **port > 0));
            // Its node has none of its ports.
            ports.retain(|_| matches!(service.networking, Networking::Networks(_)));
            let ports = Vec::from_iter(ports);
            if !ports.is_empty() || service.health_command(&image.settings).is_some() {
                let timeout_us = service.health.timeout_us.or(image.settings.health.timeout_us);
                let probe = |node| Probe { node, ports: ports.clone(), timeout_us };
                probes.extend(service.node_names().into_iter().map(probe));
            }
        }
        probes
    }

    /// Returns the longest time that a health check allows for a start.
    pub fn start_period_us(&self, images: &Images) -> u64 {
        let timings =
            self.running(images).filter_map(|(service, image)| service.health_timing(&image.settings, false));
        timings.map(|timing| timing.start_period_ms * 1000).max().unwrap_or(0)
    }
}
