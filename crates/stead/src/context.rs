//! Captures the process environment as a value. No other file in this crate reads the environment directly.

use crate::sudo::SudoCaller;
use std::{
    io,
    io::IsTerminal,
    path::{Path, PathBuf},
};
use stead_core::Home;
use stead_image::transfer::Access;

/// The process environment that a command runs in.
#[derive(Debug, Clone)]
pub struct Context {
    /// The path of this executable, used to start supervisors.
    pub exe: PathBuf,
    /// The absolute working directory.
    pub directory: PathBuf,
    /// `STEAD_STATE_DIR`, the default for `--state-dir`.
    pub state_dir: Option<PathBuf>,
    /// `HOME`.
    pub home: Option<PathBuf>,
    pub temp_dir: PathBuf,
    /// `TERM`, which is passed on to shells on nodes.
    pub terminal_type: Option<String>,
    /// `VISUAL`, or else `EDITOR`.
    pub editor: Option<String>,
    /// `SUDO_USER`, unless it is root.
    pub sudo_user: Option<String>,
    /// Set if another user has started this process as root.
    pub sudo_caller: Option<SudoCaller>,
    /// `USER`.
    pub user: Option<String>,
    /// `KUBECONFIG`.
    pub kubeconfig: Option<String>,
    /// `SSH_AUTH_SOCK`.
    pub ssh_agent: Option<PathBuf>,
    /// The locations of registry credentials, certificates and settings, and the proxy variables.
    pub registry: Access,
    /// `STEAD_IMAGE_REGISTRY`. An empty value overrides the configuration files too.
    pub image_registry: Option<String>,
    /// `STEAD_KUBERNETES_MIRROR`, unless it is empty.
    pub kubernetes_mirror: Option<String>,
    /// The user's configuration file, then the host's. They need not exist.
    pub config_files: Vec<PathBuf>,
    /// Whether the effective user is root.
    pub is_root: bool,
    /// `STEAD_LOG`: the filter for diagnostic logging.
    pub log_filter: Option<String>,
    pub terminals: Terminals,
    /// The width of help output. Defaults to the terminal's width.
    pub columns: Option<usize>,
}

/// Which of the standard streams are terminals.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Terminals {
    pub stdin: bool,
    pub stdout: bool,
    pub stderr: bool,
}

impl Context {
    /// Reads the environment of this process. Fails if the executable's path is unavailable.
    pub fn from_process() -> io::Result<Self> {
        let text = |name| std::env::var(name).ok().filter(|value| !value.is_empty());
        let path = |name| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
        let config = path("XDG_CONFIG_HOME").or_else(|| Some(path("HOME")?.join(".config")));
        let is_root = rustix::process::geteuid().is_root();
        let id = |name| text(name)?.parse::<u32>().ok().filter(|id| *id != u32::MAX);
        let caller = id("SUDO_UID").zip(id("SUDO_GID")).map(|(uid, gid)| SudoCaller { uid, gid });
        Ok(Self {
            exe: std::env::current_exe()?,
            directory: std::env::current_dir().unwrap_or_else(|_| "/proc/self/cwd".into()),
            state_dir: path("STEAD_STATE_DIR"),
            home: path("HOME"),
            temp_dir: std::env::temp_dir(),
            terminal_type: text("TERM"),
            editor: text("VISUAL").or_else(|| text("EDITOR")),
            sudo_user: text("SUDO_USER").filter(|user| user != "root"),
            sudo_caller: caller.filter(|caller| is_root && caller.uid != 0),
            user: text("USER"),
            kubeconfig: text("KUBECONFIG"),
            ssh_agent: text("SSH_AUTH_SOCK").map(PathBuf::from),
            registry: Access::of_this_process(),
            image_registry: std::env::var_os("STEAD_IMAGE_REGISTRY")
                .map(|value| value.to_string_lossy().into()),
            kubernetes_mirror: std::env::var_os("STEAD_KUBERNETES_MIRROR")
                .filter(|value| !value.is_empty())
                .map(|value| value.to_string_lossy().into()),
            config_files: config
                .into_iter()
                .chain(["/etc".into()])
                .map(|dir| dir.join("stead/config.yaml"))
                .collect(),
            is_root,
            log_filter: text("STEAD_LOG"),
            terminals: Terminals {
                stdin: io::stdin().is_terminal(),
                stdout: io::stdout().is_terminal(),
                stderr: io::stderr().is_terminal(),
            },
            columns: None,
        })
    }

    /// Makes a user-supplied path absolute and removes `.` components. Also expands `~`, because shells do not expand
    /// it in `--option=~/file`.
    pub fn absolute(&self, path: &Path) -> PathBuf {
        let mut path = path.to_owned();
        if let Some(home) = self.tilde(&self.directory) {
            home.expand(&mut path);
        }
        self.directory.join(path).components().collect()
    }

    /// Returns the home directory with which to expand `~` in paths that are relative to `base`. Returns `None` if
    /// `HOME` is unset, or if `base` contains a file or directory that is literally named `~`.
    pub fn tilde(&self, base: &Path) -> Option<Home<'_>> {
        self.home.as_deref().filter(|_| !base.join("~").exists()).map(Home)
    }
}

/// Returns a variable that a user's file refers to. The fields of [`Context`] have those that Stead itself defines.
pub fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok()
}
