//! Decides which certificate signing requests (CSRs) to approve, and builds the CSR for kube-proxy.
//!
//! The controller manager signs approved requests. It also approves the requests for the kubelets' client certificates,
//! so they are not handled here.

use crate::{
    api::objects::{CertificateSigningRequest, Node},
    certificates::pki::{self, PkiError},
    config::credentials::PROXY_USER,
};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde_json::{Value, json};
use std::{collections::BTreeSet, net::IpAddr};
use stead_core::NodeName;
use x509_parser::{
    certification_request::X509CertificationRequest,
    extensions::{GeneralName, ParsedExtension},
    prelude::FromDer,
};

/// API path of the CSR collection.
pub const REQUESTS: &str = "/apis/certificates.k8s.io/v1/certificatesigningrequests";
const CLIENT_SIGNER: &str = "kubernetes.io/kube-apiserver-client";
const SERVING_SIGNER: &str = "kubernetes.io/kubelet-serving";

/// The decision on a CSR.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict {
    /// The request is already decided, or is not this approver's responsibility.
    Skip,
    Approve,
    /// A node requested an identity or address that is not its own.
    Deny(String),
}

/// Decides on a CSR, given the cluster's Nodes.
pub fn review(request: &CertificateSigningRequest, nodes: &[Node]) -> Verdict {
    let decided = !request.status.conditions.is_empty();
    let user = request.spec.username.as_str();
    let signer = request.spec.signer_name.as_str();
    let Some(node) = user.strip_prefix("system:node:").filter(|_| !decided) else { return Verdict::Skip };
    if signer != CLIENT_SIGNER && signer != SERVING_SIGNER {
        return Verdict::Skip;
    }
    match parse_csr(&request.spec.request) {
        None => Verdict::Deny("the certificate signing request is malformed".into()),
        Some(subject) if signer == CLIENT_SIGNER => {
            if subject.name == PROXY_USER && subject.groups.is_empty() {
                Verdict::Approve
            } else {
                Verdict::Deny(format!("{user} may not request a certificate for {:?}", subject.name))
            }
        }
        Some(subject) => {
            let known = nodes.iter().find(|n| n.metadata.name == node);
            let own: BTreeSet<&str> =
                known.into_iter().flat_map(|n| &n.status.addresses).map(|a| a.address.as_str()).collect();
            let unknown = subject.names.iter().find(|name| !own.contains(name.as_str()));
            match unknown {
                _ if known.is_none() => Verdict::Skip,
                _ if subject.name != user || subject.groups != ["system:nodes"] => {
                    Verdict::Deny(format!("{user} may not request a certificate for {:?}", subject.name))
                }
                Some(name) => Verdict::Deny(format!("{name} is not an address or name of {node}")),
                None => Verdict::Approve,
            }
        }
    }
}

/// The subject of a CSR.
struct RequestedSubject {
    name: String,
    groups: Vec<String>,
    /// The subject alternative names.
    names: Vec<String>,
}

/// Parses a CSR from base64-encoded PEM, as the API stores it, and verifies its signature.
fn parse_csr(request: &str) -> Option<RequestedSubject> {
    let pem = STANDARD.decode(request).ok()?;
    let (_, pem) = x509_parser::pem::parse_x509_pem(&pem).ok()?;
    let (_, request) = X509CertificationRequest::from_der(&pem.contents).ok()?;
    request.verify_signature().ok()?;
    let subject = &request.certification_request_info.subject;
    let texts = |all: Vec<Option<&str>>| {
        all.into_iter().map(|t| t.map(str::to_owned)).collect::<Option<Vec<String>>>()
    };
    let names = texts(subject.iter_common_name().map(|n| n.as_str().ok()).collect())?;
    let groups = texts(subject.iter_organization().map(|n| n.as_str().ok()).collect())?;
    let [name] = names.try_into().ok()?;
    let mut names = Vec::new();
    for extension in request.requested_extensions().into_iter().flatten() {
        let ParsedExtension::SubjectAlternativeName(all) = extension else { continue };
        for one in &all.general_names {
            names.push(match one {
                GeneralName::DNSName(name) => (*name).to_owned(),
                GeneralName::IPAddress(bytes) => match bytes.len() {
                    4 => IpAddr::from(<[u8; 4]>::try_from(*bytes).ok()?).to_string(),
                    _ => IpAddr::from(<[u8; 16]>::try_from(*bytes).ok()?).to_string(),
                },
                _ => return None,
            });
        }
    }
    Some(RequestedSubject { name, groups, names })
}

