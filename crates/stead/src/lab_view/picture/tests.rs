//! Checks the properties that make a picture readable, on common and on arbitrary topologies.

use super::{
    Picture,
    layout::{Layout, MAX_WIDTH, Point, Rect},
    tiers::{Graph, Kind},
};
use std::{collections::BTreeSet, fs, ops::RangeInclusive, path::Path};
use stead_cluster_file::{ClusterSpec, Topology};

fn parse(yaml: &str) -> Topology {
    Topology::from_spec(&ClusterSpec::from_yaml("lab.yaml", yaml).unwrap()).unwrap()
}

fn lab(keys: &str, links: &[String]) -> Topology {
    let links = links.join(", ");
    parse(&format!(
        "name: x\nimage: x\nengine: none\naddresses: ['10.1.{{net}}.{{index}}/24']\nlinks: [{links}]\n{keys}\n"
    ))
}

fn names(role: &str, numbers: RangeInclusive<usize>) -> Vec<String> {
    numbers.map(|number| format!("{role}{number}")).collect()
}

fn one_to_one(from: &[String], to: &[String]) -> Vec<String> {
    from.iter().zip(to).map(|(from, to)| format!("[{from}, {to}]")).collect()
}

/// Links each node to every node of the other list that sorts after it.
fn all_to_all(from: &[String], to: &[String]) -> Vec<String> {
    let pairs = from.iter().flat_map(|from| to.iter().map(move |to| (from, to)));
    pairs.filter(|(from, to)| from < to).map(|(from, to)| format!("[{from}, {to}]")).collect()
}

fn overlap(a: &Rect, b: &Rect) -> bool {
    a.origin.x < b.end().x && b.origin.x < a.end().x && a.origin.y < b.end().y && b.origin.y < a.end().y
}

/// Returns whether a line has some of the points on its left and some on its right.
fn separates([from, to]: [Point; 2], points: &[Point]) -> bool {
    let side = |p: &Point| (to.x - from.x) * (p.y - from.y) - (to.y - from.y) * (p.x - from.x);
    points.iter().any(|p| side(p) < 0) && points.iter().any(|p| side(p) > 0)
}

fn passes_through(line @ [from, to]: [Point; 2], rect: &Rect) -> bool {
    let bounds = Rect {
        origin: Point { x: from.x.min(to.x), y: from.y.min(to.y) },
        size: Point { x: (from.x - to.x).abs(), y: (from.y - to.y).abs() },
    };
    let corners =
        [rect.origin.x, rect.end().x].map(|x| [rect.origin.y, rect.end().y].map(|y| Point { x, y }));
    overlap(&bounds, rect) && separates(line, corners.as_flattened())
}

/// Returns the straight parts of all edges, each with the index of its edge.
fn lines(layout: &Layout) -> Vec<(usize, [Point; 2])> {
    let ends = layout.edges.iter().map(|halves| halves.map(|half| half.points)).enumerate();
    ends.flat_map(|(edge, [a, b])| [[a[0], a[1]], [a[1], b[1]], [b[1], b[0]]].map(|line| (edge, line)))
        .collect()
}

fn has_crossings(layout: &Layout) -> bool {
    let lines = lines(layout);
    lines.iter().any(|(_, a)| lines.iter().any(|(_, b)| separates(*a, b) && separates(*b, a)))
}

fn assert_nothing_is_covered(layout: &Layout, case: &str) {
    let mut rects = Vec::from_iter(layout.boxes.iter().map(|rect| (None, *rect)));
    for (edge, halves) in layout.edges.iter().enumerate() {
        rects.extend(halves.iter().filter_map(|half| Some((Some(edge), half.label?))));
    }
    let is_visible = |p: Point| (0..=layout.size.x).contains(&p.x) && (0..=layout.size.y).contains(&p.y);
    let lines = lines(layout);
    assert!(lines.iter().flat_map(|(_, line)| *line).all(is_visible), "{case}: a line is cut off");
    for (index, (owner, rect)) in rects.iter().enumerate() {
        assert!(is_visible(rect.origin) && is_visible(rect.end()), "{case}: {rect:?} is cut off");
        for (_, other) in &rects[..index] {
            assert!(!overlap(rect, other), "{case}: {rect:?} overlaps {other:?}");
        }
        for (edge, line) in &lines {
            assert!(
                *owner == Some(*edge) || !passes_through(*line, rect),
                "{case}: {line:?} crosses {rect:?}"
            );
        }
    }
}

