//! Runs the engine manager without the rest of a node, for tests on real engines and for manual debugging.
//!
//! Usage: `engine-driver NODE ENGINE-SPEC-JSON`. It reads one command per line from stdin and prints one line of JSON
//! for each. The commands are `status`, `join-token MEMBER`, `join TOKEN`, `access ACCESS-REQUEST-JSON`, `remove
//! MEMBER`, `remove-force MEMBER` and `instances`.

use serde_json::{Value, json};
use std::sync::Arc;
use stead_core::NodeName;
use stead_init::{
    engine::Engine,
    handle::Handle,
    services::Supervisor,
    sys::{cgroups::Tree, reaper::Reaper},
};
use stead_node::engines;
use stead_os::chain;
use stead_spec::{
    NodeSpec,
    agent::{JoinRequest, JoinTokenRequest, RemoveMemberRequest, Token},
    node::EngineSpec,
};
use tokio::sync::mpsc;

type Failure = Box<dyn std::error::Error>;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Failure> {
    let mut arguments = std::env::args().skip(1);
    let (Some(node), Some(spec)) = (arguments.next(), arguments.next()) else {
        return Err("usage: engine-driver NODE ENGINE-SPEC-JSON".into());
    };
    let node = NodeName::new(node)?;
    let node_spec: NodeSpec =
        serde_json::from_value(json!({ "schema": 1, "cluster": "driver", "name": node }))?;
    let handle = Handle::new(
        node_spec,
        std::time::Instant::now(),
        "driver".into(),
        std::env::temp_dir(),
        Reaper::start(false)?,
    );
    let spec: EngineSpec = serde_json::from_str(&spec)?;
    let engine = engines::create(spec, &node, &handle).ok_or("the spec does not select an engine")?;
    Arc::clone(&engine).prepare().await;
    let services = Supervisor::start(Vec::new(), &handle, &Tree::default());
    let running = tokio::spawn(Arc::clone(&engine).run(services));
    let (sender, mut lines) = mpsc::unbounded_channel();
    std::thread::spawn(move || {
        for line in std::io::stdin().lines().map_while(Result::ok) {
            if sender.send(line).is_err() {
                return;
            }
        }
    });
    while let Some(line) = lines.recv().await {
        let response = match run_command(&*engine, &line).await {
            Ok(value) => json!({ "ok": value }),
            Err(e) => json!({ "error": chain(&*e) }),
        };
        println!("{response}");
    }
    running.abort();
    Ok(())
}

async fn run_command(engine: &dyn Engine, line: &str) -> Result<Value, Failure> {
    let (command, argument) = line.split_once(' ').unwrap_or((line, ""));
    let member = || NodeName::new(argument);
    let remove = |force| {
        Ok::<_, Failure>(RemoveMemberRequest {
            member: member()?,
            address: None,
            force,
            if_unused: false,
            drain_only: false,
            shared_paths: Vec::new(),
        })
    };
    Ok(match command {
        "status" => serde_json::to_value(engine.status())?,
        "join-token" => engine
            .join_token(&JoinTokenRequest {
                member: member()?,
                address: None,
                control_plane: false,
                replaces: false,
            })
            .await?
            .token
            .into(),
        "join" => {
            let token = Token { token: argument.to_owned() };
            serde_json::to_value(engine.join(&JoinRequest { token }).await?)?
        }
        "access" => serde_json::to_value(engine.access(&serde_json::from_str(argument)?).await?)?,
        "remove" => engine.remove(&remove(false)?).await.map(|()| Value::Null)?,
        "remove-force" => engine.remove(&remove(true)?).await.map(|()| Value::Null)?,
        "instances" => serde_json::to_value(engine.workloads().await?)?,
        other => return Err(format!("unknown command {other:?}").into()),
    })
}
