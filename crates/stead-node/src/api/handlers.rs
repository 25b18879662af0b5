//! Dispatches each agent API request to its handler.

use super::{
    addresses::Addresses,
    exec, files, logs, response,
    response::{ApiError, ApiResult, Body},
    route::{Route, RouteError, route},
};
use crate::faults::Faults;
use http_body_util::{BodyExt, LengthLimitError, Limited};
use hyper::{
    Request, Response, StatusCode,
    body::{Body as _, Incoming},
    header,
};
use serde::de::DeserializeOwned;
use std::{collections::BTreeSet, io, sync::Arc, time::Duration};
use stead_init::{
    clock,
    engine::{Engine, EngineError},
    entropy,
    handle::{Handle, Stop},
    network::routes,
    power,
};
use stead_spec::agent::{
    AccessRequest, EventKind, FIRST_PROTOCOL, InstallKeysRequest, JoinRequest, JoinTokenRequest,
    NewKeysRequest, NodePhase, NodeStatus, PROTOCOL, PROTOCOL_HEADER, ReconcileRequest, RemoveMemberRequest,
    RenewalRequest, ResetRequest, RestoreMemberRequest, ResumeRequest, StopRequest, TrustTokenRequest,
};
use tokio::{sync::Semaphore, time::timeout};

/// Maximum size of a JSON request, in bytes. A join token takes a few KiB.
const MAX_JSON: usize = 64 * 1024;
/// Maximum size of a request that contains manifests or routes, in bytes. Manifests take up to 2 MiB before escaping.
const MAX_MANIFESTS_JSON: usize = 8 << 20;
/// Timeout for receiving a JSON request body.
const BODY_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of concurrent commands. Each uses a process and up to about 200 KiB of buffers.
const MAX_EXECS: usize = 32;
/// Maximum number of clients that follow a log. They must leave connections for other requests.
const MAX_FOLLOWERS: usize = 32;
/// Maximum number of concurrent file transfers. Each uses a thread.
const MAX_TRANSFERS: usize = 4;
/// Maximum grace period for stopping services. Anything longer than a day is assumed to be a mistake.
const MAX_DEADLINE_S: u32 = 86_400;
/// Name of the node's own log.
const NODE_LOG: &str = "node";

/// State shared by the handlers.
pub struct Api {
    handle: Handle,
    engine: Option<Arc<dyn Engine>>,
    addresses: Addresses,
    faults: Faults,
    execs: Arc<Semaphore>,
    followers: Arc<Semaphore>,
    transfers: Arc<Semaphore>,
}

impl Api {
    pub fn new(handle: Handle, engine: Option<Arc<dyn Engine>>) -> Self {
        Self {
            faults: Faults::new(handle.clone()),
            handle,
            engine,
            addresses: Addresses::default(),
            execs: Arc::new(Semaphore::new(MAX_EXECS)),
            followers: Arc::new(Semaphore::new(MAX_FOLLOWERS)),
            transfers: Arc::new(Semaphore::new(MAX_TRANSFERS)),
        }
    }

    /// Handles one request. Errors become error responses.
    pub async fn respond(&self, request: Request<Incoming>) -> Response<Body> {
        self.handle.mark_contacted();
        let target = request.uri().path_and_query().map_or("/", |t| t.as_str());
        let negotiated = negotiate(&request);
        let version = *negotiated.as_ref().unwrap_or(&PROTOCOL);
        let result = match route(request.method().as_str(), target) {
            _ if let Err(api_error) = negotiated => Err(api_error),
            Ok(route) => self.dispatch(route, request).await,
            Err(error) => {
                let mut api_error = match &error {
                    RouteError::NotFound => ApiError::new(StatusCode::NOT_FOUND, error.to_string()),
                    RouteError::Method { .. } => {
                        ApiError::new(StatusCode::METHOD_NOT_ALLOWED, error.to_string())
                    }
                    RouteError::Query { .. } => ApiError::new(StatusCode::BAD_REQUEST, error.to_string()),
                };
                if let RouteError::Method { allowed } = error {
                    api_error.allow = Some(allowed);
                }
                Err(api_error)
            }
        };
        let mut response = result.unwrap_or_else(ApiError::into_response);
        response.headers_mut().insert(PROTOCOL_HEADER, header::HeaderValue::from(version));
        response
    }

