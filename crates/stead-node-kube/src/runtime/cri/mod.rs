//! The calls of the Container Runtime Interface that stop pods and report their exits. Not every image has `crictl`.
//!
//! The field numbers are those of `runtime.v1` in k8s.io/cri-api.

mod grpc;
pub(crate) mod protobuf;

use protobuf::{Message, bytes, integer};
use std::{collections::BTreeMap, io, time::Duration};

const CONTAINER_RUNNING: u64 = 1;
const CONTAINER_EXITED: u64 = 2;
/// How long the runtime may take for a call, in addition to the time that it is asked to wait.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// A container, with the labels and annotations that the kubelet gave it.
#[derive(Debug, Clone, Default)]
pub struct Container {
    pub id: String,
    pub sandbox: String,
    pub name: String,
    pub labels: BTreeMap<String, String>,
    pub annotations: BTreeMap<String, String>,
}

/// How a container has ended. The times are since the Unix epoch.
#[derive(Debug, Clone, Copy)]
pub struct Exit {
    pub started: Duration,
    pub finished: Duration,
    /// For a signal, 128 plus its number.
    pub code: i32,
    pub is_out_of_memory: bool,
}

/// A client for the runtime at this socket.
#[derive(Debug, Clone, Copy)]
pub struct Cri(pub &'static str);

impl Cri {
    async fn call(self, method: &str, wait: Duration, request: Vec<u8>) -> io::Result<Vec<u8>> {
        let path = format!("/runtime.v1.RuntimeService/{method}");
        tokio::time::timeout(wait + CALL_TIMEOUT, grpc::call(self.0, &path, &request)).await?
    }

    pub async fn running_containers(self) -> io::Result<Vec<Container>> {
        self.containers(CONTAINER_RUNNING).await
    }

    pub async fn exited_containers(self) -> io::Result<Vec<Container>> {
        self.containers(CONTAINER_EXITED).await
    }

    pub async fn exit(self, id: &str) -> io::Result<Exit> {
        let response = self.call("ContainerStatus", Duration::ZERO, bytes(1, id)).await?;
        let status = Message(&response).message(1);
        Ok(Exit {
            started: Duration::from_nanos(status.integer(5)),
            finished: Duration::from_nanos(status.integer(6)),
            code: status.integer(7) as i32,
            is_out_of_memory: status.string(10) == "OOMKilled",
        })
    }

    async fn containers(self, state: u64) -> io::Result<Vec<Container>> {
        let request = bytes(1, bytes(2, integer(1, state)));
        let response = self.call("ListContainers", Duration::ZERO, request).await?;
        let container = |fields: Message<'_>| Container {
            id: fields.string(1),
            sandbox: fields.string(2),
            name: fields.message(3).string(1),
            labels: fields.map(8),
            annotations: fields.map(9),
        };
        Ok(Message(&response).repeated(1).map(container).collect())
    }

    /// Returns a pod's primary address. It is empty for a pod on the node's network.
    pub async fn pod_address(self, sandbox: &str) -> io::Result<String> {
        let response = self.call("PodSandboxStatus", Duration::ZERO, bytes(1, sandbox)).await?;
        Ok(Message(&response).message(1).message(5).string(1))
    }

    /// Runs a command in a container, and returns its exit code.
    pub async fn exec(self, id: &str, command: &[String], timeout: Duration) -> io::Result<i32> {
        let mut request = bytes(1, id);
        request.extend(command.iter().flat_map(|word| bytes(2, word)));
        request.extend(integer(3, timeout.as_secs() + 1));
        Ok(Message(&self.call("ExecSync", timeout, request).await?).integer(3) as i32)
    }

    /// Sends a container its stop signal, kills it after `grace`, and returns once it has exited.
    pub async fn stop(self, id: &str, grace: Duration) -> io::Result<()> {
        let request = [bytes(1, id), integer(2, grace.as_secs_f64().round() as u64)].concat();
        self.call("StopContainer", grace, request).await.map(drop)
    }
}
