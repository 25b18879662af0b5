//! Parses a kernel's `Kconfig` files to explain why an option could not be set.
//!
//! Does no I/O: the caller supplies the files. Only the parts of the language
//! (`Documentation/kbuild/kconfig-language.rst`) needed for error messages are implemented. The kernel's own tools
//! resolve the configuration.

use super::config::{Config, Setting};
use std::collections::BTreeMap;

/// Maximum nesting of `source` directives. The kernel uses fewer than ten levels.
const MAX_DEPTH: usize = 32;

/// The options that a kernel's Kconfig files define.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Options {
    known: BTreeMap<String, Vec<Definition>>,
    /// Maps an option to the options that `select` it.
    selected_by: BTreeMap<String, Vec<String>>,
}

/// One `config` entry. An option can have several.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
struct Definition {
    /// Whether the user can set the option. Options without a prompt are derived from others.
    has_prompt: bool,
    /// Whether the option is a member of a `choice` block.
    in_choice: bool,
    /// Expressions that must all be true for the option to be selectable.
    depends_on: Vec<String>,
}

/// An enclosing `if`, `menu` or `choice` block.
#[derive(Debug, Default)]
struct Block {
    is_choice: bool,
    depends_on: Vec<String>,
}

impl Options {
    /// Parses `Kconfig` and the files it sources. `read` returns a file's text, given its path in the kernel tree.
    pub fn read(read: &dyn Fn(&str) -> Option<String>) -> Self {
        let mut options = Self::default();
        options.file("Kconfig", read, &mut Vec::new(), 0);
        options
    }

    /// Returns whether the user can set the option. A configuration has no effect on options without a prompt.
    pub fn has_prompt(&self, name: &str) -> bool {
        self.known
            .get(name)
            .is_some_and(|definitions| definitions.iter().any(|definition| definition.has_prompt))
    }

