//! Computes a member's keys at each [stage](KeyStage) of replacing them.
//!
//! Until the last stage, a member keeps trusting everything that it trusted before. The stages can therefore begin again
//! whatever an interruption has left behind.

use super::{
    join_token::NodeIdentity,
    pki::{ClusterKeys, Pair, PkiError, authority},
};
use serde::{Deserialize, Serialize};
use stead_spec::agent::{KeyScope, KeyStage};
use time::OffsetDateTime;

const BEGIN: &str = "-----BEGIN";

/// The contents of a member's token.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum NewKeys {
    ControlPlane(ClusterKeys),
    Worker(NodeIdentity),
}

impl ClusterKeys {
    /// Returns these keys with new ones for `scope`.
    pub fn replacement(self, scope: KeyScope, now: OffsetDateTime) -> Result<Self, PkiError> {
        let others = match scope {
            KeyScope::Clients => self,
            KeyScope::All => Self { ca: self.ca, ..Self::with_encryption(self.encryption, now)? },
        };
        Ok(Self { client_ca: Some(authority("kubernetes-client-ca", now)?), ..others })
    }

    /// Returns the keys that a control plane has after a stage.
    pub fn at_stage(&self, stage: KeyStage, new: &Self) -> Self {
        let pair = |of: fn(&Self) -> &Pair| Pair {
            certificate: trusted(stage, &of(self).certificate, &of(new).certificate),
            key: of(if stage == KeyStage::Trust { self } else { new }).key.clone(),
        };
        Self {
            ca: self.ca.clone(),
            client_ca: Some(pair(Self::clients)),
            etcd_ca: pair(|keys| &keys.etcd_ca),
            front_proxy_ca: pair(|keys| &keys.front_proxy_ca),
            service_accounts: pair(|keys| &keys.service_accounts),
            encryption: self.encryption.clone(),
        }
    }
}

/// Returns the PEM blocks that are trusted after a stage. The first one belongs to the key in use.
pub fn trusted(stage: KeyStage, old: &str, new: &str) -> String {
    let (first, then) = match stage {
        KeyStage::Trust => (old, new),
        KeyStage::Use => (new, old),
        KeyStage::Finish => (new, ""),
    };
    blocks(first).chain(blocks(then).filter(|block| !first.contains(block))).collect()
}

/// Splits PEM text into its certificates or keys.
pub fn blocks(pem: &str) -> impl Iterator<Item = String> {
    pem.split(BEGIN).skip(1).map(|rest| format!("{BEGIN}{rest}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const STAGES: [KeyStage; 3] = [KeyStage::Trust, KeyStage::Use, KeyStage::Finish];

    fn pairs(keys: &ClusterKeys) -> [&Pair; 4] {
        [keys.clients(), &keys.etcd_ca, &keys.front_proxy_ca, &keys.service_accounts]
    }

    /// Performs the first `steps` requests of a replacement, and checks after each that the members accept each other.
    fn replace(members: &mut [ClusterKeys; 3], steps: usize) {
        let new = members[0].clone().replacement(KeyScope::All, OffsetDateTime::UNIX_EPOCH).unwrap();
        for step in 0..steps {
            members[step % 3] = members[step % 3].at_stage(STAGES[step / 3], &new);
            for (sender, receiver) in members.iter().flat_map(|a| members.iter().map(move |b| (a, b))) {
                for (used, accepted) in pairs(sender).into_iter().zip(pairs(receiver)) {
                    let signer = blocks(&used.certificate).next().unwrap();
                    assert!(accepted.certificate.contains(&signer), "step {step}");
                }
            }
        }
    }

    #[test]
    fn members_accept_each_other_wherever_a_replacement_is_interrupted() {
        let old = ClusterKeys::create([1; 32], OffsetDateTime::UNIX_EPOCH).unwrap();
        for interrupted_after in 0..9 {
            let mut members = [old.clone(), old.clone(), old.clone()];
            replace(&mut members, interrupted_after);
            replace(&mut members, 9);
            assert!(members.iter().all(|keys| *keys == members[0]));
            assert_eq!((&members[0].ca, &members[0].encryption), (&old.ca, &old.encryption));
            for (new, old) in pairs(&members[0]).into_iter().zip(pairs(&old)) {
                assert!(blocks(&new.certificate).count() == 1 && new.certificate != old.certificate);
            }
        }
    }

    #[test]
    fn a_workers_retirement_keeps_the_keys_that_it_never_had() {
        let old = ClusterKeys::create([1; 32], OffsetDateTime::UNIX_EPOCH).unwrap();
        let new = old.clone().replacement(KeyScope::Clients, OffsetDateTime::UNIX_EPOCH).unwrap();
        let last = STAGES.into_iter().fold(old.clone(), |keys, stage| keys.at_stage(stage, &new));
        assert_ne!(last.clients(), old.clients());
        assert_eq!(ClusterKeys { client_ca: None, ..last }, old);
    }
}
