//! The things of which a machine has too few for all tests at once, besides CPUs and memory.

use serde::{Deserialize, Serialize};

/// A counted resource. A test names it with `uses(..)`, and occupies one unit while it runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Resource {
    /// CPU time for a Kubernetes cluster. A control plane that is starved loses its leader leases and restarts.
    Kubernetes,
    /// The cluster name `dev`, which the tutorials use. A name is unique on a host.
    DevCluster,
    /// The cluster name `t-pods`, which the tests of the chart share.
    PodsCluster,
    /// The loop devices below /var/lib/one/datastores. The check for leftovers sees those of all nodes on the host.
    OneDatastores,
    /// The host of `make test-hosts`, which is reset for each test.
    TestHost,
}

impl Resource {
    /// Returns how many tests can use the resource at once.
    pub fn capacity(self, cpus: usize) -> usize {
        match self {
            Self::Kubernetes => cpus.div_ceil(2),
            Self::DevCluster | Self::PodsCluster | Self::OneDatastores | Self::TestHost => 1,
        }
    }
}