/// Returns the CSR with the verdict's condition, for its `approval` subresource. Returns `None` for [`Verdict::Skip`].
pub fn with_verdict(mut request: Value, verdict: &Verdict) -> Option<Value> {
    let (kind, message) = match verdict {
        Verdict::Skip => return None,
        Verdict::Approve => ("Approved", "the node is entitled to this certificate"),
        Verdict::Deny(reason) => ("Denied", reason.as_str()),
    };
    request["status"]["conditions"] =
        json!([{ "type": kind, "status": "True", "reason": "Stead", "message": message }]);
    Some(request)
}

/// Generates a key and the CSR object for kube-proxy's certificate.
pub fn proxy_csr(node: &NodeName) -> Result<(String, Value), PkiError> {
    let (key, request) = pki::request(PROXY_USER)?;
    let document = json!({
        "apiVersion": "certificates.k8s.io/v1", "kind": "CertificateSigningRequest",
        "metadata": { "generateName": format!("stead-proxy-{node}-") },
        "spec": {
            "request": STANDARD.encode(request), "signerName": CLIENT_SIGNER,
            "usages": ["digital signature", "client auth"],
        },
    });
    Ok((key, document))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::objects::decode;
    use rcgen::{CertificateParams, DistinguishedName, DnType, KeyPair, PKCS_ECDSA_P256_SHA256};

    fn request(user: &str, signer: &str, name: &str, group: Option<&str>, names: &[&str]) -> Value {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap();
        let names: Vec<String> = names.iter().map(|n| (*n).to_owned()).collect();
        let mut params = CertificateParams::new(names).unwrap();
        params.distinguished_name = DistinguishedName::new();
        if let Some(group) = group {
            params.distinguished_name.push(DnType::OrganizationName, group);
        }
        params.distinguished_name.push(DnType::CommonName, name);
        let pem = params.serialize_request(&key).unwrap().pem().unwrap();
        json!({ "spec": { "username": user, "signerName": signer, "request": STANDARD.encode(pem) } })
    }

    #[test]
    fn nodes_only_get_their_own_certificates() {
        let nodes = [decode(&json!({
            "metadata": { "name": "n1" },
            "status": { "addresses": [{ "address": "10.0.0.1" }, { "address": "n1" }, { "address": "fd00::1" }] },
        }))];
        let (me, nodes_group) = ("system:node:n1", Some("system:nodes"));
        let verdict = |user, signer, name, group, names: &[&str]| {
            review(&decode(&request(user, signer, name, group, names)), &nodes)
        };
        assert_eq!(
            verdict(me, SERVING_SIGNER, me, nodes_group, &["n1", "10.0.0.1", "fd00::1"]),
            Verdict::Approve
        );
        assert_eq!(verdict(me, CLIENT_SIGNER, PROXY_USER, None, &[]), Verdict::Approve);
        let refused = [
            verdict(me, SERVING_SIGNER, me, nodes_group, &["10.0.0.2"]),
            verdict(me, SERVING_SIGNER, "system:node:n2", nodes_group, &["n1"]),
            verdict(me, SERVING_SIGNER, me, Some("system:masters"), &["n1"]),
            verdict(me, CLIENT_SIGNER, "kubernetes-admin", None, &[]),
            verdict(me, CLIENT_SIGNER, PROXY_USER, Some("system:masters"), &[]),
        ];
        assert!(refused.iter().all(|v| matches!(v, Verdict::Deny(_))), "{refused:?}");
        assert_eq!(
            verdict("alice", CLIENT_SIGNER, PROXY_USER, None, &[]),
            Verdict::Skip,
            "requests from users are left to an administrator"
        );
        assert_eq!(
            verdict("system:node:n9", SERVING_SIGNER, "system:node:n9", nodes_group, &[]),
            Verdict::Skip
        );
        assert_eq!(
            verdict(me, "kubernetes.io/kube-apiserver-client-kubelet", me, nodes_group, &[]),
            Verdict::Skip
        );
        let mut done = request(me, CLIENT_SIGNER, PROXY_USER, None, &[]);
        done["status"]["conditions"] = json!([{ "type": "Approved" }]);
        assert_eq!(review(&decode(&done), &nodes), Verdict::Skip);
        done["status"] = Value::Null;
        done["spec"]["request"] = "AAAA".into();
        assert!(matches!(review(&decode(&done), &nodes), Verdict::Deny(_)));
    }
}