    async fn dispatch(&self, route: Route, request: Request<Incoming>) -> ApiResult {
        match route {
            Route::Status => response::json(&self.status().await),
            Route::Logs { service, tail, follow } => self.logs(&service, tail, follow).await,
            Route::Exec => self.exec(request),
            Route::GetFiles { path } => files::get(path, &self.transfers).await,
            Route::PutFiles { path } => files::put(path, request.into_body(), &self.transfers).await,
            Route::Engine => response::json(&self.engine()?.status_now().await),
            Route::JoinToken => {
                let message: JoinTokenRequest = json(request).await?;
                let engine = self.engine()?;
                response::json(&run_to_completion(async move { engine.join_token(&message).await }).await?)
            }
            Route::Join => {
                let message: JoinRequest = json(request).await?;
                let engine = self.engine()?;
                response::json(&run_to_completion(async move { engine.join(&message).await }).await?)
            }
            Route::Access => {
                let message: AccessRequest = json(request).await?;
                let engine = self.engine()?;
                response::json(&run_to_completion(async move { engine.access(&message).await }).await?)
            }
            Route::TrustToken => {
                let message: TrustTokenRequest = json(request).await?;
                let engine = self.engine()?;
                response::json(
                    &run_to_completion(async move { engine.trust_token(&message.client).await }).await?,
                )
            }
            Route::RemoveMember => {
                let message: RemoveMemberRequest = json(request).await?;
                let engine = self.engine()?;
                run_to_completion(async move { engine.remove(&message).await }).await?;
                Ok(response::empty(StatusCode::NO_CONTENT))
            }
            Route::CheckRemoval => {
                let message: RemoveMemberRequest = json(request).await?;
                response::json(&self.engine()?.check_removal(&message).await.map_err(engine_error)?)
            }
            Route::RestoreMember => {
                let message: RestoreMemberRequest = json(request).await?;
                let engine = self.engine()?;
                run_to_completion(async move { engine.restore(&message).await }).await?;
                Ok(response::empty(StatusCode::NO_CONTENT))
            }
            Route::Backup => {
                let engine = self.engine()?;
                run_to_completion(async move { engine.back_up().await }).await?;
                Ok(response::empty(StatusCode::NO_CONTENT))
            }
            Route::Rest => {
                let engine = self.engine()?;
                run_to_completion(async move { engine.stop_workloads().await }).await?;
                Ok(response::empty(StatusCode::NO_CONTENT))
            }
            Route::StopServices => {
                let (timeout, engine) = (stop_timeout(&json(request).await?)?, self.engine()?);
                run_to_completion(async move { engine.stop_services(timeout).await }).await?;
                Ok(response::empty(StatusCode::NO_CONTENT))
            }
            Route::Reset => {
                let message: ResetRequest = json(request).await?;
                let engine = self.engine()?;
                run_to_completion(async move { engine.reset(&message).await }).await?;
                Ok(response::empty(StatusCode::NO_CONTENT))
            }
            Route::NewKeys => {
                let message: NewKeysRequest = json(request).await?;
                response::json(&self.engine()?.new_keys(&message).await.map_err(engine_error)?)
            }
            Route::InstallKeys => {
                let message: InstallKeysRequest = json(request).await?;
                let engine = self.engine()?;
                run_to_completion(async move { engine.install_keys(&message).await }).await?;
                Ok(response::empty(StatusCode::NO_CONTENT))
            }
            Route::Reconcile => {
                let message: ReconcileRequest = json_up_to(request, MAX_MANIFESTS_JSON).await?;
                let engine = self.engine()?;
                response::json(&run_to_completion(async move { engine.reconcile(&message).await }).await?)
            }
            Route::Readiness => {
                let engine = self.engine()?;
                response::json(&engine.readiness().await.map_err(engine_error)?)
            }
            Route::Instances => {
                let engine = self.engine()?;
                response::json(&engine.workloads().await.map_err(engine_error)?)
            }
            Route::Routes => {
                let routes = json_up_to(request, MAX_MANIFESTS_JSON).await?;
                routes::replace(&self.handle, routes).await.map_err(internal_error)?;
                Ok(response::empty(StatusCode::NO_CONTENT))
            }
            Route::Certificate => self.renew(json(request).await?).await,
            Route::Resume => {
                let ResumeRequest { time_us, seed } = json(request).await?;
                if !clock::is_own() {
                    return Err(ApiError::new(StatusCode::CONFLICT, "this node is not a running VM"));
                }
                clock::set(Duration::from_micros(time_us), &self.handle);
                entropy::reseed(&seed).map_err(internal_error)?;
                Ok(response::empty(StatusCode::NO_CONTENT))
            }
            Route::Fault => {
                let (message, faults) = (json(request).await?, self.faults.clone());
                // Finish even if the client disconnects, so that the node knows what it has to undo.
                let outcome = tokio::spawn(async move { faults.apply(message).await }).await;
                response::json(&outcome.map_err(internal_error)?.map_err(internal_error)?)
            }
            Route::WipeStatus => response::json(&self.handle.wipe().status()),
            Route::Wipe => {
                let requested = self.handle.request_wipe(&json(request).await?, power::timeout(&self.handle));
                requested.map_err(|refusal| ApiError::new(StatusCode::CONFLICT, refusal.to_string()))?;
                Ok(response::empty(StatusCode::ACCEPTED))
            }
            Route::Reboot => self.stop(json(request).await?, Stop::Reboot),
            Route::Shutdown => self.stop(json(request).await?, Stop::Shutdown),
        }
    }

