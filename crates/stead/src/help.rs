//! Groups the commands of `stead --help` under headings, which clap cannot do.

use clap::{Command, builder::StyledStr};
use std::fmt::Write;

/// The first command of each group, and the group's heading. A group contains all commands up to the start of the next
/// group, in the order in which the subcommands are declared.
const GROUPS: [(&str, &str); 7] = [
    ("create", "Getting started"),
    ("init", "Manage clusters"),
    ("exec", "Work with nodes"),
    ("test", "Inject faults and inspect networks"),
    ("image", "Build images and run them without a cluster"),
    ("fleet", "Operate existing Incus and LXD clusters"),
    ("tool", "Other"),
];

/// Adds a help template that lists the subcommands in groups. `command` is the top-level command, and clap must already
/// have built it.
pub fn with_groups(command: Command) -> Command {
    let (header, literal) = (*command.get_styles().get_header(), *command.get_styles().get_literal());
    // The options already list `--help`.
    let visible = || {
        command
            .get_subcommands()
            .filter(|subcommand| !subcommand.is_hide_set() && subcommand.get_name() != "help")
    };
    let width = visible().map(|subcommand| subcommand.get_name().len()).max().unwrap_or_default();
    let mut template = StyledStr::from("{about-with-newline}\n{usage-heading} {usage}\n");
    for subcommand in visible() {
        let name = subcommand.get_name();
        if let Some((_, heading)) = GROUPS.iter().find(|(first, _)| *first == name) {
            let _ = writeln!(template, "\n{header}{heading}:{header:#}");
        }
        let about = subcommand.get_about().map(ToString::to_string).unwrap_or_default();
        let _ = writeln!(template, "  {literal}{name:<width$}{literal:#}  {about}");
    }
    let _ = write!(template, "\n{header}Options:{header:#}\n{{options}}");
    command.help_template(template)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_heading_appears_and_every_command_fits_on_a_line() {
        let mut command = crate::command();
        command.build();
        let help = with_groups(command).render_help().to_string();
        let (commands, _) = help.split_once("\nOptions:").unwrap();
        for (first, heading) in GROUPS {
            assert!(commands.contains(&format!("\n{heading}:\n  {first} ")), "{help}");
        }
        assert_eq!(commands.lines().find(|line| line.chars().count() > 100), None);
    }
}
