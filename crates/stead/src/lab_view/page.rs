//! The live page of `graph --serve`: a single HTML file that updates itself from server-sent events.

use super::picture::Picture;
use crate::output::size;
use maud::{DOCTYPE, Html, html};
use serde::Serialize;
use std::collections::BTreeMap;

/// The script that applies server-sent events to the page. Each event maps element IDs to their new text and CSS class.
const SCRIPT: &str = r#"
const events = new EventSource("events");
events.onmessage = event => {
  for (const [id, [text, name]] of Object.entries(JSON.parse(event.data))) {
    const shown = document.getElementById(id);
    if (!shown) continue;
    shown.setAttribute("class", name);
    if (!id.startsWith("w")) (shown.querySelector("text:last-of-type") ?? shown).textContent = text;
  }
};
events.onerror = () => { document.getElementById("state").textContent = "stead has exited"; };
const picture = document.querySelector("svg");
const zoom = factor => {
  picture.style.width = factor ? `${picture.getBoundingClientRect().width * factor}px` : "";
  picture.style.maxWidth = factor ? "none" : "";
};
for (const button of document.querySelectorAll("button")) button.onclick = () => zoom(Number(button.value));
"#;
const STYLE: &str = "body { font: 15px/1.45 system-ui, sans-serif; margin: 1.5rem } h1 { font-size: 1.4rem; margin: 0 } #state { color: #777 } \
    #partitions, #faults { color: #c0392b } main { overflow: auto } svg { max-width: 100%; height: auto } button { margin: 0 .3rem .5rem 0 }";

/// The current state of a lab, keyed by link and node name.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct LabState {
    /// Bytes per second on each link, in both directions combined.
    pub rates: BTreeMap<String, u64>,
    /// The active faults of each link.
    pub faults: BTreeMap<String, String>,
    /// The running nodes.
    pub running: Vec<String>,
    /// The active partitions, as `stead net status` prints them.
    pub partitions: Vec<String>,
}

/// The text and CSS class of an element.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Element(String, String);

/// Renders the page.
pub fn text(name: &str, picture: &Picture<'_>) -> String {
    let page = html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                title { (name) }
                style { (Html::from_already_escaped_const(STYLE)) }
            }
            body {
                h1 { (name) }
                p #state {}
                p #partitions {}
                button value="1.25" { "Zoom in" }
                button value="0.8" { "Zoom out" }
                button value="0" { "Fit" }
                main { (picture.svg()) }
                p #faults {}
                script { (Html::from_already_escaped_const(SCRIPT)) }
            }
        }
    };
    page.into_string()
}

