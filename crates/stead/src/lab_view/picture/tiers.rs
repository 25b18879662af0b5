//! Divides a graph into tiers, such as spines, leaves and hosts, and orders each tier so that few edges cross.
//!
//! A vertex's tier is its distance from a set of roots. An edge therefore stays within a tier or joins adjacent ones.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet, VecDeque},
};

/// How often the tiers are sorted in each direction.
const SWEEPS: usize = 4;
/// A flat network with more nodes than this has them on both sides.
const MAX_ON_ONE_SIDE: usize = 6;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind<'a> {
    Host,
    Router { role: &'a str },
    Network,
}

/// An undirected graph. A vertex is an index into `kinds` and `neighbours`.
pub struct Graph<'a> {
    pub kinds: Vec<Kind<'a>>,
    pub edges: Vec<[usize; 2]>,
    pub neighbours: Vec<BTreeSet<usize>>,
}

impl<'a> Graph<'a> {
    pub fn new(kinds: Vec<Kind<'a>>, edges: Vec<[usize; 2]>) -> Self {
        let mut neighbours = vec![BTreeSet::new(); kinds.len()];
        for &[from, to] in &edges {
            neighbours[from].insert(to);
            neighbours[to].insert(from);
        }
        Self { kinds, edges, neighbours }
    }

    /// Returns the vertices of each tier, in the order in which they are drawn. No tier is empty.
    pub fn tiers(&self) -> Vec<Vec<usize>> {
        let mut tiers: Vec<Vec<usize>> = Vec::new();
        let mut remaining = BTreeSet::from_iter(0..self.kinds.len());
        while let Some(&first) = remaining.first() {
            let component = Vec::from_iter(self.distances(&[first]).into_keys());
            for (vertex, tier) in self.distances(&self.roots(&component)) {
                tiers.resize(tiers.len().max(tier + 1), Vec::new());
                tiers[tier].push(vertex);
                remaining.remove(&vertex);
            }
        }
        for _ in 0..SWEEPS {
            for tier in 1..tiers.len() {
                tiers[tier] = self.sorted(&tiers[tier], &tiers[tier - 1]);
            }
            for tier in (1..tiers.len()).rev() {
                tiers[tier - 1] = self.sorted(&tiers[tier - 1], &tiers[tier]);
            }
        }
        tiers
    }

    /// Returns the mean of the positions of a vertex's neighbours, or `None` if `positions` has none of them.
    pub fn barycentre(&self, vertex: usize, positions: &BTreeMap<usize, i64>) -> Option<i64> {
        let known = Vec::from_iter(self.neighbours[vertex].iter().filter_map(|other| positions.get(other)));
        known.iter().copied().sum::<i64>().checked_div(known.len() as i64)
    }

    /// Sorts a tier by its neighbours in an adjacent one. A vertex without any keeps its place.
    fn sorted(&self, tier: &[usize], adjacent: &[usize]) -> Vec<usize> {
        // The step keeps three decimals of a mean.
        let positions = BTreeMap::from_iter(adjacent.iter().copied().zip((0..).step_by(1000)));
        let key = |vertex: &usize| self.barycentre(*vertex, &positions);
        let mut movable = Vec::from_iter(tier.iter().copied().filter(|vertex| key(vertex).is_some()));
        movable.sort_by_cached_key(key);
        let mut movable = movable.into_iter();
        tier.iter().map(|vertex| key(vertex).and_then(|_| movable.next()).unwrap_or(*vertex)).collect()
    }

    /// Returns the number of edges from the nearest root to each reachable vertex.
    fn distances(&self, roots: &[usize]) -> BTreeMap<usize, usize> {
        let mut distances = BTreeMap::from_iter(roots.iter().map(|root| (*root, 0)));
        let mut queue = VecDeque::from_iter(roots.iter().copied());
        while let Some(vertex) = queue.pop_front() {
            let distance = distances[&vertex] + 1;
            for &next in &self.neighbours[vertex] {
                distances.entry(next).or_insert_with(|| {
                    queue.push_back(next);
                    distance
                });
            }
        }
        distances
    }

