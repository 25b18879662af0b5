//! Extracts headings, links and code blocks from Markdown, and escapes text for it.

use pulldown_cmark::{BrokenLink, CodeBlockKind, Event, LinkType, Options, Parser, Tag, TagEnd};
use std::collections::BTreeSet;

#[derive(Debug, Default)]
pub struct Page {
    pub anchors: BTreeSet<String>,
    /// The targets of links and images, with their line numbers.
    pub links: Vec<(usize, String)>,
    /// The labels of `[text][label]` links that have no definition.
    pub undefined_labels: Vec<String>,
    pub blocks: Vec<CodeBlock>,
}

#[derive(Debug)]
pub struct CodeBlock {
    /// The line of the opening fence.
    pub line: usize,
    pub language: String,
    pub text: String,
    /// The contents of the HTML comments directly before the block.
    pub comments: Vec<String>,
}

impl Page {
    pub fn parse(source: &str) -> Self {
        let mut page = Self::default();
        let mut undefined = Vec::new();
        let on_broken_link = |link: BrokenLink<'_>| {
            undefined.extend((link.link_type == LinkType::Reference).then(|| link.reference.to_string()));
            None
        };
        let parser =
            Parser::new_with_broken_link_callback(source, Options::ENABLE_TABLES, Some(on_broken_link));
        let mut text = String::new();
        let mut comments = Vec::new();
        let mut language = String::new();
        for (event, range) in parser.into_offset_iter() {
            let line = || source[..range.start].matches('\n').count() + 1;
            match event {
                Event::Start(Tag::Link { link_type: LinkType::Email, .. }) => {}
                Event::Start(Tag::Link { dest_url, .. } | Tag::Image { dest_url, .. }) => {
                    page.links.push((line(), dest_url.to_string()));
                }
                Event::Start(Tag::Heading { .. } | Tag::Paragraph) => {
                    text.clear();
                    comments.clear();
                }
                Event::End(TagEnd::Heading(_)) => page.add_heading(&text),
                Event::Start(Tag::CodeBlock(kind)) => {
                    text.clear();
                    language = match kind {
                        CodeBlockKind::Fenced(info) => info.split(' ').next().unwrap_or_default().to_owned(),
                        CodeBlockKind::Indented => String::new(),
                    };
                }
                Event::End(TagEnd::CodeBlock) => page.blocks.push(CodeBlock {
                    line: line(),
                    language: language.clone(),
                    text: text.clone(),
                    comments: std::mem::take(&mut comments),
                }),
                Event::Text(part) | Event::Code(part) => text.push_str(&part),
                Event::Html(html) | Event::InlineHtml(html) => {
                    let comment = html.trim().strip_prefix("<!--").and_then(|rest| rest.strip_suffix("-->"));
                    comments.extend(comment.map(|comment| comment.trim().to_owned()));
                    page.anchors.extend(attributes(&html, &["id", "name"]));
                    let targets = attributes(&html, &["href", "src"]);
                    page.links.extend(targets.into_iter().map(|target| (line(), target)));
                }
                _ => {}
            }
        }
        page.undefined_labels = undefined;
        page
    }

    /// Adds a heading's anchor. Repeated headings get the suffixes `-1`, `-2` and so on.
    fn add_heading(&mut self, heading: &str) {
        let base = anchor(heading);
        let (mut name, mut count) = (base.clone(), 0);
        while !self.anchors.insert(name) {
            count += 1;
            name = format!("{base}-{count}");
        }
    }
}

fn attributes(html: &str, names: &[&str]) -> Vec<String> {
    let mut values = Vec::new();
    for name in names {
        let starts = format!(" {name}=\"");
        values
            .extend(html.split(&starts).skip(1).filter_map(|rest| Some(rest.split_once('"')?.0.to_owned())));
    }
    values
}

/// Returns the anchor that GitHub gives to a heading.
pub fn anchor(heading: &str) -> String {
    let kept = |c: &char| c.is_alphanumeric() || matches!(c, '-' | '_' | ' ');
    heading.to_lowercase().chars().filter(kept).collect::<String>().replace(' ', "-")
}

/// Escapes a paragraph of help text and joins its lines. Code spans in backticks stay code spans.
pub fn escape(text: &str) -> String {
    let mut escaped = String::new();
    let mut in_code = false;
    for c in text.split_whitespace().collect::<Vec<_>>().join(" ").chars() {
        in_code ^= c == '`';
        // GitHub reads `$` as the start of a formula and `~` as strikethrough.
        if !in_code && matches!(c, '\\' | '*' | '<' | '[' | '$' | '~') {
            escaped.push('\\');
        }
        escaped.push(c);
    }
    escaped
}

/// Like [`escape`], and ends the text with a full stop, which clap removes from help texts.
pub fn sentence(text: &str) -> String {
    let text = escape(text);
    if text.is_empty() || text.ends_with(['.', ':']) { text } else { text + "." }
}

/// Renders a table, with an empty line before it. Returns nothing if there are no rows.
pub fn table<const N: usize>(header: [&str; N], rows: &[[String; N]]) -> String {
    if rows.is_empty() {
        return String::new();
    }
    let mut table = format!("\n| {} |\n{}|\n", header.join(" | "), "|---".repeat(N));
    for row in rows {
        table += &format!("| {} |\n", row.each_ref().map(|cell| cell.replace('|', "\\|")).join(" | "));
    }
    table
}

#[test]
fn pages_are_read_as_a_forge_reads_them() {
    let page = Page::parse(
        "# The `a.b[]` key\n## Use\n## Use\n[x](a.md#b) ![y](y.png) <img src=\"z.png\"> `[no](code.md)` [z][gone]\n\n\
         <!-- retry -->\n```sh\n# Not a heading\n```\n",
    );
    assert_eq!(Vec::from_iter(&page.anchors), ["the-ab-key", "use", "use-1"]);
    assert_eq!(page.links, ["a.md#b", "y.png", "z.png"].map(|target| (4, target.to_owned())));
    assert_eq!(page.undefined_labels, ["gone"]);
    let block = &page.blocks[0];
    assert_eq!((block.line, &*block.language, &*block.text), (7, "sh", "# Not a heading\n"));
    assert_eq!(block.comments, ["retry"]);
}

#[test]
fn help_text_stays_text() {
    assert_eq!(sentence("Use <N> or\n *.yaml, not `<N>`"), "Use \\<N> or \\*.yaml, not `<N>`.");
    assert_eq!(table(["A"], &[["`x|y`".to_owned()]]), "\n| A |\n|---|\n| `x\\|y` |\n");
}
