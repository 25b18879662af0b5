//! Renders a cluster overview as a self-contained HTML page, without scripts or external resources.

use super::{balance, copies, quorum, ratio, share_text, shares};
use crate::hints::Hints;
use maud::{DOCTYPE, Html, html};
use std::collections::BTreeMap;
use stead_fleet::health::{
    Level,
    overview::{InstanceView, MemberView, Overview, PlanView},
};
use stead_placement::{load::Load, loss::Loss};

const STYLE: &str = include_str!("page.css");

pub fn text(overview: &Overview, hints: &Hints) -> String {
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
                title { (overview.name) ": " (health.verdict()) }
                style { (Html::from_already_escaped_const(STYLE)) }
            }
            body {
                header {
                    h1 { (overview.name) " " span class=(class(health.level)) { (health.verdict()) } }
                    p {
                        (overview.at.strftime("%F %T UTC"))
                        @if let Some(quorum) = quorum(health.quorum) { " · " (quorum) }
                    }
                }
                @if !health.problems.is_empty() {
                    ul.problems { @for problem in &health.problems { li class=(class(problem.level)) { (problem.sentence()) br; small { "Next: " (advice(&problem.next, hints)) } } } }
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
                (legend(overview))
                @if let Some(plan) = &overview.plan { (moves(plan, hints)) }
            }
        }
    };
    page.into_string()
}

/// Renders Stead's own advice, with its commands completed and shown as code. Names and the engine's messages must not
/// pass through here, because their backticks are not markup.
fn advice(text: &str, hints: &Hints) -> Html {
    let Some((before, quoted, after)) = split_at_command(text) else { return html! { (text) } };
    let command = hints.complete(quoted);
    html! { (before) code { (&command[1..command.len() - 1]) } (advice(after, hints)) }
}

/// Splits a text around its first command, which keeps its backticks. A backtick within a word is part of a name.
fn split_at_command(text: &str) -> Option<(&str, &str, &str)> {
    let mut backticks = text.match_indices('`').map(|(at, _)| at);
    let start = backticks.find(|at| *at == 0 || text[..*at].ends_with([' ', '(']))?;
    let ends_word = |end: &usize| *end == text.len() || text[*end..].starts_with([' ', ',', ';', '.', ')']);
    let end = backticks.map(|at| at + 1).find(ends_word)?;
    Some((&text[..start], &text[start..end], &text[end..]))
}

/// Explains the colours and borders. Without a plan, the page has no bars or instances.
fn legend(overview: &Overview) -> Html {
    let swatches = |entries: [(&str, &str); 3]| {
        html! { dd { @for (class, meaning) in entries { span.key { span class={ "swatch " (class) } {} (meaning) } } } }
    };
    html! {
        dl.legend aria-label="Legend" {
            dt { "Health" }
            (swatches([("well", "healthy"), ("warning", "warning or unknown"), ("critical", "critical")]))
            @if overview.plan.is_some() {
                dt { "Bars" }
                (swatches([("now", "now"), ("planned", "after the planned moves"), ("over", "over capacity")]))
                dt { "Instances" }
                dd { ul.instances { li.runs { "running" } li { "stopped" } li.runs.vm { "virtual machine" } li.runs.goes { "planned move → target" } } }
            }
        }
        @if overview.plan.is_some() {
            p.loss {
                "The bars show what the instances' limits commit, not what is in use. A member can be lost if the "
                "others have a quorum and room for its instances, but its local data is lost with it."
            }
        }
    }
}

fn class(level: Level) -> &'static str {
    match level {
        Level::Healthy => "well",
        Level::Unknown | Level::Warning => "warning",
        Level::Critical => "critical",
    }
}

fn card(overview: &Overview, member: &MemberView) -> Html {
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
fn loss(overview: &Overview, is_own: impl Fn(&Loss) -> bool) -> Html {
    let own = overview.health.inspection.losses.iter().find(|loss| is_own(&loss.instances));
    html! {
        @if let Some(loss) = own {
            p.loss { @if loss.can_be_lost { "Can be lost" } @else { "Cannot be lost: " (loss.reason()) } }
        }
    }
}

/// Renders the usage of one resource before and after the plan.
fn bars(load: &Load) -> Html {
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

fn chip(instance: &InstanceView) -> Html {
    let class = [("runs", instance.is_running), ("vm", instance.is_vm), ("goes", instance.target.is_some())];
    let class: Vec<&str> = class.into_iter().filter(|(_, is_so)| *is_so).map(|(class, _)| class).collect();
    let title = if instance.is_running { "running" } else { "stopped" };
    html! {
        li class=(class.join(" ")) title=(title) {
            (instance.id) @if let Some(to) = &instance.target { " → " (to.0) }
        }
    }
}

fn moves(plan: &PlanView, hints: &Hints) -> Html {
    html! {
        section.plan {
            h2 { "Balance" }
            p { (advice(&balance(plan), hints)) }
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

    #[test]
    fn commands_are_code_with_the_options_of_the_running_command() {
        let arguments = ["stead", "fleet", "status", "--socket", "/a` <b"].map(std::ffi::OsString::from);
        let page = text(&example(), &Hints::new(&arguments, None, crate::command));
        assert!(page.contains("run <code>stead fleet rebalance --socket '/a` &lt;b'</code>"), "{page}");
        assert_eq!(page.matches('`').count(), 1, "{page}");
    }

    #[test]
    fn names_and_messages_stay_text() {
        let mut overview = example();
        overview.name = "`lab` <i>".into();
        overview.health.problems[0].text = "reports `<script>`".into();
        overview.health.problems[0].next = "run `start a`b<u>`, or `stop` for a`b `c".into();
        let page = text(&overview, &Hints::default());
        for expected in [
            "<h1>`lab` &lt;i&gt;",
            "node4 reports `&lt;script&gt;`",
            "run <code>start a`b&lt;u&gt;</code>, or <code>stop</code> for a`b `c",
        ] {
            assert!(page.contains(expected), "{expected} in {page}");
        }
    }

    #[test]
    fn the_legend_explains_every_colour_of_the_style_sheet() {
        let page = text(&example(), &Hints::default());
        let selectors = STYLE.split('}').filter_map(|rule| rule.split_once(" { background: var("));
        let classes = selectors.filter(|(_, colour)| !colour.starts_with("--faint"));
        let classes = Vec::from_iter(classes.filter_map(|(selector, _)| selector.rsplit('.').next()));
        assert!(classes.len() >= 6, "{classes:?}");
        for class in classes {
            assert!(page.contains(&format!("\"swatch {class}\"")), "{class} is not in the legend");
        }
    }

    #[stead_test(files)]
    fn a_browser_shows_all_of_it() {
        let text = text(&example(), &Hints::default());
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
