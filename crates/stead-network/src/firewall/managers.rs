//! Plans the changes that open each kind of firewall, and those that close it again.
//!
//! Every firewall gets the same permission: forward connections that come from an interface named `stead-*`, and their
//! replies. Nothing is opened towards the host itself or into a cluster. A plan contains only what is still missing, so
//! rerunning an interrupted one finishes it.

use super::{Blocker, ChainId, Change, ChangeSet, Firewall, Manager, iptables::Table};
use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    path::Path,
};
use stead_os::{PathContext, PathError, Program};

/// The comment that identifies Stead's rules in other programs' chains.
const COMMENT: &str = "stead";
/// Spelled as iptables-save prints them.
const IPTABLES_RULES: [&str; 2] = [
    "-i stead-+ -m comment --comment stead -j ACCEPT",
    "-o stead-+ -m conntrack --ctstate RELATED,ESTABLISHED -m comment --comment stead -j ACCEPT",
];
const NFT_RULES: [&str; 2] = [
    r#"iifname "stead-*" accept comment "stead""#,
    r#"oifname "stead-*" ct state established,related accept comment "stead""#,
];
/// The chain that Docker reserves for the administrator's rules. Docker does not flush it when it restarts.
const DOCKER_CHAIN: &str = "DOCKER-USER";
/// ufw accepts the replies by default.
const UFW_RULE: &str = "allow in on stead-+";
const UFW_RULES_FILE: &str = "/etc/ufw/user.rules";

const DOCKER_DROP_IN: &str = "/etc/systemd/system/docker.service.d/stead.conf";
const NFTABLES_DROP_IN: &str = "/etc/systemd/system/nftables.service.d/stead.conf";
const ZONE_FILE: &str = "/etc/firewalld/zones/stead.xml";
const POLICY_FILE: &str = "/etc/firewalld/policies/stead-egress.xml";
/// Part of the names of the chains that firewalld creates for the policy.
const POLICY_NAME: &str = "stead-egress";

const ORIGIN: &str = "Written by `stead net firewall allow`. To remove it, run `stead net firewall revoke`.";
const RELOAD_NOTE: &str = "reloading firewalld discards settings that were made without --permanent";
const RUNTIME_NOTE: &str = "these rules last until the firewall is reloaded or the host reboots; add them to its configuration to keep them";

/// The configuration of the host's services, as opposed to the rules in the kernel.
#[derive(Debug, Default)]
pub(super) struct Services {
    /// The content of each file that `allow` has written.
    pub(super) files: BTreeMap<&'static str, String>,
    pub(super) has_ufw_rule: bool,
    pub(super) docker_is_active: bool,
    pub(super) nftables_is_active: bool,
}

impl Services {
    pub(super) fn observe() -> Result<Self, PathError> {
        let read = |path: &str| match fs::read_to_string(path) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
            read => read.map(Some).at("read", path),
        };
        let mut files = BTreeMap::new();
        for path in [DOCKER_DROP_IN, NFTABLES_DROP_IN, ZONE_FILE, POLICY_FILE] {
            files.extend(read(path)?.map(|content| (path, content)));
        }
        let is_active = |unit: &str| {
            Path::new("/run/systemd/system").exists()
                && Program::new("systemctl").args(["is-active", "--quiet", unit]).run().is_ok()
        };
        Ok(Self {
            files,
            has_ufw_rule: read(UFW_RULES_FILE)?.is_some_and(|rules| rules.contains(" -i stead-+ -j ACCEPT")),
            docker_is_active: is_active("docker.service"),
            nftables_is_active: is_active("nftables.service"),
        })
    }

    fn write(&self, path: &str, content: String) -> Option<Change> {
        (self.files.get(path) != Some(&content)).then(|| Change::Write { path: path.into(), content })
    }

    fn remove(&self, path: &str) -> Option<Change> {
        self.files.contains_key(path).then(|| Change::Remove { path: path.into() })
    }
}

/// Follows a change to a drop-in with the command that makes systemd read it.
fn with_daemon_reload(change: Option<Change>) -> impl Iterator<Item = Change> {
    change.into_iter().flat_map(|change| [change, Change::run("systemctl daemon-reload")])
}

/// Identifies the manager of an iptables table by its chains. Docker comes last, because it only sets the policy: a
/// rule in ufw or firewalld is enough, and one in Docker's chain would bypass theirs.
pub(super) fn of_iptables(table: &Table) -> Manager {
    let chains = [
        ("ufw-user-forward", Manager::Ufw),
        ("FORWARD_POLICIES", Manager::Firewalld),
        ("FORWARD_ZONES", Manager::Firewalld),
        (DOCKER_CHAIN, Manager::Docker),
    ];
    chains
        .into_iter()
        .find(|(chain, _)| table.has_chain(chain))
        .map_or(Manager::Iptables, |(_, manager)| manager)
}

