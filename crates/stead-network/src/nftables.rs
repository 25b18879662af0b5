//! Reads the nftables ruleset of the calling thread's network namespace, in the format of libnftables-json(5).

use serde::Deserialize;
use serde_json::Value;
use std::io;
use stead_os::{CommandError, Program};

/// The limit on a listed ruleset. A Kubernetes node with thousands of services has tens of megabytes.
pub(crate) const MAX_RULESET_BYTES: usize = 128 << 20;

/// All chains and rules, without the elements of named sets.
#[derive(Debug, Default)]
pub(crate) struct Ruleset {
    pub(crate) chains: Vec<Chain>,
    /// The rules of each chain are in order.
    pub(crate) rules: Vec<Rule>,
}

#[derive(Debug, Deserialize)]
pub(crate) struct Chain {
    pub(crate) family: String,
    pub(crate) table: String,
    pub(crate) name: String,
    /// Set for base chains only.
    pub(crate) hook: Option<String>,
    pub(crate) policy: Option<String>,
}

#[derive(Debug, Deserialize)]
pub(crate) struct Rule {
    pub(crate) family: String,
    pub(crate) table: String,
    pub(crate) chain: String,
    pub(crate) handle: u64,
    pub(crate) comment: Option<String>,
    /// The matches and statements, in order.
    #[serde(default)]
    pub(crate) expr: Vec<Value>,
}

pub(crate) fn program() -> Program {
    Program::new("nft").package("nftables")
}

impl Ruleset {
    /// Runs `nft` to list the ruleset. Blocks.
    pub(crate) fn read() -> Result<Self, CommandError> {
        Self::list(&["ruleset"])
    }

    /// Like [`Self::read`], for one table. Fails if it does not exist.
    pub(crate) fn read_table(family: &str, table: &str) -> Result<Self, CommandError> {
        Self::list(&["table", family, table])
    }

    fn list(what: &[&str]) -> Result<Self, CommandError> {
        let nft = program().args(["--json", "--terse", "list"]).args(what).output_limit(MAX_RULESET_BYTES);
        Self::parse(&nft.run()?.text()).map_err(|e| nft.io_error("parse the output of", io::Error::other(e)))
    }

    pub(crate) fn parse(json: &str) -> serde_json::Result<Self> {
        #[derive(Deserialize)]
        struct Document {
            nftables: Vec<Object>,
        }
        #[derive(Deserialize)]
        struct Object {
            chain: Option<Chain>,
            rule: Option<Rule>,
        }
        let mut ruleset = Self::default();
        for object in serde_json::from_str::<Document>(json)?.nftables {
            ruleset.chains.extend(object.chain);
            ruleset.rules.extend(object.rule);
        }
        Ok(ruleset)
    }

    /// Returns the rules of all chains in a table.
    pub(crate) fn rules_in(&self, family: &str, table: &str) -> impl Iterator<Item = &Rule> {
        self.rules.iter().filter(move |rule| rule.family == family && rule.table == table)
    }
}
