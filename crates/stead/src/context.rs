//! What the command takes from the process it runs in. The only file that reads the environment.

use std::{
    io::{self, IsTerminal},
    path::{Path, PathBuf},
};
use stead_model::text::Home;

/// The process as the command sees it.
#[derive(Debug, Clone)]
pub struct Context {
    /// This program's file: supervisors are started from it.
    pub exe: PathBuf,
    /// The working directory, absolute: what relative paths are relative to.
    pub directory: PathBuf,
    /// `STEAD_STATE_DIR`: where images and clusters are kept unless `--state-dir` says otherwise.
    pub state_dir: Option<PathBuf>,
    /// `HOME`: where the user's own files are.
    pub home: Option<PathBuf>,
    /// Where temporary files go.
    pub temp_dir: PathBuf,
    /// `TERM`, which a shell on a node gets too.
    pub terminal_type: Option<String>,
    /// `VISUAL`, or else `EDITOR`: the user's editor.
    pub editor: Option<String>,
    /// `SUDO_USER`, unless it is root: who called `sudo`.
    pub sudo_user: Option<String>,
    /// `SSH_AUTH_SOCK`: the socket of the caller's ssh agent.
    pub ssh_agent: Option<PathBuf>,
    /// Where podman, skopeo and Docker keep credentials for registries: `REGISTRY_AUTH_FILE` alone, or their usual files in
    /// the order in which they count.
    pub registry_credentials: Vec<PathBuf>,
    /// The effective user is root.
    pub is_root: bool,
    /// `STEAD_LOG`: the filter for diagnostic logging.
    pub log_filter: Option<String>,
    /// The standard streams that are terminals.
    pub terminals: Terminals,
    /// The width of help; the terminal's when absent.
    pub columns: Option<usize>,
}

/// Which of the standard streams are terminals.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Terminals {
    /// Standard input.
    pub stdin: bool,
    /// Standard output.
    pub stdout: bool,
    /// Standard error.
    pub stderr: bool,
}

impl Context {
    /// Reads it.
    ///
    /// # Errors
    /// The program's file or the working directory has no path.
    pub fn of_this_process() -> io::Result<Self> {
        let text = |name| std::env::var(name).ok().filter(|value| !value.is_empty());
        let path = |name| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
        Ok(Self {
            exe: std::env::current_exe()?,
            directory: std::env::current_dir().unwrap_or_else(|_| "/proc/self/cwd".into()),
            state_dir: path("STEAD_STATE_DIR"),
            home: path("HOME"),
            temp_dir: std::env::temp_dir(),
            terminal_type: text("TERM"),
            editor: text("VISUAL").or_else(|| text("EDITOR")),
            sudo_user: text("SUDO_USER").filter(|user| user != "root"),
            ssh_agent: text("SSH_AUTH_SOCK").map(PathBuf::from),
            registry_credentials: match path("REGISTRY_AUTH_FILE") {
                Some(file) => vec![file],
                None => credentials(path("XDG_RUNTIME_DIR"), path("DOCKER_CONFIG"), path("HOME")),
            },
            is_root: rustix::process::geteuid().is_root(),
            log_filter: text("STEAD_LOG"),
            terminals: Terminals {
                stdin: io::stdin().is_terminal(),
                stdout: io::stdout().is_terminal(),
                stderr: io::stderr().is_terminal(),
            },
            columns: None,
        })
    }

    /// A path as the user means it, made absolute; without `.` in it. Expands `~`, which a shell leaves in `--option=~/file`.
    pub fn absolute(&self, path: &Path) -> PathBuf {
        let mut path = path.to_owned();
        if let Some(home) = self.tilde(&self.directory) {
            home.expand(&mut path);
        }
        self.directory.join(path).components().collect()
    }

    /// What `~` stands for in paths relative to `base`. `None` without `HOME`, or if `base` has an entry named `~`.
    pub fn tilde(&self, base: &Path) -> Option<Home<'_>> {
        self.home.as_deref().filter(|_| !base.join("~").exists()).map(Home)
    }
}

/// The usual files with credentials for registries: podman's, then Docker's.
fn credentials(runtime: Option<PathBuf>, docker: Option<PathBuf>, home: Option<PathBuf>) -> Vec<PathBuf> {
    let podman = match runtime {
        Some(runtime) => runtime.join("containers"),
        None => format!("/run/containers/{}", rustix::process::geteuid().as_raw()).into(),
    };
    let docker = docker.or_else(|| home.map(|home| home.join(".docker")));
    let docker = docker.map(|folder| folder.join("config.json"));
    [podman.join("auth.json")].into_iter().chain(docker).collect()
}