pub(super) fn allow(firewall: &Firewall, blockers: &[Blocker]) -> Vec<ChangeSet> {
    let blocks = |manager| blockers.iter().any(|blocker| blocker.manager == manager);
    let ufw = (blocks(Manager::Ufw) && !firewall.services.has_ufw_rule)
        .then(|| Change::run(&format!("ufw route {UFW_RULE} comment {COMMENT}")));
    non_empty([
        allow_firewalld(firewall, blocks(Manager::Firewalld)),
        ChangeSet { firewall: Manager::Ufw, changes: ufw.into_iter().collect(), note: None },
        allow_docker(firewall, blocks(Manager::Docker)),
        allow_iptables(firewall, blockers),
        allow_nftables(firewall, blockers),
    ])
}

fn non_empty(sets: impl IntoIterator<Item = ChangeSet>) -> Vec<ChangeSet> {
    sets.into_iter().filter(|set| !set.changes.is_empty()).collect()
}

/// Puts the uplinks in their own zone, with a policy for forwarding. The zone `trusted` would also expose the host.
fn allow_firewalld(firewall: &Firewall, blocks: bool) -> ChangeSet {
    let header = "<?xml version=\"1.0\" encoding=\"utf-8\"?>";
    let zone = format!(
        "{header}\n<zone>\n  <description>{ORIGIN}</description>\n  <interface name=\"stead-+\"/>\n</zone>\n"
    );
    let policy = format!(
        "{header}\n<policy target=\"ACCEPT\">\n  <description>{ORIGIN}</description>\n  \
         <ingress-zone name=\"stead\"/>\n  <egress-zone name=\"ANY\"/>\n</policy>\n"
    );
    let mut changes = Vec::new();
    if blocks {
        // firewalld rejects a policy whose zone does not exist, so the zone is written first and removed last.
        changes.extend(firewall.services.write(ZONE_FILE, zone));
        changes.extend(firewall.services.write(POLICY_FILE, policy));
        if !changes.is_empty() || !has_loaded_policy(firewall) {
            changes.push(Change::run("firewall-cmd --reload"));
        }
    }
    ChangeSet { firewall: Manager::Firewalld, changes, note: Some(RELOAD_NOTE) }
}

fn has_loaded_policy(firewall: &Firewall) -> bool {
    firewall.ruleset.chains.iter().any(|chain| chain.table == "firewalld" && chain.name.contains(POLICY_NAME))
        || firewall.iptables.iter().any(|table| table.saved.contains(&format!("_{POLICY_NAME} ")))
}

fn insert_iptables<'a>(table: &'a Table, chain: &'a str) -> impl Iterator<Item = Change> + 'a {
    let missing = IPTABLES_RULES.into_iter().filter(move |rule| !table.has_rule(chain, rule));
    missing.map(move |rule| Change::run(&format!("{} -w -I {chain} {rule}", table.program)))
}

fn delete_iptables<'a>(firewall: &'a Firewall, chain: &'a str) -> impl Iterator<Item = Change> + 'a {
    firewall.iptables.iter().flat_map(move |table| {
        let present = IPTABLES_RULES.into_iter().filter(move |rule| table.has_rule(chain, rule));
        present.map(move |rule| Change::run(&format!("{} -w -D {chain} {rule}", table.program)))
    })
}

/// Adds the rules now, and a drop-in that adds them whenever Docker starts.
fn allow_docker(firewall: &Firewall, blocks: bool) -> ChangeSet {
    let services = &firewall.services;
    let mut changes = Vec::new();
    if blocks {
        let mut drop_in = format!("# {ORIGIN}\n[Service]\n");
        for program in ["iptables", "ip6tables"] {
            for rule in IPTABLES_RULES {
                let [check, insert] =
                    ["-C", "-I"].map(|verb| format!("{program} -w {verb} {DOCKER_CHAIN} {rule}"));
                // The leading `-` lets Docker start even if the chain does not exist.
                drop_in += &format!("ExecStartPost=-/bin/sh -c '{check} 2>/dev/null || {insert}'\n");
            }
        }
        let drop_in = services.write(DOCKER_DROP_IN, drop_in).filter(|_| services.docker_is_active);
        changes.extend(with_daemon_reload(drop_in));
        // IPv4 comes last, because a rerun finds nothing to do once IPv4 passes.
        for table in firewall.iptables.iter().rev().filter(|table| table.has_chain(DOCKER_CHAIN)) {
            changes.extend(insert_iptables(table, DOCKER_CHAIN));
        }
    }
    ChangeSet {
        firewall: Manager::Docker,
        changes,
        note: (!services.docker_is_active).then_some(RUNTIME_NOTE),
    }
}

