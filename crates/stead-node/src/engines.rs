//! Chooses the implementation of [`Engine`]. No other module of the node names one.

use std::sync::Arc;
use stead_core::{EngineKind, NodeName};
use stead_incus::Dialect;
use stead_init::{
    engine::{Engine, EngineFuture},
    handle::Handle,
    services::Supervisor,
};
use stead_node_incus::Incus;
use stead_node_kube::Kubernetes;
use stead_spec::node::EngineSpec;

/// An engine's task on a standalone machine, which is not part of a cluster.
pub type StandaloneTask = fn(Handle, Supervisor) -> EngineFuture<'static, ()>;

/// Returns the task that an image's engine runs on a standalone machine, if any.
pub fn standalone_task(kind: EngineKind) -> Option<StandaloneTask> {
    match kind {
        EngineKind::Kubernetes => {
            Some(|handle, services| Box::pin(stead_node_kube::serve_standalone(handle, services)))
        }
        EngineKind::None | EngineKind::Incus | EngineKind::Lxd => None,
    }
}

/// Creates the engine that the spec selects, if any.
pub fn create(spec: EngineSpec, node: &NodeName, handle: &Handle) -> Option<Arc<dyn Engine>> {
    let dialect = match spec.kind {
        EngineKind::None => return None,
        EngineKind::Incus => Dialect::Incus,
        EngineKind::Lxd => Dialect::Lxd,
        EngineKind::Kubernetes => {
            let created = Kubernetes::new(spec, node.clone(), handle.clone());
            if created.is_none() {
                handle.warn("engine: the node spec selects Kubernetes but has no `kubernetes` section");
            }
            return created.map(|engine| Arc::new(engine) as Arc<dyn Engine>);
        }
    };
    match Incus::new(spec, dialect, node.clone(), handle.clone()) {
        Ok(engine) => Some(engine),
        Err(e) => {
            handle.warn(format!("engine: {}", stead_os::chain(&e)));
            None
        }
    }
}
