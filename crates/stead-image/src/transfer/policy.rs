//! Reads containers-policy.json(5). Stead verifies no signatures, so it must not pull an image that the policy restricts.

use serde_json::Value;
use std::{
    env, fs, iter,
    path::{Path, PathBuf},
};
use stead_spec::oci::Reference;

/// Returns the host's policy file if it rejects the image, requires a signature for it, or is invalid.
pub(crate) fn restricting_policy(reference: &Reference) -> Option<PathBuf> {
    let own = env::var_os("HOME").map(|home| Path::new(&home).join(".config/containers/policy.json"));
    let mut paths = own.into_iter().chain([PathBuf::from("/etc/containers/policy.json")]);
    let (policy, path) = paths.find_map(|path| Some((fs::read(&path).ok()?, path)))?;
    restricts(&policy, reference).then_some(path)
}

fn restricts(policy: &[u8], reference: &Reference) -> bool {
    let Ok(policy) = serde_json::from_slice::<Value>(policy) else { return true };
    let for_registries = &policy["transports"]["docker"];
    let requirements =
        scopes(reference).find_map(|scope| for_registries.get(scope)).unwrap_or(&policy["default"]);
    requirements.as_array().is_none_or(|all| all.iter().any(|it| it["type"] != "insecureAcceptAnything"))
}

/// Returns the scopes that match an image, the most specific first.
fn scopes(reference: &Reference) -> impl Iterator<Item = String> {
    let repository = reference.repository.as_str();
    let namespaces = iter::successors(Some(repository), |name| Some(name.rsplit_once('/')?.0));
    let host = repository.split(['/', ':']).next().unwrap_or_default();
    let domains = host.match_indices('.').map(move |(at, _)| format!("*{}", &host[at..]));
    reference
        .names()
        .into_iter()
        .rev()
        .chain(namespaces.map(str::to_owned))
        .chain(domains)
        .chain([String::new()])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_most_specific_scope_decides() {
        let policy = br#"{"default": [{"type": "insecureAcceptAnything"}], "transports": {"docker": {
            "*.example": [{"type": "signedBy"}], "a.example/open": [{"type": "insecureAcceptAnything"}],
            "a.example/open/app:bad": [{"type": "reject"}]}}}"#;
        let images = ["a.test/app:1", "a.example/app:1", "a.example/open/app:1", "a.example/open/app:bad"];
        assert_eq!(
            images.map(|image| restricts(policy, &image.parse().unwrap())),
            [false, true, false, true]
        );
        assert!(restricts(b"{", &"a.test/app:1".parse().unwrap()));
    }
}