    /// Returns whether the option is a member of a `choice` block.
    pub fn is_in_choice(&self, name: &str) -> bool {
        self.known
            .get(name)
            .is_some_and(|definitions| definitions.iter().any(|definition| definition.in_choice))
    }

    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.known.keys().map(String::as_str)
    }

    pub fn has(&self, name: &str) -> bool {
        self.known.contains_key(name)
    }

    /// Explains why an option does not have its requested value in the resolved `config`.
    pub fn reason(&self, name: &str, config: &Config) -> String {
        let Some(definitions) = self.known.get(name) else { return "this kernel has no such option".into() };
        if *config.get(name) != Setting::No {
            let by = self.selected_by.get(name).into_iter().flatten();
            let by: Vec<&str> = by.map(String::as_str).filter(|by| *config.get(by) != Setting::No).collect();
            return match by[..] {
                [] => "overridden by this kernel's Kconfig rules".into(),
                _ => format!("selected by {}", by.join(", ")),
            };
        }
        // If the option has several definitions, report the one with the fewest unmet dependencies.
        let unmet = |definition: &Definition| -> Vec<String> {
            let terms = definition.depends_on.iter().flat_map(|expression| conjuncts(expression));
            let mut terms: Vec<String> =
                terms.filter(|term| !evaluate(term, config)).map(str::to_owned).collect();
            terms.dedup();
            terms
        };
        match definitions.iter().filter(|definition| definition.has_prompt).map(unmet).min_by_key(Vec::len) {
            Some(terms) if !terms.is_empty() => format!("depends on {}", terms.join(" && ")),
            _ => "excluded by another option of the same choice".into(),
        }
    }

    fn file(
        &mut self,
        path: &str,
        read: &dyn Fn(&str) -> Option<String>,
        outer: &mut Vec<Block>,
        depth: usize,
    ) {
        let Some(text) = read(path).filter(|_| depth < MAX_DEPTH) else { return };
        let text = text.replace("\\\n", " ");
        let words = |text: &str| text.split_whitespace().collect::<Vec<_>>().join(" ");
        let (mut option, mut help): (Option<String>, Option<Option<usize>>) = (None, None);
        let blocks = outer.len();
        for line in text.lines() {
            if let Some(indent) = &mut help {
                let own = indentation(line);
                if line.trim().is_empty() || *indent.get_or_insert(own.max(1)) <= own {
                    continue;
                }
                help = None;
            }
            let line = line.split(" #").next().unwrap_or_default().trim();
            let (word, rest) = line.split_once(char::is_whitespace).unwrap_or((line, ""));
            let rest = words(rest);
            let rest = rest.as_str();
            match word {
                "help" | "---help---" => help = Some(None),
                "config" | "menuconfig" => {
                    let needs = outer.iter().flat_map(|block| block.depends_on.clone()).collect();
                    let in_choice = outer.last().is_some_and(|block| block.is_choice);
                    let definition = Definition { has_prompt: false, in_choice, depends_on: needs };
                    self.known.entry(rest.into()).or_default().push(definition);
                    option = Some(rest.to_owned());
                }
                "source" | "rsource" | "osource" => {
                    let path = rest.trim_matches('"').replace("$(SRCARCH)", "x86");
                    self.file(&path, read, outer, depth + 1);
                    option = None;
                }
                "if" | "menu" | "choice" => {
                    let needs = if word == "if" { vec![rest.to_owned()] } else { Vec::new() };
                    outer.push(Block { is_choice: word == "choice", depends_on: needs });
                    option = None;
                }
                "endif" | "endmenu" | "endchoice" => {
                    if outer.len() > blocks {
                        outer.pop();
                    }
                    option = None;
                }
                "comment" => option = Some(String::new()),
                "depends" | "visible" => {
                    let needs = rest.strip_prefix("on").or(rest.strip_prefix("if")).unwrap_or(rest).trim();
                    match &option {
                        Some(name) => self.last(name, |definition| definition.depends_on.push(needs.into())),
                        None => {
                            outer.last_mut().into_iter().for_each(|block| block.depends_on.push(needs.into()))
                        }
                    }
                }
                "select" => {
                    let to = rest.split_whitespace().next().unwrap_or_default().to_owned();
                    self.selected_by.entry(to).or_default().extend(option.clone());
                }
                "bool" | "tristate" | "string" | "int" | "hex" | "prompt"
                    if rest.starts_with(['"', '\'']) =>
                {
                    let condition = rest[1..]
                        .split_once(&rest[..1])
                        .and_then(|(_, rest)| rest.trim().strip_prefix("if "));
                    let name = option.clone().unwrap_or_default();
                    self.last(&name, |definition| {
                        definition.has_prompt = true;
                        definition.depends_on.extend(condition.map(str::to_owned));
                    });
                }
                _ => {}
            }
        }
        outer.truncate(blocks);
    }

    fn last(&mut self, name: &str, change: impl FnOnce(&mut Definition)) {
        if let Some(definition) = self.known.get_mut(name).and_then(|definitions| definitions.last_mut()) {
            change(definition);
        }
    }
}

/// Returns the width of a line's indentation, with tab stops every eight columns.
fn indentation(line: &str) -> usize {
    let blank = line.chars().take_while(|c| c.is_whitespace());
    blank.fold(0, |at, c| if c == '\t' { at / 8 * 8 + 8 } else { at + 1 })
}

/// Splits an expression at each `operator` that is outside parentheses.
fn split<'a>(expression: &'a str, operator: &str) -> Vec<&'a str> {
    let (mut parts, mut depth, mut from) = (Vec::new(), 0, 0);
    for (at, c) in expression.char_indices() {
        match c {
            '(' => depth += 1,
            ')' => depth -= 1,
            _ if depth == 0 && at >= from && expression[at..].starts_with(operator) => {
                parts.push(expression[from..at].trim());
                from = at + operator.len();
            }
            _ => {}
        }
    }
    parts.push(expression[from..].trim());
    parts
}

/// Splits an expression into terms that must all be true.
fn conjuncts(expression: &str) -> Vec<&str> {
    if split(expression, "||").len() > 1 { vec![expression] } else { split(expression, "&&") }
}

