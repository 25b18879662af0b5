//! Checks that the messages in the headings of docs/troubleshooting.md still exist in the source.

use super::repository::{assert_no_problems, files, read};

/// Returns the lines of shipped code that contain a string. Continued strings are joined into one line.
fn source_lines() -> Vec<String> {
    let is_shipped = |path: &String| {
        let is_test = path.contains("/tests") || path.contains("stead-testkit");
        path.starts_with("crates/") && path.ends_with(".rs") && !is_test
    };
    let mut lines = Vec::new();
    for text in files().into_iter().filter(is_shipped).map(|path| read(&path)) {
        let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
        let code: String = code.split("\\\n").map(str::trim_start).collect();
        let strings = code.lines().filter(|line| line.contains('"') && !line.trim_start().starts_with("//"));
        lines.extend(strings.map(|line| line.replace("\\\"", "\"")));
    }
    lines
}

/// Returns whether `line` has the fixed parts of `message`, in order. The variable parts look like `<name>`.
fn contains_message(mut line: &str, message: &str) -> bool {
    message
        .split(['<', '>'])
        .step_by(2)
        .all(|part| line.split_once(part).map(|(_, rest)| line = rest).is_some())
}

#[test]
fn quoted_messages_exist_in_the_source() {
    let lines = source_lines();
    let page = read("docs/troubleshooting.md");
    let messages: Vec<&str> =
        page.lines().filter_map(|line| line.strip_prefix("### `")?.strip_suffix('`')).collect();
    assert!(messages.len() > 20, "only {} messages were found", messages.len());
    let missing = messages.iter().filter(|message| !lines.iter().any(|line| contains_message(line, message)));
    assert_no_problems(
        &missing.map(|message| format!("no longer in the source: {message}")).collect::<Vec<_>>(),
    );
}

#[test]
fn reworded_messages_are_found() {
    let line = r#"#[error("cluster {0} is not up")]"#;
    assert!(contains_message(line, "cluster <name> is not up"));
    assert!(!contains_message(line, "cluster <name> is not running"));
    assert!(!contains_message(line, "is not up <name> cluster"));
}