/// Returns the text and CSS class of each element, by ID.
pub fn elements(picture: &Picture<'_>, seen: &LabState) -> BTreeMap<String, Element> {
    let mut shown = BTreeMap::new();
    for (at, wire) in picture.wires.iter().enumerate() {
        let names = picture.names(wire);
        let rate: u64 = names.iter().filter_map(|name| seen.rates.get(name)).sum();
        let faults: Vec<&String> = names.iter().filter_map(|name| seen.faults.get(name)).collect();
        let (text, class) = match faults[..] {
            [] if rate < 1000 => (wire.idle_text().to_owned(), "idle"),
            [] => (format!("{}/s", size(rate)), "busy"),
            [one] => (one.clone(), "bad"),
            _ => (format!("{} with faults", faults.len()), "bad"),
        };
        shown.insert(format!("w{at}"), Element(String::new(), format!("wire {class}")));
        shown.insert(format!("l{at}"), Element(picture.fit(&text), format!("label {class}")));
    }
    let mut total_running = 0;
    for (at, group) in picture.groups.iter().enumerate() {
        let running =
            group.nodes.iter().filter(|place| seen.running.iter().any(|r| r == place.name.as_str()));
        let running = running.count();
        let nodes = group.nodes.len();
        total_running += running;
        let kind = if group.nodes[0].forwards { "nodes forwards" } else { "nodes" };
        let state = if running < nodes { " unwell" } else { "" };
        let text = match (running, nodes) {
            (running, nodes) if running == nodes => group.nodes[0].role.to_string(),
            (_, 1) => "not running".to_owned(),
            (running, nodes) => format!("{running} of {nodes} running"),
        };
        shown.insert(format!("g{at}"), Element(text, format!("{kind}{state}")));
    }
    let all: usize = picture.groups.iter().map(|group| group.nodes.len()).sum();
    shown.insert(
        "state".to_owned(),
        Element(format!("{total_running} of {all} nodes running"), String::new()),
    );
    shown.insert("partitions".to_owned(), Element(seen.partitions.join("; "), String::new()));
    // A label may be too short for a link's faults.
    let faults = Vec::from_iter(seen.faults.iter().map(|(link, faults)| format!("{link}: {faults}")));
    shown.insert("faults".to_owned(), Element(faults.join("; "), String::new()));
    shown
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{fs, process::Command};
    use stead_cluster_file::{ClusterSpec, Topology};

    use stead_testkit::{skip::require_programs, stead_test};

    const LAB: &str = include_str!("../../../../examples/labs/diamond.yaml");

    #[stead_test(files)]
    fn browser_applies_events() {
        let long_names = LAB.replace("tester", "load-generator-in-the-western-data-centre");
        let topology = Topology::from_spec(&ClusterSpec::from_yaml("lab", &long_names).unwrap()).unwrap();
        let picture = Picture::new(&topology);
        let mut seen = LabState {
            running: topology.nodes.iter().map(|place| place.name.to_string()).collect(),
            partitions: vec!["a | b".to_owned()],
            ..LabState::default()
        };
        seen.running.retain(|name| name != "router4");
        seen.faults.insert("router1:eth2".to_owned(), "delay 20ms <b>, jitter 5ms, loss 1%".to_owned());
        seen.rates.insert("node1:eth1".to_owned(), 5 << 20);
        let event = serde_json::to_string(&elements(&picture, &seen)).unwrap();
        let browser = "chromium-headless-shell";
        require_programs(&[browser]);
        // Send one event to the page, and make the page report the result in its title.
        let page = text("diamond", &picture).replace(
            r#"new EventSource("events")"#,
            &format!(
                "{{}}; setTimeout(() => {{ events.onmessage({{data: {}}}); report() }}, 0)",
                serde_json::json!(event)
            ),
        );
        let report = "<script>function report() {
            const cut = [...document.querySelectorAll('.nodes text, .network text')].filter(text => {
                const box = text.parentNode.querySelector('rect').getBBox(), own = text.getBBox();
                return own.x < box.x || own.x + own.width > box.x + box.width;
            });
            const boxes = [...document.querySelectorAll('.label, .nodes, .network')].map(e => e.getBBox());
            const overlap = (a, b) => a.x < b.x + b.width && b.x < a.x + a.width && a.y < b.y + b.height && b.y < a.y + a.height;
            cut.push(...boxes.filter(a => boxes.some(b => a !== b && overlap(a, b))));
            const of = name => [...document.querySelectorAll(name)].map(e => e.textContent).join(',');
            const before = picture.getBoundingClientRect().width;
            document.querySelector('button').click();
            const zoomed = (picture.getBoundingClientRect().width / before).toFixed(2);
            document.title = [of('.bad .state'), of('.unwell .name'), document.querySelectorAll('.busy polyline').length, cut.length, zoomed, of('#partitions'), of('#faults')].join('|');
        }</script>";
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("page.html");
        fs::write(&file, page.replace("<script>", &format!("{report}<script>"))).unwrap();
        let mut shell = Command::new(browser);
        shell.args(["--no-sandbox", "--disable-gpu", "--no-first-run", "--disable-background-networking"]);
        shell.args(["--virtual-time-budget=2000", "--dump-dom"]);
        shell.arg(format!("--user-data-dir={}", dir.path().join("profile").display()));
        let shown = String::from_utf8(shell.arg(&file).output().unwrap().stdout).unwrap();
        let title = shown.split_once("<title>").and_then(|(_, rest)| rest.split_once("</title>")).unwrap().0;
        assert_eq!(
            title,
            "delay 20ms &lt;b&gt;, ji…|router4|1|0|1.25|a | b|router1:eth2: delay 20ms &lt;b&gt;, jitter 5ms, loss 1%"
        );
    }
}
