//! Replaces `$NAME` and `${NAME:-default}`, as in the section "Interpolation" of the Compose Specification.

use stead_core::text::MAX_TEXT_BYTES;

/// How deeply defaults may contain further variables.
const MAX_DEPTH: usize = 16;

/// Gives values to variables.
pub(crate) trait Variables {
    fn get(&self, name: &str) -> Option<String>;
    /// Called for a variable without a value and a default, which becomes empty.
    fn report_unset(&self, name: &str);
}

pub(crate) fn interpolate(text: &str, variables: &dyn Variables) -> Result<String, String> {
    expand(text, variables, 0)
}

fn expand(mut text: &str, variables: &dyn Variables, depth: usize) -> Result<String, String> {
    if depth > MAX_DEPTH {
        return Err(format!("variables are nested more than {MAX_DEPTH} levels deep"));
    }
    let mut result = String::new();
    while let Some((before, after)) = text.split_once('$') {
        result += before;
        let (name, rest) = split_name(after);
        if let Some(braced) = after.strip_prefix('{') {
            let end = closing_brace(braced).ok_or("`${` has no `}`; write `$$` for a dollar sign")?;
            result += &expand_braces(&braced[..end], variables, depth)?;
            text = &braced[end + 1..];
        } else if name.is_empty() {
            result.push('$');
            text = after.strip_prefix('$').unwrap_or(after);
        } else {
            result += &value_or_empty(name, variables);
            text = rest;
        }
        if result.len() > MAX_TEXT_BYTES {
            return Err(format!("the value exceeds the limit of {MAX_TEXT_BYTES} bytes"));
        }
    }
    Ok(result + text)
}

/// `inner` is the text between the braces.
fn expand_braces(inner: &str, variables: &dyn Variables, depth: usize) -> Result<String, String> {
    let invalid = || format!("${{{inner}}} is not a valid variable; write `$$` for a dollar sign");
    let (name, modifier) = split_name(inner);
    if name.is_empty() {
        return Err(invalid());
    }
    if modifier.is_empty() {
        return Ok(value_or_empty(name, variables));
    }
    // After a colon, an empty value counts as none.
    let value = variables.get(name).filter(|value| !value.is_empty() || !modifier.starts_with(':'));
    let operation = modifier.strip_prefix(':').unwrap_or(modifier);
    let (operator, argument) = operation.split_at_checked(1).ok_or_else(invalid)?;
    match (operator, value) {
        ("-" | "?", Some(value)) => Ok(value),
        ("-", None) | ("+", Some(_)) => expand(argument, variables, depth + 1),
        ("+", None) => Ok(String::new()),
        ("?", None) => Err(format!("the variable {name} is required: {argument}")),
        _ => Err(invalid()),
    }
}

fn value_or_empty(name: &str, variables: &dyn Variables) -> String {
    variables.get(name).unwrap_or_else(|| {
        variables.report_unset(name);
        String::new()
    })
}

/// Returns the name at the start of `text`, which may be empty, and the rest.
fn split_name(text: &str) -> (&str, &str) {
    if text.starts_with(|char: char| char.is_ascii_digit()) {
        return ("", text);
    }
    let end = text.find(|char: char| !char.is_ascii_alphanumeric() && char != '_');
    text.split_at(end.unwrap_or(text.len()))
}

/// Returns the position of the brace that closes one before `text`.
fn closing_brace(text: &str) -> Option<usize> {
    let mut open = 1;
    text.bytes().position(|byte| {
        open += i32::from(byte == b'{') - i32::from(byte == b'}');
        open == 0
    })
}
