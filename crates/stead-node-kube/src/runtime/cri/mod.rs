//! The calls of the Container Runtime Interface that stop pods and report their exits. Not every image has `crictl`.

mod grpc;
mod messages;

use messages::{
    ContainerFilter, ContainerStateValue, ContainerStatusResponse, ExecSyncRequest, ExecSyncResponse,
    ListContainersRequest, ListContainersResponse, PodSandboxStatusResponse, StatusRequest,
    StopContainerRequest,
};
use prost::Message;
use std::{collections::BTreeMap, io, time::Duration};

const CONTAINER_RUNNING: i32 = 1;
const CONTAINER_EXITED: i32 = 2;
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
    async fn call<R: Message + Default>(
        self,
        method: &str,
        wait: Duration,
        request: impl Message,
    ) -> io::Result<R> {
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
        let request = StatusRequest { id: id.to_owned() };
        let response: ContainerStatusResponse = self.call("ContainerStatus", Duration::ZERO, request).await?;
        let status = response.status.unwrap_or_default();
        Ok(Exit {
            started: Duration::from_nanos(status.started_at),
            finished: Duration::from_nanos(status.finished_at),
            code: status.exit_code,
            is_out_of_memory: status.reason == "OOMKilled",
        })
    }

    async fn containers(self, state: i32) -> io::Result<Vec<Container>> {
        let filter = ContainerFilter { state: Some(ContainerStateValue { state }) };
        let request = ListContainersRequest { filter: Some(filter) };
        let response: ListContainersResponse = self.call("ListContainers", Duration::ZERO, request).await?;
        let container = |listed: messages::Container| Container {
            id: listed.id,
            sandbox: listed.pod_sandbox_id,
            name: listed.metadata.unwrap_or_default().name,
            labels: listed.labels,
            annotations: listed.annotations,
        };
        Ok(response.containers.into_iter().map(container).collect())
    }

    /// Returns a pod's primary address. It is empty for a pod on the node's network.
    pub async fn pod_address(self, sandbox: &str) -> io::Result<String> {
        let request = StatusRequest { id: sandbox.to_owned() };
        let response: PodSandboxStatusResponse =
            self.call("PodSandboxStatus", Duration::ZERO, request).await?;
        Ok(response.status.and_then(|status| status.network).unwrap_or_default().ip)
    }

    /// Runs a command in a container, and returns its exit code.
    pub async fn exec(self, id: &str, command: &[String], timeout: Duration) -> io::Result<i32> {
        let request = ExecSyncRequest {
            container_id: id.to_owned(),
            cmd: command.to_vec(),
            timeout: timeout.as_secs() + 1,
        };
        let response: ExecSyncResponse = self.call("ExecSync", timeout, request).await?;
        Ok(response.exit_code)
    }

    /// Sends a container its stop signal, kills it after `grace`, and returns once it has exited.
    pub async fn stop(self, id: &str, grace: Duration) -> io::Result<()> {
        let request =
            StopContainerRequest { container_id: id.to_owned(), timeout: grace.as_secs_f64().round() as u64 };
        self.call("StopContainer", grace, request).await
    }
}
