//! Renders a cluster overview as a self-contained HTML page, without scripts or external resources.

use super::{balance, copies, quorum, ratio, share_text, shares};
use maud::{DOCTYPE, Markup, PreEscaped, html};
use std::collections::BTreeMap;
use stead_fleet::health::{
    Level,
    overview::{InstanceView, MemberView, Overview, PlanView},
};
use stead_placement::{load::Load, loss::Loss};

const STYLE: &str = include_str!("page.css");

pub fn text(overview: &Overview) -> String {
    let health = &overview.health;
    let mut domains: BTreeMap<Option<&str>, Vec<&MemberView>> = BTreeMap::new();
    for member in &overview.members {
        domains.entry(member.domain.as_deref()).or_default().push(member);
    }
    let page = html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                title { (overview.name) ": " (health.level) }
                style { (PreEscaped(STYLE)) }
            }
            body {
                header {
                    h1 { (overview.name) " " span class=(class(health.level)) { (health.level) } }
                    p {
                        (overview.at.strftime("%F %T UTC"))
                        @if let Some(quorum) = quorum(health.quorum) { " · " (quorum) }
                    }
                }
                @if !health.problems.is_empty() {
                    ul.problems { @for problem in &health.problems { li class=(class(problem.level)) { (problem.sentence()) br; small { "Next: " (problem.next) } } } }
                }
                @for check in &health.inspection.not_checked { p { "Not checked: " (check) } }
                main {
                    @for (domain, members) in &domains {
                        section {
                            @if let Some(domain) = domain { h2 { (domain) } (loss(overview, |loss| loss.domain.as_deref() == Some(domain))) }
                            div.members { @for member in members { (card(overview, member)) } }
                        }
                    }
                }
                @if let Some(plan) = &overview.plan {
                    p.loss {
                        "The bars show what the instances' limits commit, not what is in use. A member can be lost if the "
                        "others have a quorum and room for its instances, but its local data is lost with it."
                    }
                    (moves(plan))
                }
            }
        }
    };
    page.into_string()
}

fn class(level: Level) -> &'static str {
    match level {
        Level::Healthy => "well",
        Level::Unknown | Level::Warning => "warning",
        Level::Critical => "critical",
    }
}

fn card(overview: &Overview, member: &MemberView) -> Markup {
    let worst = overview.problems_of(&member.name).map(|p| p.level).max().unwrap_or(Level::Healthy);
    html! {
        article {
            h3 { (member.name.0) " " span class=(class(worst)) { (member.state) } }
            (loss(overview, |loss| loss.domain.is_none() && loss.members.contains(&member.name)))
            @for load in &member.loads { (bars(load)) }
            @if !member.instances.is_empty() { ul.instances { @for instance in &member.instances { (chip(instance)) } } }
        }
    }
}

/// Says whether a member or a failure domain can be lost.
fn loss(overview: &Overview, is_own: impl Fn(&Loss) -> bool) -> Markup {
    let own = overview.health.inspection.losses.iter().find(|loss| is_own(&loss.instances));
    html! {
        @if let Some(loss) = own {
            p.loss { @if loss.can_be_lost { "Can be lost" } @else { "Cannot be lost: " (loss.reason()) } }
        }
    }
}

/// Renders the usage of one resource before and after the plan.
fn bars(load: &Load) -> Markup {
    let (now, planned) = shares(load);
    let amounts = format!("{} of {}", load.resource.show(load.now), load.resource.show(load.usable));
    let bar = |class: &str, percent: u64| {
        let full = if percent > 100 { " over" } else { "" };
        html! { div.bar { div class={ (class) (full) } style={ "width:" (percent.min(100)) "%" } {} } }
    };
    html! {
        div.load title=(amounts) {
            span.what { (load.resource) }
            div.bars { (bar("now", now)) @if now != planned { (bar("planned", planned)) } }
            span.share { (share_text(load).replace("->", "→")) }
        }
    }
}

fn chip(instance: &InstanceView) -> Markup {
    let class = [("runs", instance.is_running), ("vm", instance.is_vm), ("goes", instance.target.is_some())];
    let class: Vec<&str> = class.into_iter().filter(|(_, is_so)| *is_so).map(|(class, _)| class).collect();
    let title = if instance.is_running { "running" } else { "stopped" };
    html! {
        li class=(class.join(" ")) title=(title) {
            (instance.id) @if let Some(to) = &instance.target { " → " (to.0) }
        }
    }
}

fn moves(plan: &PlanView) -> Markup {
    html! {
        section.plan {
            h2 { "Balance" }
            p { (balance(plan)) }
            @if !plan.moves.is_empty() {
                table {
                    tr { th { "Instance" } th { "From" } th { "To" } th { "Copies" } th { "Imbalance" } th { "Why" } }
                    @for m in &plan.moves {
                        tr {
                            td { (m.instance) } td { (m.from.0) } td { (m.to.0) } td { (copies(m)) }
                            td { (ratio(m.imbalance_before_ppm)) " → " (ratio(m.imbalance_after_ppm)) }
                            td { (m.reasons.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")) }
                        }
                    }
                }
            }
            @if !plan.remarks.is_empty() { ul.problems { @for remark in &plan.remarks { li.warning { (remark) } } } }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{super::example, *};
    use std::{fs, process::Command};

    use stead_testkit::{skip::require_programs, stead_test};

    /// Writes three results into the page title: whether the page fits the window, the number of elements checked, and
    /// the elements that are clipped or have no height.
    const MEASURE: &str = "<script>
        const all = [...document.querySelectorAll('h1,h2,h3,.bar,.share,.what,li,td')];
        const bad = all.filter(e => e.scrollWidth > e.clientWidth + 1 && e.clientWidth || !e.getBoundingClientRect().height);
        document.title = [document.documentElement.scrollWidth <= innerWidth, all.length, bad.map(e => e.outerHTML)].join('|');
        </script>";

    #[stead_test(files)]
    fn a_browser_shows_all_of_it() {
        let text = text(&example());
        assert!(
            !text.contains("<b>") && !text.contains("http"),
            "names must be escaped and no external resource may be loaded"
        );
        let browser = "chromium-headless-shell";
        require_programs(&[browser]);
        let dir = tempfile::tempdir().unwrap();
        let page = dir.path().join("page.html");
        fs::write(&page, text + MEASURE).unwrap();
        for width in [400, 1400] {
            let mut shell = Command::new(browser);
            shell.args([
                "--no-sandbox",
                "--disable-gpu",
                "--disable-quic",
                "--no-first-run",
                "--disable-component-update",
            ]);
            shell.args(["--disable-background-networking", "--disable-sync", "--dump-dom"]);
            shell.arg(format!("--user-data-dir={}", dir.path().join("profile").display()));
            let shown = shell.arg(format!("--window-size={width},900")).arg(&page).output().unwrap();
            let dom = String::from_utf8(shown.stdout).unwrap();
            let title =
                dom.split_once("<title>").and_then(|(_, rest)| rest.split_once("</title>")).unwrap().0;
            let [fits, number, bad] = title.splitn(3, '|').collect::<Vec<_>>().try_into().unwrap();
            assert_eq!((fits, bad), ("true", ""), "at {width}: {title}");
            assert!(number.parse::<usize>().unwrap() > 40, "{title}");
        }
    }
}
