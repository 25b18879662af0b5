//! Quotes text for shell commands and sudoers rules.

use std::{borrow::Cow, path::Path};

/// Quotes text as a single POSIX shell word. Text that needs no quotes is returned unchanged.
pub(crate) fn shell_word(text: &str) -> String {
    // shlex rejects only NUL bytes. Those fail later anyway, because no command can take them as an argument.
    shlex::try_quote(text).map_or_else(|_| single_quoted(text), Cow::into_owned)
}

/// Quotes text even if it needs no quotes. The installed script stubs use this form, and they are compared byte for
/// byte.
pub(crate) fn single_quoted(text: &str) -> String {
    format!("'{}'", text.replace('\'', r"'\''"))
}

/// Escapes a command's path for sudoers(5). Returns `None` if it has wildcards or characters that cannot be escaped.
pub(crate) fn sudoers_path(path: &Path) -> Option<String> {
    let escape = |c: char| match c {
        ' ' | ',' | ':' | '=' | '#' => Some(format!("\\{c}")),
        c if c.is_alphanumeric() || "/._-+@~".contains(c) => Some(c.to_string()),
        _ => None,
    };
    path.to_str()?.chars().map(escape).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shell_reads_each_word_back_unchanged() {
        for text in ["node1", "", "a b", "it's", "$(echo x);`echo y`", "a\nb", "*"] {
            let script = format!("printf '[%s]' {}", shell_word(text));
            let output = std::process::Command::new("sh").args(["-c", &script]).output().unwrap();
            assert_eq!(String::from_utf8(output.stdout).unwrap(), format!("[{text}]"));
        }
    }

    #[test]
    fn a_path_cannot_add_to_a_sudoers_rule() {
        assert_eq!(sudoers_path("/opt/a b, ALL/stead".as_ref()).unwrap(), r"/opt/a\ b\,\ ALL/stead");
        for path in ["/opt/*/stead", "/opt/a\nALL ALL=ALL", "/opt/a\\"] {
            assert_eq!(sudoers_path(path.as_ref()), None, "{path}");
        }
    }
}
