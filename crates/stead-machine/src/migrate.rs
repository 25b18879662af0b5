//! Converts the machine specs of earlier releases.

use crate::{backend, machine::Machine};

/// Chooses the accelerator of a VM whose spec has none. The first release left that choice to the supervisor.
pub(crate) fn accelerator(spec: &mut Machine) {
    if spec.backend.has_kernel() && spec.accelerator.is_none() {
        spec.accelerator = backend::accelerator(spec.backend, &backend::observe(&spec.dir));
    }
}