fn allow_iptables(firewall: &Firewall, blockers: &[Blocker]) -> ChangeSet {
    let blocks = |table: &&Table| {
        let chain = ChainId::Iptables(table.program.replace("ip6", "ip"));
        blockers.contains(&Blocker { manager: Manager::Iptables, chain })
    };
    let tables = firewall.iptables.iter().rev().filter(blocks);
    let changes = tables.flat_map(|table| insert_iptables(table, "FORWARD")).collect();
    ChangeSet { firewall: Manager::Iptables, changes, note: Some(RUNTIME_NOTE) }
}

/// Returns Stead's rules in the chains of other nftables tables, as (family, table and chain, handle).
fn own_nft_rules(firewall: &Firewall) -> impl Iterator<Item = (String, u64)> {
    let own = firewall.ruleset.rules.iter().filter(|rule| {
        // Some versions of nft also report the comments of iptables rules.
        rule.comment.as_deref() == Some(COMMENT)
            && !(rule.table == "filter"
                && firewall.iptables.iter().any(|t| t.program == format!("{}tables-nft", rule.family)))
    });
    own.map(|rule| (format!("{} {} {}", rule.family, rule.table, rule.chain), rule.handle))
}

/// Adds the rules now and, if nftables.service is in use, a drop-in that adds them whenever it loads its file.
fn allow_nftables(firewall: &Firewall, blockers: &[Blocker]) -> ChangeSet {
    let services = &firewall.services;
    let blocking: BTreeSet<String> = blockers
        .iter()
        .filter_map(|blocker| match &blocker.chain {
            ChainId::Nft(id) if blocker.manager == Manager::Nftables => Some(id.join(" ")),
            _ => None,
        })
        .collect();
    let inserts = |chain: &String| NFT_RULES.map(|rule| format!("insert rule {chain} {rule}"));
    let mut changes = Vec::new();
    if services.nftables_is_active && !blocking.is_empty() {
        let all: BTreeSet<String> =
            own_nft_rules(firewall).map(|(chain, _)| chain).chain(blocking.clone()).collect();
        let mut drop_in = format!("# {ORIGIN}\n[Service]\n");
        for key in ["ExecStartPost", "ExecReload"] {
            // The leading `-` lets the service start even if the chain no longer exists.
            drop_in.extend(all.iter().map(|chain| format!("{key}=-nft '{}'\n", inserts(chain).join("; "))));
        }
        changes.extend(with_daemon_reload(services.write(NFTABLES_DROP_IN, drop_in)));
    }
    let commands = blocking.iter().flat_map(inserts);
    changes.extend(commands.map(|command| Change::Run { command: vec!["nft".into(), command] }));
    ChangeSet {
        firewall: Manager::Nftables,
        changes,
        note: (!services.nftables_is_active).then_some(RUNTIME_NOTE),
    }
}

pub(super) fn revoke(firewall: &Firewall) -> Vec<ChangeSet> {
    let services = &firewall.services;
    let reload = has_loaded_policy(firewall).then(|| Change::run("firewall-cmd --reload"));
    let note = reload.is_some().then_some(RELOAD_NOTE);
    let firewalld = [services.remove(POLICY_FILE), services.remove(ZONE_FILE), reload];
    let ufw = services.has_ufw_rule.then(|| Change::run(&format!("ufw route delete {UFW_RULE}")));
    let docker =
        with_daemon_reload(services.remove(DOCKER_DROP_IN)).chain(delete_iptables(firewall, DOCKER_CHAIN));
    let nft_rules = own_nft_rules(firewall)
        .map(|(chain, handle)| Change::run(&format!("nft delete rule {chain} handle {handle}")));
    let nftables = with_daemon_reload(services.remove(NFTABLES_DROP_IN)).chain(nft_rules);
    let set = |firewall, changes| ChangeSet { firewall, changes, note: None };
    non_empty([
        ChangeSet { firewall: Manager::Firewalld, changes: firewalld.into_iter().flatten().collect(), note },
        set(Manager::Ufw, ufw.into_iter().collect()),
        set(Manager::Docker, docker.collect()),
        set(Manager::Iptables, delete_iptables(firewall, "FORWARD").collect()),
        set(Manager::Nftables, nftables.collect()),
    ])
}