    async fn status(&self) -> NodeStatus {
        let mut status = self.handle.status();
        status.engine = self.engine.as_ref().map(|e| e.status());
        match self.addresses.read().await {
            Ok(addresses) => status.addresses = addresses,
            Err(e) => status.warnings.push(format!("cannot read addresses: {e}")),
        }
        if matches!(status.phase, NodePhase::Running | NodePhase::Degraded) {
            match routes::missing(&self.handle).await {
                Ok(missing) => status.network_drift = missing,
                Err(e) => status.unmet.push(format!("cannot check the network: {}", stead_os::chain(&e))),
            }
        }
        status
    }

    async fn renew(&self, RenewalRequest { certificate_pem, key_pem }: RenewalRequest) -> ApiResult {
        let certificate = self.handle.certificate();
        certificate
            .renew(&self.handle.spec().name, certificate_pem, key_pem)
            .map_err(|e| ApiError::new(StatusCode::BAD_REQUEST, stead_os::chain(&e)))?;
        self.handle.event(EventKind::Agent, "certificate renewed");
        // The status shows that a reboot would return to the old certificate.
        if let Err(e) = certificate.store().await {
            self.handle.warn(format!("cannot store the renewed certificate: {}", stead_os::chain(&e)));
        }
        Ok(response::empty(StatusCode::NO_CONTENT))
    }

    fn engine(&self) -> Result<Arc<dyn Engine>, ApiError> {
        self.engine.clone().ok_or_else(|| ApiError::new(StatusCode::NOT_FOUND, "this node has no engine"))
    }

    fn stop(&self, request: StopRequest, how: fn(Duration) -> Stop) -> ApiResult {
        self.handle.request_stop(how(stop_timeout(&request)?));
        // An idle node halts within milliseconds, which would lose a response that is still on its way. On a remote,
        // it passes through a process in the node.
        let mut response = response::empty(StatusCode::ACCEPTED);
        response.extensions_mut().insert(self.handle.delay_halt());
        Ok(response)
    }

    async fn logs(&self, service: &str, tail: Option<u64>, follow: bool) -> ApiResult {
        // Check the name against the known logs before using it in a path.
        let names = self.log_names().await;
        if !names.contains(service) {
            let names: Vec<&str> = names.iter().map(String::as_str).collect();
            return Err(ApiError::new(StatusCode::NOT_FOUND, format!("service {service:?} not found"))
                .hint(format!("available logs: {}", names.join(", "))));
        }
        let permit =
            follow.then(|| Arc::clone(&self.followers).try_acquire_owned()).transpose().map_err(|_| {
                ApiError::new(
                    StatusCode::SERVICE_UNAVAILABLE,
                    format!("{MAX_FOLLOWERS} clients already follow logs"),
                )
            })?;
        let (dir, service) = (self.handle.log_dir().to_owned(), service.to_owned());
        let reader = blocking(move || logs::Reader::open(&dir, &service, tail)).await.map_err(|e| {
            ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, format!("cannot read the log: {e}"))
        })?;
        let chunks = futures_util::StreamExt::inspect(logs::stream(reader, follow), move |_| {
            let _held = &permit;
        });
        Ok(response::stream("text/plain; charset=utf-8", chunks))
    }

    /// Returns the log names: one for each service, plus the names of logs left by an earlier boot.
    async fn log_names(&self) -> BTreeSet<String> {
        let dir = self.handle.log_dir().to_owned();
        let files = blocking(move || {
            let names = std::fs::read_dir(dir)?.flatten().filter_map(|e| e.file_name().into_string().ok());
            Ok(names.filter_map(|n| n.strip_suffix(".log").map(str::to_owned)).collect::<Vec<_>>())
        });
        let services = self.handle.status().services.into_iter().map(|s| s.name);
        let mut names: BTreeSet<String> = services.chain(files.await.unwrap_or_default()).collect();
        names.retain(|n| !n.contains('/'));
        names.insert(NODE_LOG.to_owned());
        names
    }

    fn exec(&self, mut request: Request<Incoming>) -> ApiResult {
        let upgrade = request.headers().get(header::UPGRADE).and_then(|v| v.to_str().ok());
        if !upgrade.is_some_and(|u| u.eq_ignore_ascii_case("stead-exec")) {
            return Err(ApiError::new(
                StatusCode::UPGRADE_REQUIRED,
                "exec requires the header Upgrade: stead-exec",
            ));
        }
        let Ok(permit) = Arc::clone(&self.execs).try_acquire_owned() else {
            let reason = format!("{MAX_EXECS} commands are already running");
            return Err(ApiError::new(StatusCode::SERVICE_UNAVAILABLE, reason));
        };
        let upgraded = hyper::upgrade::on(&mut request);
        let reaper = self.handle.reaper().clone();
        tokio::spawn(async move {
            let _permit = permit;
            if let Ok(upgraded) = upgraded.await {
                exec::serve(upgraded, reaper).await;
            }
        });
        let mut response = response::empty(StatusCode::SWITCHING_PROTOCOLS);
        let headers = response.headers_mut();
        headers.insert(header::CONNECTION, header::HeaderValue::from_static("upgrade"));
        headers.insert(header::UPGRADE, header::HeaderValue::from_static("stead-exec"));
        Ok(response)
    }
}

