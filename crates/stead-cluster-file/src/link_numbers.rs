//! Lets the links of an existing cluster keep the names and prefixes that they got from their position in the file.
//! Otherwise, adding or removing one link would renumber all later ones, and restart their nodes.

use super::{ClusterSpec, Network, lab};
use ipnet::{Ipv4Net, Ipv6Net};

/// The highest value of `{net}` that is tried. A file has fewer networks.
const MAX_NUMBER: usize = 4096;

type Prefixes = (Option<Ipv4Net>, Option<Ipv6Net>);

impl ClusterSpec {
    /// Gives each link that `old` also has its old number. A new link gets a free number, preferably its position.
    /// Changes nothing if the file's other settings rely on the positions.
    pub fn keep_link_numbers(&mut self, old: &Self) {
        let earlier = earlier_links(self, old);
        let mut kept = self.clone();
        keep_prefixes(&mut kept, &earlier);
        if !mentions_positional_name(self) {
            keep_names(&mut kept, &earlier);
        }
        if kept != *self && kept.check().is_ok() {
            *self = kept;
        }
    }
}

/// Returns, for each network of `new`, the link of `old` that it continues.
fn earlier_links<'a>(new: &ClusterSpec, old: &'a ClusterSpec) -> Vec<Option<&'a Network>> {
    let mut unmatched = Vec::from_iter(&old.networks);
    let mut earlier = Vec::new();
    for link in &new.networks {
        let is_same = |old: &&Network| {
            let has_name = if link.positional.name { is_numbered(&old.name) } else { old.name == link.name };
            has_name && old.nodes == link.nodes
        };
        earlier.push(unmatched.iter().position(is_same).map(|at| unmatched.remove(at)));
    }
    earlier
}

fn is_numbered(name: &str) -> bool {
    name.strip_prefix("link").is_some_and(|number| number.parse::<u32>().is_ok())
}

/// Returns whether a route, a fault or another setting names a link by its position.
fn mentions_positional_name(spec: &ClusterSpec) -> bool {
    let text = serde_json::json!(spec).to_string();
    let words = Vec::from_iter(text.split(|c: char| !c.is_ascii_alphanumeric()).filter(|w| is_numbered(w)));
    let is_mentioned = |link: &Network| words.iter().filter(|word| **word == link.name).count() > 1;
    spec.networks.iter().any(|link| link.positional.name && is_mentioned(link))
}

fn keep_prefixes(spec: &mut ClusterSpec, earlier: &[Option<&Network>]) {
    let of = |network: &Network| (network.ipv4, network.ipv6);
    let is_positional = |network: &Network| network.positional.prefixes && of(network) != (None, None);
    let is_moved = |(link, old): (&Network, &Option<&Network>)| {
        is_positional(link) && old.is_some_and(|old| of(old) != of(link))
    };
    if !spec.networks.iter().zip(earlier).any(is_moved) {
        return;
    }
    let all: Vec<Prefixes> =
        (0..MAX_NUMBER).map_while(|number| lab::prefixes(&spec.addresses, number).ok()).collect();
    let current = spec.networks.iter().map(|network| (of(network), is_positional(network))).collect();
    // A host without IPv6 has removed those prefixes from the old links.
    let continues = |new: &&Prefixes, old: Prefixes| **new == old || (new.0, None) == old;
    let old = earlier.iter().map(|old| old.and_then(|old| all.iter().find(|new| continues(new, of(old)))));
    let clashes = |a: &Prefixes, b: &Prefixes| a.0.is_some() && a.0 == b.0 || a.1.is_some() && a.1 == b.1;
    let chosen = choose(current, old.map(Option::<&Prefixes>::copied).collect(), &all, clashes);
    for (network, prefixes) in spec.networks.iter_mut().zip(chosen) {
        (network.ipv4, network.ipv6) = prefixes;
    }
}

fn keep_names(spec: &mut ClusterSpec, earlier: &[Option<&Network>]) {
    let all = Vec::from_iter((1..=spec.networks.len()).map(|number| format!("link{number}")));
    let current = spec.networks.iter().map(|link| (link.name.clone(), link.positional.name)).collect();
    let old = earlier.iter().map(|old| old.map(|old| old.name.clone())).collect();
    for (network, name) in spec.networks.iter_mut().zip(choose(current, old, &all, String::eq)) {
        network.name = name;
    }
}

/// Chooses a value for each network. `current` has its value, and whether that may change. One that may change gets
/// its `old` value, its current one, or one of `all`, whichever is the first to be free.
fn choose<T: Clone>(
    current: Vec<(T, bool)>,
    old: Vec<Option<T>>,
    all: &[T],
    clashes: impl Fn(&T, &T) -> bool,
) -> Vec<T> {
    let mut chosen: Vec<Option<T>> =
        current.iter().map(|(value, may_change)| (!may_change).then(|| value.clone())).collect();
    let mut offer = |candidates: &mut dyn Iterator<Item = (usize, &T)>| {
        for (at, value) in candidates {
            if chosen[at].is_none() && !chosen.iter().flatten().any(|other| clashes(other, value)) {
                chosen[at] = Some(value.clone());
            }
        }
    };
    offer(&mut old.iter().enumerate().filter_map(|(at, old)| Some((at, old.as_ref()?))));
    offer(&mut current.iter().map(|(value, _)| value).enumerate());
    offer(&mut (0..current.len()).flat_map(|at| all.iter().skip(1).chain(all.first()).map(move |v| (at, v))));
    chosen.into_iter().zip(current).map(|(chosen, (value, _))| chosen.unwrap_or(value)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lab(links: &str, rest: &str) -> ClusterSpec {
        let text = format!(
            "{{name: lab, image: base, nodes: {{router: 4}}, networks: [{{name: lan}}], \
             addresses: ['10.1.{{net}}.{{index}}/24'], links: [{links}], {rest}}}"
        );
        ClusterSpec::from_yaml("lab.yaml", &text).unwrap()
    }

    fn after(old: &ClusterSpec, mut new: ClusterSpec) -> (ClusterSpec, String) {
        new.keep_link_numbers(old);
        let links = new.networks[1..].iter().map(|link| format!("{} {}", link.name, link.ipv4.unwrap()));
        let text = Vec::from_iter(links).join(", ");
        (new, text)
    }

    #[test]
    fn links_keep_their_numbers_through_a_sequence_of_edits() {
        let [a, b, c] = ["[router1, router2]", "[router3, router4]", "[router2, router3]"];
        let mut spec = lab(&format!("{a}, {b}"), "");
        for (links, expected) in [
            (b.to_owned(), "link2 10.1.2.0/24"),
            (b.to_owned(), "link2 10.1.2.0/24"),
            (format!("{b}, {c}"), "link2 10.1.2.0/24, link3 10.1.1.0/24"),
            (format!("{a}, {c}, {b}"), "link1 10.1.3.0/24, link3 10.1.1.0/24, link2 10.1.2.0/24"),
        ] {
            let text;
            (spec, text) = after(&spec, lab(&links, ""));
            assert_eq!(text, expected, "{links}");
        }
    }

    #[test]
    fn explicit_settings_and_names_that_the_file_uses_are_not_changed() {
        let old = lab("[router1, router2], [router3, router4]", "");
        let pinned = lab("{between: [router3, router4], name: link1, ipv4: 10.1.1.0/24}", "");
        assert_eq!(after(&old, pinned).1, "link1 10.1.1.0/24");
        let named = lab("[router3, router4]", "faults: [{link: link1, down: true}]");
        assert_eq!(after(&old, named).1, "link1 10.1.2.0/24");
    }
}