/// Evaluates an expression. Compiler probes count as true, because their results are already reflected in the
/// configuration.
fn evaluate(expression: &str, config: &Config) -> bool {
    let either = split(expression, "||");
    if either.len() > 1 {
        return either.into_iter().any(|part| evaluate(part, config));
    }
    let all = split(expression, "&&");
    if all.len() > 1 {
        return all.into_iter().all(|part| evaluate(part, config));
    }
    if let Some(negated) = expression.strip_prefix('!') {
        return !evaluate(negated.trim(), config);
    }
    if let Some(inner) = expression.strip_prefix('(').and_then(|rest| rest.strip_suffix(')')) {
        return evaluate(inner, config);
    }
    let value = |word: &str| match config.get(word.trim()) {
        Setting::No if !config.mentions(word.trim()) => word.trim().trim_matches('"').to_owned(),
        Setting::No => "n".to_owned(),
        set => set.to_string().trim_matches('"').to_owned(),
    };
    if let Some((one, other)) = expression.split_once("!=") {
        return value(one) != value(other);
    }
    if expression.contains(['<', '>', '$']) {
        return true;
    }
    if let Some((one, other)) = expression.split_once('=') {
        return value(one) == value(other);
    }
    expression == "y" || expression == "m" || *config.get(expression) != Setting::No
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn options() -> Options {
        let read = |path: &str| {
            let text = match path {
                "Kconfig" => {
                    "mainmenu \"Linux\"\nsource \"arch/$(SRCARCH)/Kconfig\"\nif NET\nsource \"net/Kconfig\"\nendif\n"
                }
                "arch/x86/Kconfig" => {
                    "config 64BIT\n\tbool \"64 bits\" if \"$(ARCH)\" = \"x86\"\n\thelp\n\t  Say Y.\n\n\t  config FAKE\n\t  depends on NOTHING\nconfig NET\n\tbool \"Network\"\n"
                }
                "net/Kconfig" => {
                    "menu \"Filter\"\n\tdepends on INET && (A || \\\n\t B)\nconfig NFT\n\ttristate \"nft\"\n\tdepends on !64BIT\n\tselect LIB if A\nconfig LIB\n\ttristate\nendmenu\nconfig OUT\n\tbool \"out\" if EXPERT\n"
                }
                _ => return None,
            };
            Some(text.to_owned())
        };
        Options::read(&read)
    }

    #[test]
    fn reason_names_the_unmet_dependencies() {
        let options = options();
        let reason = |name: &str, config: &str| options.reason(name, &Config::parse(config).unwrap());
        let net = "CONFIG_64BIT=y\nCONFIG_NET=y\n";
        assert_eq!(reason("NFT", net), "depends on INET && (A || B) && !64BIT");
        assert_eq!(reason("NFT", "CONFIG_INET=y\nCONFIG_B=m\n"), "depends on NET");
        assert_eq!(reason("OUT", net), "depends on EXPERT");
        assert_eq!(reason("OTHER", net), "this kernel has no such option");
        assert_eq!(reason("LIB", "CONFIG_LIB=y\nCONFIG_NFT=y\n"), "selected by NFT");
        assert!(!options.has("FAKE"), "FAKE appears only in help text");
        assert!(options.has_prompt("NFT") && !options.has_prompt("LIB"));
    }

    #[test]
    fn expressions_are_evaluated() {
        let config =
            Config::parse("CONFIG_A=y\nCONFIG_M=m\nCONFIG_S=\"x86\"\n# CONFIG_N is not set\n").unwrap();
        for yes in
            ["A", "A && M", "N || M", "!(N || B)", "M=m", "S = \"x86\"", "N=n", "A!=n", "$(success,true)"]
        {
            assert!(evaluate(yes, &config), "{yes}");
        }
        for no in ["N", "A && B", "!A", "M=y", "(A && N) || B"] {
            assert!(!evaluate(no, &config), "{no}");
        }
    }

    proptest! {
        #[test]
        fn arbitrary_text_does_not_panic(text in "(?s)([a-z\"&|!()=\\\\\n\t ]|config |if |depends on |help\n|select ){0,60}", name in "[a-z]{0,3}") {
            let options = Options::read(&|path| (path == "Kconfig").then(|| text.clone()));
            let _ = options.reason(&name, &Config::default());
        }
    }
}