fn stop_timeout(request: &StopRequest) -> Result<Duration, ApiError> {
    if request.deadline_s > MAX_DEADLINE_S {
        let reason = format!("deadline_s is {}, but the maximum is 86400 (one day)", request.deadline_s);
        return Err(ApiError::new(StatusCode::BAD_REQUEST, reason));
    }
    Ok(Duration::from_secs(request.deadline_s.into()))
}

/// Returns the protocol version to respond with, which is the client's version if this agent supports it. Protocol 1
/// clients send no version header and can read responses of the current version.
fn negotiate(request: &Request<Incoming>) -> Result<u32, ApiError> {
    let Some(header) = request.headers().get(PROTOCOL_HEADER) else { return Ok(PROTOCOL) };
    let requested = header.to_str().unwrap_or("?");
    requested.parse().ok().filter(|version| (FIRST_PROTOCOL..=PROTOCOL).contains(version)).ok_or_else(|| {
        let reason = format!(
            "this agent supports protocol versions {FIRST_PROTOCOL} to {PROTOCOL}, but the request uses \
             version {requested}"
        );
        ApiError::new(StatusCode::BAD_REQUEST, reason).hint("restart this node with a newer Stead")
    })
}

/// Reads a JSON request body, with limits on size and time.
async fn json<T: DeserializeOwned>(request: Request<Incoming>) -> Result<T, ApiError> {
    json_up_to(request, MAX_JSON).await
}

async fn json_up_to<T: DeserializeOwned>(request: Request<Incoming>, limit: usize) -> Result<T, ApiError> {
    let too_long = || {
        ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, format!("the request body is larger than {limit} bytes"))
    };
    let body = request.into_body();
    if body.size_hint().lower() > limit as u64 {
        return Err(too_long());
    }
    let bytes = match timeout(BODY_TIMEOUT, Limited::new(body, limit).collect()).await {
        Ok(Ok(collected)) => collected.to_bytes(),
        Ok(Err(error)) if error.is::<LengthLimitError>() => return Err(too_long()),
        Ok(Err(error)) => {
            return Err(ApiError::new(StatusCode::BAD_REQUEST, format!("cannot read the request: {error}")));
        }
        Err(_) => {
            return Err(ApiError::new(StatusCode::REQUEST_TIMEOUT, "timed out waiting for the request body"));
        }
    };
    serde_json::from_slice(&bytes)
        .map_err(|e| ApiError::new(StatusCode::BAD_REQUEST, format!("invalid request body: {e}")))
}

/// Runs an engine operation to completion even if the client disconnects, so that a join is never left half done.
async fn run_to_completion<T: Send + 'static>(
    action: impl Future<Output = Result<T, EngineError>> + Send + 'static,
) -> Result<T, ApiError> {
    match tokio::spawn(action).await {
        Ok(result) => result.map_err(engine_error),
        Err(e) => Err(ApiError::new(
            StatusCode::INTERNAL_SERVER_ERROR,
            format!("the engine operation failed unexpectedly: {e}"),
        )),
    }
}

fn internal_error(error: impl std::error::Error + 'static) -> ApiError {
    ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, stead_os::chain(&error))
}

fn engine_error(error: EngineError) -> ApiError {
    ApiError::new(StatusCode::BAD_GATEWAY, stead_os::chain(&error))
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
    tokio::task::spawn_blocking(work).await.map_err(io::Error::other)?
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::{sync::oneshot, time::sleep};

    #[tokio::test]
    async fn engine_operation_completes_after_client_disconnects() {
        let (done, seen) = oneshot::channel();
        let action = run_to_completion(async move {
            sleep(Duration::from_millis(50)).await;
            let _ = done.send(());
            Ok(())
        });
        assert!(timeout(Duration::from_millis(5), action).await.is_err());
        seen.await.unwrap();
    }

    #[tokio::test]
    async fn panicking_engine_operation_returns_500() {
        let api_error = run_to_completion::<()>(async { panic!("on purpose") }).await.unwrap_err();
        assert_eq!(api_error.status, StatusCode::INTERNAL_SERVER_ERROR);
    }
}
