//! Replaces the Kubernetes keys that a retired server knew, while the cluster keeps running.

use super::Member;
use crate::{ClusterError, Events, access::remote};
use futures_util::future::try_join_all;
use stead_agent::Client;
use stead_core::NodeName;
use stead_spec::agent::{InstallKeysRequest, KeyScope, KeyStage, NewKeysRequest};

/// Makes extension API servers forget the old CAs. The API server only ever adds CAs to this object, and recreates it.
pub const FORGET_CAS: &str = "kubectl --namespace=kube-system delete configmap extension-apiserver-authentication \
                              --ignore-not-found --wait=false\n";

/// Makes the controller manager sign the tokens in Secrets again.
pub const RENEW_TOKENS: &str = r#"
tokens=$(kubectl get secrets --all-namespaces --field-selector=type=kubernetes.io/service-account-token \
  --template='{{range .items}}{{if not .immutable}}{{.metadata.namespace}}/{{.metadata.name}} {{end}}{{end}}')
for token in $tokens; do
  kubectl --namespace="${token%/*}" patch secret "${token#*/}" --type=merge --patch='{"data": {"token": null}}'
done
"#;

/// Has `through` generate new keys, and takes all members through each stage. Control planes restart their components one
/// at a time, and then the workers do so together.
pub(crate) async fn replace(
    members: &[Member<'_>],
    through: &Client,
    scope: KeyScope,
    events: &Events,
) -> Result<(), ClusterError> {
    let (control_planes, workers): (Vec<_>, Vec<_>) =
        members.iter().partition(|member| member.spec.control_plane);
    let names = |members: &[&Member<'_>]| Vec::from_iter(members.iter().map(|member| member.name().clone()));
    let request = NewKeysRequest { scope, control_planes: names(&control_planes), workers: names(&workers) };
    let tokens = through.new_keys(&request).await?;
    let no_token = |node: &NodeName| ClusterError::Program {
        node: through.node().clone(),
        reason: format!("it generated no keys for {node}"),
    };
    for (number, stage) in (1..).zip([KeyStage::Trust, KeyStage::Use, KeyStage::Finish]) {
        let install = async |member: &Member<'_>| {
            events.node(member.name(), "engine", format!("replacing its keys, stage {number} of 3"));
            let token = tokens.get(member.name()).ok_or_else(|| no_token(member.name()))?.clone();
            Ok::<_, ClusterError>(member.agent.install_keys(&InstallKeysRequest { stage, token }).await?)
        };
        for member in &control_planes {
            install(member).await?;
        }
        try_join_all(workers.iter().map(|member| install(member))).await?;
    }
    let script = [FORGET_CAS, if scope == KeyScope::All { RENEW_TOKENS } else { "" }].concat();
    remote::run(through, &["sh", "-e"], &script).await?;
    members.iter().for_each(|member| events.node(member.name(), "online", "with new keys"));
    Ok(())
}