    /// Chooses the first tier of a connected component.
    fn roots(&self, component: &[usize]) -> Vec<usize> {
        let nodes = select(component, |vertex| self.kinds[vertex] != Kind::Network);
        let (hosts, routers): (Vec<usize>, Vec<usize>) =
            nodes.iter().partition(|node| self.kinds[**node] == Kind::Host);
        let is_flat = component.len() == nodes.len() + 1 && nodes.iter().all(|node| self.degree(*node) == 1);
        if is_flat && nodes.len() > MAX_ON_ONE_SIDE || self.is_mesh(component) {
            return nodes[..nodes.len().div_ceil(2)].to_vec();
        }
        if self.is_mesh(&routers) {
            return routers;
        }
        if let Some(core) = self.core_role(&routers, &hosts).or_else(|| self.spines(&routers)) {
            return core;
        }
        let end_of_chain = || routers.iter().min_by_key(|router| self.degree(**router));
        let first = *hosts.first().or_else(end_of_chain).unwrap_or(&component[0]);
        // A short chain or ring would be folded if it started with all peers.
        let is_chain_or_ring = nodes == component && nodes.iter().all(|node| self.degree(*node) <= 2);
        if is_chain_or_ring { vec![first] } else { self.peers(first, component) }
    }

    /// Returns the candidates that have the kind and the neighbours of a vertex, ignoring an edge between the two.
    fn peers(&self, vertex: usize, candidates: &[usize]) -> Vec<usize> {
        select(candidates, |other| {
            let mut different = self.neighbours[vertex].symmetric_difference(&self.neighbours[other]);
            self.kinds[other] == self.kinds[vertex] && different.all(|end| [vertex, other].contains(end))
        })
    }

    /// Returns whether four or more vertices all have an edge to each other.
    fn is_mesh(&self, vertices: &[usize]) -> bool {
        let reaches_all =
            |from: &usize| vertices.iter().all(|to| to == from || self.neighbours[*from].contains(to));
        vertices.len() >= 4 && vertices.iter().all(reaches_all)
    }

    /// If the routers have several roles, returns those of the role that is furthest from the hosts, or else smallest.
    fn core_role(&self, routers: &[usize], hosts: &[usize]) -> Option<Vec<usize>> {
        let mut roles: BTreeMap<&str, Vec<usize>> = BTreeMap::new();
        for &router in routers {
            if let Kind::Router { role } = self.kinds[router] {
                roles.entry(role).or_default().push(router);
            }
        }
        // With one router in each role, the roles are only names.
        if roles.len() < 2 || roles.len() == routers.len() {
            return None;
        }
        let distances = self.distances(hosts);
        roles.into_values().min_by_key(|members| {
            let distance = members.iter().filter_map(|member| distances.get(member)).min();
            (Reverse(distance), members.len(), members[0])
        })
    }

    /// Returns the spines, or the centre of a star: peers with an edge to every other router, and to nothing else.
    fn spines(&self, routers: &[usize]) -> Option<Vec<usize>> {
        let is_router = |vertex: &usize| matches!(self.kinds[*vertex], Kind::Router { .. });
        let hubs = select(routers, |hub| self.degree(hub) >= 3 && self.neighbours[hub].iter().all(is_router));
        let hub = hubs.into_iter().min_by_key(|hub| Reverse(self.degree(*hub)))?;
        let spines = self.peers(hub, routers);
        let is_in_fabric = |router: &usize| spines.contains(router) || self.neighbours[hub].contains(router);
        routers.iter().all(is_in_fabric).then_some(spines)
    }

    fn degree(&self, vertex: usize) -> usize {
        self.neighbours[vertex].len()
    }
}

fn select(vertices: &[usize], is_selected: impl Fn(usize) -> bool) -> Vec<usize> {
    vertices.iter().copied().filter(|vertex| is_selected(*vertex)).collect()
}
