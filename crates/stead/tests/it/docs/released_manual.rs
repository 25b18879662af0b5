//! Checks that the command lines and files in the manual of 0.4.0 are still accepted. Remove one from `released_manual.txt`
//! only together with an upgrade step in the changelog.

use super::{command_lines::assert_commands_parse, markdown::Page, repository::assert_no_problems};

const NAME: &str = "released_manual.txt";
const MANUAL: &str = include_str!("released_manual.txt");

/// `kind` is the language of a code block.
fn parse(kind: &str, text: &str) -> Result<(), String> {
    let result = match kind {
        "sh" => Ok(()),
        "cluster" => stead_cluster_file::ClusterSpec::from_yaml(kind, text).map(drop),
        "recipe" => stead_spec::RecipeFile::parse(kind, text).map(drop),
        "scenario" => stead_core::parameters::Parameters::default()
            .substitute(kind, text)
            .and_then(|text| stead_scenario::Scenario::from_yaml(kind, &text))
            .map(drop),
        "pod" => stead_pod::file::PodFile::from_yaml(kind, text).map(drop),
        "policy" => stead_placement::Policy::from_yaml(kind, text).map(drop),
        "config" => stead_spec::config::Config::from_yaml(kind, text).map(drop),
        _ => return Err(format!("{kind} is not a kind of file")),
    };
    result.map_err(|error| error.to_string())
}

#[test]
fn what_the_released_manual_shows_is_accepted() {
    assert_commands_parse([(NAME.to_owned(), MANUAL.to_owned())]);
    let blocks = Page::parse(MANUAL).blocks;
    assert!(blocks.len() > 50 && parse("cluster", "node_count: 3").is_err());
    let problems = blocks.iter().filter_map(|block| {
        parse(&block.language, &block.text).err().map(|error| format!("{NAME}:{}: {error}", block.line))
    });
    assert_no_problems(&Vec::from_iter(problems));
}
