//! The `#[stead_test]` attribute. `stead_testkit::needs` documents its arguments and re-exports it.

use proc_macro::{Delimiter, Group, TokenStream, TokenTree};

/// Declares a test, its requirements, and the test run (such as `long`) that it belongs to.
///
/// `#[stead_test(engine, programs("incus"), long)] fn name() { .. }` expands to an ignored `#[test]` that passes its
/// body and `Needs::engine().programs(&["incus"]).long()` to `stead_testkit::needs::run`. An `async fn` runs on a
/// single-threaded Tokio runtime.
#[proc_macro_attribute]
pub fn stead_test(arguments: TokenStream, item: TokenStream) -> TokenStream {
    let mut signature: Vec<TokenTree> = item.into_iter().collect();
    let Some(body @ TokenTree::Group(_)) = signature.pop() else {
        return code("compile_error!(\"#[stead_test] applies to a function\");");
    };
    let length = signature.len();
    signature.retain(|token| !matches!(token, TokenTree::Ident(word) if word.to_string() == "async"));
    let is_async = signature.len() < length;

    let mut call = needs(arguments);
    call.extend(code(", ||"));
    if is_async {
        call.extend(code(
            "::tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on",
        ));
        call.extend([group(Delimiter::Parenthesis, code("async").into_iter().chain([body]).collect())]);
    } else {
        call.extend([body]);
    }
    let mut run = code("::stead_testkit::needs::run");
    run.extend([group(Delimiter::Parenthesis, call)]);

    let mut test = code("#[test] #[ignore = \"has requirements: run it with `cargo xtask test`\"]");
    test.extend(signature);
    test.extend([group(Delimiter::Brace, run)]);
    test
}

/// Turns `engine, programs("a", "b"), long` into `Needs::engine().programs(&["a", "b"]).long()`.
fn needs(arguments: TokenStream) -> TokenStream {
    let tokens: Vec<TokenTree> = arguments.into_iter().collect();
    let is_comma = |token: &TokenTree| matches!(token, TokenTree::Punct(punct) if punct.as_char() == ',');
    let mut chain = code("::stead_testkit::needs::Needs");
    for (index, argument) in tokens.split(is_comma).filter(|argument| !argument.is_empty()).enumerate() {
        let mut list = TokenStream::new();
        if let Some(TokenTree::Group(values)) = argument.get(1) {
            list = code("&");
            let mut values = values.stream();
            if argument[0].to_string() == "uses" {
                values = values.into_iter().flat_map(qualified).collect();
            }
            list.extend([group(Delimiter::Bracket, values)]);
        }
        chain.extend(code(if index == 0 { "::" } else { "." }));
        chain.extend([argument[0].clone(), group(Delimiter::Parenthesis, list)]);
    }
    chain
}

/// Turns the bare name of a resource into its path.
fn qualified(token: TokenTree) -> TokenStream {
    let is_name = matches!(token, TokenTree::Ident(_));
    code(if is_name { "::stead_testkit::resource::Resource::" } else { "" })
        .into_iter()
        .chain([token])
        .collect()
}

fn code(source: &str) -> TokenStream {
    source.parse().expect("valid Rust tokens")
}

fn group(delimiter: Delimiter, content: TokenStream) -> TokenTree {
    Group::new(delimiter, content).into()
}
