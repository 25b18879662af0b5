//! Carries commands through a user's command such as ssh, or runs them on this host.

use super::{Redirect, Transport};
use crate::shell::{CommandOutput, MEMBER, ShellError, check_substitution, quote, spawn_and_wait};
use futures_util::future::BoxFuture;
use std::process::Stdio;

#[derive(Debug, Clone)]
pub enum TemplateTransport {
    /// A command prefix such as `ssh root@{member}`, split into words.
    Prefix(Vec<String>),
    /// Reaches only this member, which is this host.
    Local(String),
}

impl TemplateTransport {
    /// Splits a command prefix at whitespace. Returns `None` if it lacks the [`MEMBER`] placeholder.
    pub fn parse(command: &str) -> Option<Self> {
        command
            .contains(MEMBER)
            .then(|| Self::Prefix(command.split_whitespace().map(str::to_owned).collect()))
    }

    /// Builds the command line that this host executes to run `argv` on a member. Each argument is quoted, because the
    /// remote shell receives the arguments joined into one string.
    fn argv(&self, member: &str, argv: &[String]) -> Result<Vec<String>, ShellError> {
        match self {
            Self::Local(own) if own == member => Ok(argv.to_vec()),
            Self::Local(_) => Err(ShellError::NoAccess(member.to_owned())),
            Self::Prefix(prefix) => {
                prefix.iter().try_for_each(|word| check_substitution(word, member))?;
                let words = prefix.iter().map(|word| word.replace(MEMBER, member));
                Ok(words.chain(argv.iter().map(|word| quote(word))).collect())
            }
        }
    }
}

impl Transport for TemplateTransport {
    fn reaches(&self, member: &str) -> bool {
        !matches!(self, Self::Local(own) if own != member)
    }
    fn exec<'a>(
        &'a self,
        member: &'a str,
        argv: &'a [String],
        redirect: Redirect,
    ) -> BoxFuture<'a, Result<CommandOutput, ShellError>> {
        Box::pin(async move {
            let argv = self.argv(member, argv)?;
            match redirect {
                Redirect::None => spawn_and_wait(&argv, Stdio::null(), Stdio::piped()).await,
                Redirect::Stdin(file) => spawn_and_wait(&argv, file.into(), Stdio::piped()).await,
                Redirect::Stdout(file) => spawn_and_wait(&argv, Stdio::null(), file.into()).await,
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shell::to_argv;
    use std::io::Seek as _;

    #[test]
    fn arguments_are_quoted_for_a_remote_shell() {
        let ssh = TemplateTransport::parse("ssh -q root@{member}").unwrap();
        let argv = to_argv(&["incus", "admin", "sql", "global", "SELECT 'x'", ""]);
        assert_eq!(
            ssh.argv("node2", &argv).unwrap(),
            ["ssh", "-q", "root@node2", "incus", "admin", "sql", "global", r#""SELECT 'x'""#, "''"]
        );
        for member in ["-oProxyCommand=x", "a;b", "$(x)", "a\nb", "user@elsewhere", ""] {
            assert!(ssh.argv(member, &argv).is_err(), "{member}");
        }
        let local = TemplateTransport::Local("node1".into());
        assert_eq!(local.argv("node1", &argv).unwrap(), argv);
        assert!(local.argv("node2", &argv).is_err());
        assert!(ssh.reaches("node3") && !local.reaches("node3"));
    }

    #[tokio::test]
    async fn output_is_captured_even_after_ctrl_c() {
        let local = TemplateTransport::Local("me".into());
        let argv = to_argv(&["sh", "-c", "kill -INT $$; echo out; echo err >&2; exit 3"]);
        let _handled = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::interrupt()).unwrap();
        let output = local.exec("me", &argv, Redirect::None).await.unwrap();
        assert_eq!(output, CommandOutput { code: 3, stdout: "out\n".into(), stderr: "err\n".into() });
        let mut file = tempfile::tempfile().unwrap();
        let saved = local.exec("me", &argv, Redirect::Stdout(file.try_clone().unwrap())).await.unwrap();
        assert_eq!(saved, CommandOutput { stdout: String::new(), ..output });
        file.rewind().unwrap();
        let read = local.exec("me", &to_argv(&["cat"]), Redirect::Stdin(file)).await.unwrap();
        assert_eq!(read.stdout, "out\n");
        let missing = local.exec("me", &to_argv(&["/no/such/program"]), Redirect::None).await;
        assert!(matches!(missing, Err(ShellError::Spawn { .. })), "{missing:?}");
    }
}