/// Draws a topology, and checks what holds for every common one.
fn readable(topology: &Topology) -> Picture<'_> {
    let picture = Picture::new(topology);
    let layout = &picture.layout;
    assert_nothing_is_covered(layout, &picture.text());
    assert!(layout.size.x <= MAX_WIDTH, "{:?} for {topology}", layout.size);
    assert_eq!(picture.svg().into_string().matches("<polyline").count(), picture.wires.len());
    for wire in &picture.wires {
        let start = layout.edges[wire.edge][wire.half.unwrap_or(0)].points[0];
        let around = Rect { origin: Point { x: start.x - 1, y: start.y - 1 }, size: Point { x: 2, y: 2 } };
        assert!(overlap(&around, &layout.boxes[wire.group]), "{:?} misses its box", picture.names(wire));
    }
    picture
}

/// Checks that each list of nodes is one column or one row, and that these follow each other.
fn assert_tiers(picture: &Picture<'_>, tiers: &[&[String]]) {
    let is_tiered = |axis: fn(Point) -> i64| {
        let positions = Vec::from_iter(tiers.iter().map(|tier| {
            let boxes = picture.groups.iter().zip(&picture.layout.boxes);
            let own = boxes.filter(|(group, _)| tier.contains(&group.name()));
            BTreeSet::from_iter(own.map(|(_, rect)| axis(rect.origin)))
        }));
        positions.iter().all(|tier| tier.len() == 1) && positions.is_sorted_by(|a, b| a < b)
    };
    assert!(is_tiered(|p| p.x) || is_tiered(|p| p.y), "{tiers:?} in {}", picture.text());
}

#[test]
fn spines_leaves_and_hosts_are_tiers() {
    for (spines, leaves, hosts, forwards) in
        [(2, 2, 2, true), (2, 4, 4, false), (4, 6, 5, true), (4, 12, 12, true)]
    {
        let keys = format!(
            "nodes: {{node: {hosts}, leaf: {leaves}, spine: {spines}}}\n\
             roles: {{leaf: {{forwards: {forwards}}}, spine: {{forwards: {forwards}}}}}"
        );
        let spines = names("spine", 1..=spines);
        let leaves = names("leaf", 1..=leaves);
        let hosts = names("node", 1..=hosts);
        let peer_link = vec!["[leaf1, leaf2]".to_owned()];
        let topology =
            lab(&keys, &[all_to_all(&leaves, &spines), one_to_one(&leaves, &hosts), peer_link].concat());
        assert_tiers(&readable(&topology), &[&spines, &leaves, &hosts]);
    }
}

#[test]
fn spines_are_recognised_without_a_role_of_their_own() {
    let spines = names("router", 5..=6);
    let leaves = names("router", 1..=4);
    let hosts = names("node", 1..=3);
    let links = [all_to_all(&leaves, &spines), one_to_one(&leaves, &hosts)].concat();
    assert_tiers(&readable(&lab("nodes: {node: 3, router: 6}", &links)), &[&spines, &leaves, &hosts]);
}

#[test]
fn a_chain_is_straight_and_a_ring_has_no_crossings() {
    for count in 3..=12 {
        let keys = format!("nodes: {{router: {count}}}");
        let routers = names("router", 1..=count);
        let mut links = one_to_one(&routers, &routers[1..]);
        let boxes = readable(&lab(&keys, &links)).layout.boxes;
        let centres = Vec::from_iter(boxes.iter().map(Rect::centre));
        let is_row = centres.is_sorted_by(|a, b| a.x < b.x && a.y == b.y);
        assert!(is_row || centres.is_sorted_by(|a, b| a.x == b.x && a.y < b.y), "{centres:?}");
        links.push(format!("[router{count}, router1]"));
        assert!(!has_crossings(&readable(&lab(&keys, &links)).layout), "a ring of {count}");
    }
}

