//! Requests for running commands in instances.

use super::instances::path;
use crate::{Feature, Request, types::Config};
use serde_json::json;

/// A command to run in an instance.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Command {
    /// The program and its arguments.
    pub argv: Vec<String>,
    /// Environment variables to set in addition to those configured on the instance.
    pub environment: Config,
    /// The user ID to run as.
    pub user: u32,
    /// The group ID to run as.
    pub group: u32,
    /// The working directory. Defaults to the user's home directory.
    pub directory: Option<String>,
    /// The terminal size as (columns, rows), or `None` to use pipes.
    pub terminal: Option<(u16, u16)>,
}

impl Command {
    /// Creates a command that runs as root, without a terminal.
    pub fn new<S: Into<String>>(argv: impl IntoIterator<Item = S>) -> Self {
        Self { argv: argv.into_iter().map(Into::into).collect(), ..Self::default() }
    }
}

/// Starts a command. The server runs the command once the client has connected to the operation's WebSockets.
pub fn begin(project: &str, name: &str, command: &Command) -> Request {
    let (width, height) = command.terminal.unwrap_or_default();
    let request = Request::post(
        path(name, "/exec"),
        &json!({
            "command": command.argv,
            "wait-for-websocket": true,
            "interactive": command.terminal.is_some(),
            "environment": command.environment,
            "width": width,
            "height": height,
            "user": command.user,
            "group": command.group,
            "cwd": command.directory.as_deref().unwrap_or_default(),
        }),
    );
    let needs_exec_user = command.user != 0 || command.group != 0 || command.directory.is_some();
    request.query("project", project).needs_if(needs_exec_user, Feature::ExecUser)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::requests::format_request;

    #[test]
    fn requests() {
        let c = Command { terminal: Some((80, 25)), ..Command::new(["ls", "-l"]) };
        assert_eq!(
            format_request(&begin("default", "c1", &c)),
            r#"POST /1.0/instances/c1/exec?project=default {"command":["ls","-l"],"wait-for-websocket":true,"interactive":true,"environment":{},"width":80,"height":25,"user":0,"group":0,"cwd":""}"#
        );
        assert_eq!(
            begin("default", "c1", &Command { user: 1000, ..Command::new(["id"]) }).needed(),
            [Feature::ExecUser]
        );
    }
}
