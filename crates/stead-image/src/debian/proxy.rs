//! Passes the host's apt proxy to builds, which otherwise ignore the host's apt configuration.
//!
//! The proxy is passed in environment variables, so that its password reaches neither a command line nor the image.

use crate::{tools, tools::APT_CONFIG};
use std::{collections::BTreeMap, env};
use stead_os::Program;

/// Adds the host's apt proxy to a program that runs apt. Variables that the user has set take precedence.
pub fn apply(program: Program) -> Program {
    let dump = APT_CONFIG.program().args(["dump", "--no-empty", "--format", "%f=%v%n", "Acquire"]);
    let config = tools::output(&dump).map(|output| output.text()).unwrap_or_default();
    let variables = variables(&config, |name| env::var(name).ok().filter(|value| !value.is_empty()));
    variables.into_iter().fold(program, |program, (name, value)| program.env(name, value))
}

fn variables(config: &str, inherited: impl Fn(&str) -> Option<String>) -> BTreeMap<&'static str, String> {
    let (mut variables, mut direct) = (BTreeMap::new(), Vec::new());
    for (key, value) in config.lines().filter_map(|line| line.split_once('=')) {
        let key = key.to_ascii_lowercase();
        match (&key.split("::").collect::<Vec<_>>()[..], value) {
            (["acquire", "http" | "https", "proxy", host], "DIRECT") => direct.push((*host).to_owned()),
            (_, "DIRECT" | "false") => {}
            (["acquire", "http", "proxy"], url) => drop(variables.insert("http_proxy", url.to_owned())),
            (["acquire", "https", "proxy"], url) => drop(variables.insert("https_proxy", url.to_owned())),
            _ => {}
        }
    }
    variables.retain(|name, _| inherited(name).is_none());
    if !variables.is_empty() && !direct.is_empty() {
        direct.extend(inherited("no_proxy"));
        variables.insert("no_proxy", direct.join(","));
    }
    variables
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn apt_settings_become_variables() {
        let config = "Acquire::HTTP::Proxy=http://p.test:3142/\nAcquire::http::Proxy::m.test=DIRECT\n\
            Acquire::https::Proxy=false\nAcquire::Retries=3\n";
        let expected = [("http_proxy", "http://p.test:3142/".to_owned()), ("no_proxy", "m.test".to_owned())];
        assert_eq!(variables(config, |_| None), expected.into());
        assert!(variables(config, |_| Some("mine".into())).is_empty());
    }
}
