//! The fields of Kubernetes objects that the node reads. Names follow `k8s.io/api`.
//!
//! Read these types with [`decode`], which gives absent fields their zero values. Enumerations and addresses are
//! strings, because a later Kubernetes version may add values. The types omit most fields, so never write one back:
//! send a patch, or edit the original JSON.

mod cluster;
mod kubeconfig;
mod lenient;
mod meta;
mod node;
mod pod;
mod policy;
mod service;
mod volume;

pub use cluster::{CertificateSigningRequest, ClusterRoleBinding, ConfigMap, Event, Lease, LeaseSpec};
pub use kubeconfig::Kubeconfig;
pub use lenient::decode;
pub use meta::{LabelSelector, Labels, List, Object, ObjectMeta};
pub use node::{Node, Taint};
pub use pod::{ContainerPort, Deployment, Pod};
pub use policy::{IntOrString, NetworkPolicy, NetworkPolicyPeer, NetworkPolicyPort};
pub use service::{EndpointSlice, Service};
pub use volume::{NodeSelectorTerm, PersistentVolume};