#[test]
fn a_mesh_has_a_line_and_no_box_for_each_link() {
    for count in 4..=8 {
        let routers = names("router", 1..=count);
        let links = all_to_all(&routers, &routers);
        let layout = readable(&lab(&format!("nodes: {{router: {count}}}"), &links)).layout;
        assert_eq!((layout.boxes.len(), layout.edges.len()), (count, links.len()));
        let hosts = names("node", 1..=count);
        let keys = format!("nodes: {{node: {count}, router: {count}}}");
        assert_tiers(
            &readable(&lab(&keys, &[links, one_to_one(&routers, &hosts)].concat())),
            &[&routers, &hosts],
        );
    }
}

#[test]
fn a_flat_network_fits_in_a_window() {
    for count in 1..=24 {
        let layout = readable(&lab(&format!("nodes: {count}"), &[])).layout;
        assert!(layout.size.y < 800 && !has_crossings(&layout), "{count} nodes");
    }
}

#[test]
fn the_examples_are_readable() {
    for file in fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("../../examples/labs")).unwrap() {
        let path = file.unwrap().path();
        if path.is_file() {
            readable(&parse(&fs::read_to_string(path).unwrap()));
        }
    }
}

#[test]
fn linked_peers_share_a_tier() {
    let multilan = parse(include_str!("../../../../../examples/labs/multilan.yaml"));
    let picture = readable(&multilan);
    assert_tiers(&picture, &[&names("node", 1..=2), &names("router", 1..=1)]);
    assert!(!has_crossings(&picture.layout));
}

#[test]
fn nothing_is_covered_in_any_graph_of_five_vertices() {
    let router = Kind::Router { role: "router" };
    let kinds = [router, Kind::Host, router, router, Kind::Network];
    let pairs = Vec::from_iter((0..5).flat_map(|to| (0..to).map(move |from| [from, to])));
    for subset in 0..1_u32 << pairs.len() {
        let mut edges =
            Vec::from_iter((0..pairs.len()).filter(|bit| subset & (1 << bit) != 0).map(|bit| pairs[bit]));
        // A parallel link.
        edges.extend(edges.first().copied());
        let graph = Graph::new(kinds.to_vec(), edges);
        // The larger widths turn many of the pictures by 90 degrees.
        for widths in [[100, 150, 101, 100, 120], [700, 100, 533, 600, 90]] {
            let layout = Layout::new(&graph, &widths.map(|x| Point { x, y: 46 }), Point { x: 133, y: 30 });
            assert_nothing_is_covered(&layout, &format!("{:?} {widths:?}", graph.edges));
        }
    }
}

#[test]
fn a_small_lab_shows_each_router_with_its_addresses() {
    let xnet = parse(include_str!("../../../../../examples/labs/xnet.yaml"));
    let svg = Picture::new(&xnet).svg().into_string();
    for node in xnet.nodes.iter().filter(|node| node.forwards) {
        let (nic, name) = (&node.nics[2], &node.name);
        assert!(svg.contains(&format!(">{name}<")), "{svg}");
        assert!(svg.contains(&format!(">{} {}<", nic.name, nic.addresses[0].addr())), "{svg}");
    }
}

#[test]
fn hundreds_of_equal_nodes_are_one_box() {
    let many = parse(
        "name: many\nimage: x\nnodes: {node: 500, router: 20}\nroles: {router: {first: 1001}}\n\
             networks:\n- {name: lan}\n- {name: inside}\naddresses: ['10.9{net}.0.{index}/16']\n",
    );
    let picture = Picture::new(&many);
    assert_eq!((picture.groups.len(), picture.wires.len()), (2, 2));
    assert_eq!(picture.names(&picture.wires[0]).len(), 500);
    assert!(picture.svg().into_string().contains("node1 … node500"));
}
