//! Builds self-contained kubeconfigs and merges them into a user's kubeconfig file.
//!
//! The merge is the only operation here that writes a file. It takes the same lock as kubectl.

mod edit;

use crate::{
    ClusterError,
    error::{ClientConfigError, FileProblem, RequestError},
};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde_json::{Value, json};
use std::{
    fs,
    fs::OpenOptions,
    io,
    io::Write as _,
    os::{
        fd::AsRawFd,
        unix::fs::{MetadataExt, OpenOptionsExt, fchown, lchown},
    },
    path::{Path, PathBuf},
    time::Duration,
};
use stead_core::{ClusterName, NodeName, text};
use stead_os::poll::Poller;

/// How long to wait while another process holds the kubeconfig lock.
const LOCK_TIMEOUT: Duration = Duration::from_secs(5);
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Returns the cluster's kubeconfig context name. It is prefixed to avoid clashing with the user's other clusters.
pub(crate) fn context_name(cluster: &ClusterName, selected: Option<&NodeName>) -> String {
    selected.map_or_else(|| format!("stead-{cluster}"), |name| format!("stead-{cluster}.{name}"))
}

/// Returns a copy of the engine's kubeconfig with all referenced certificate files embedded.
pub(crate) fn embedded(
    name: &str,
    engine: &Value,
    read: impl Fn(&str) -> io::Result<Vec<u8>>,
) -> Result<Value, ClientConfigError> {
    let missing = |field: &str| ClientConfigError::Missing(field.to_owned());
    let data = |at: &str, key: &str| {
        let within = engine.pointer(at).ok_or_else(|| missing(at))?;
        if let Some(data) = within.get(format!("{key}-data")).and_then(Value::as_str) {
            return Ok(data.to_owned());
        }
        let file = within.get(key).and_then(Value::as_str).ok_or_else(|| missing(key))?;
        read(file)
            .map(|bytes| STANDARD.encode(bytes))
            .map_err(|error| ClientConfigError::Unreadable { file: file.to_owned(), error })
    };
    let server = engine
        .pointer("/clusters/0/cluster/server")
        .and_then(Value::as_str)
        .ok_or_else(|| missing("server"))?;
    Ok(json!({
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [{"name": name, "cluster": {
            "server": server,
            "certificate-authority-data": data("/clusters/0/cluster", "certificate-authority")?,
        }}],
        "users": [{"name": name, "user": {
            "client-certificate-data": data("/users/0/user", "client-certificate")?,
            "client-key-data": data("/users/0/user", "client-key")?,
        }}],
        "contexts": [{"name": name, "context": {"cluster": name, "user": name}}],
        "current-context": name,
    }))
}

/// Serialises a kubeconfig as YAML.
pub fn to_yaml(config: &Value) -> Result<String, ClusterError> {
    // Keep certificates on one line, because other tools expect that.
    let options = serde_saphyr::ser_options! { prefer_block_scalars: false };
    serde_saphyr::to_string_with_options(config, options)
        .map_err(|e| ClusterError::file("serialise", "the kubeconfig")(io::Error::other(e.to_string())))
}

/// Returns whether kubectl would accept the value as a kubeconfig. `kind` is optional.
fn is_config(own: &Value) -> bool {
    let Some(keys) = own.as_object() else { return false };
    match keys.get("kind") {
        Some(kind) => kind == "Config",
        None => {
            ["clusters", "contexts", "users"].iter().any(|key| keys.contains_key(*key)) || keys.is_empty()
        }
    }
}

/// Merges `new` into a user's kubeconfig. Entries with the same names are replaced; everything else is kept.
fn merged(own: Value, new: &Value) -> Result<Value, FileProblem> {
    let mut own = match own {
        Value::Null => json!({"apiVersion": "v1", "kind": "Config"}),
        own if is_config(&own) => own,
        _ => return Err(FileProblem::NotKubeconfig),
    };
    for list in ["clusters", "users", "contexts"] {
        let mut all = match own.get(list) {
            None | Some(Value::Null) => Vec::new(),
            Some(Value::Array(all)) => all.clone(),
            Some(_) => return Err(FileProblem::KubeconfigList(list)),
        };
        for added in new[list].as_array().into_iter().flatten() {
            match all.iter_mut().find(|entry| entry["name"] == added["name"]) {
                Some(entry) => entry.clone_from(added),
                None => all.push(added.clone()),
            }
        }
        own[list] = all.into();
    }
    own["current-context"] = new["current-context"].clone();
    Ok(own)
}

/// The lock file that kubectl and other tools take before changing a kubeconfig.
struct KubectlLock(PathBuf);

impl KubectlLock {
    fn take(config: &Path) -> Result<Self, ClusterError> {
        let mut name = config.file_name().unwrap_or_default().to_owned();
        name.push(".lock");
        let path = config.with_file_name(name);
        let poller = Poller::new(LOCK_TIMEOUT, LOCK_POLL_INTERVAL);
        loop {
            match OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path) {
                Ok(_) => return Ok(Self(path)),
                Err(e) if e.kind() == io::ErrorKind::AlreadyExists && poller.wait_blocking() => {}
                Err(e) => return Err(ClusterError::file("create the kubeconfig lock", path)(e)),
            }
        }
    }
}

impl Drop for KubectlLock {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.0);
    }
}

/// Merges a kubeconfig into the user's file and makes its context current. The file is replaced atomically, keeps its
/// comments and its owner, and gets mode 0600.
///
/// # Errors
/// Fails if the file is not a kubeconfig, is locked by another process, or cannot be written.
pub fn merge(new: &Value, file: &Path) -> Result<(), ClusterError> {
    let refused = |problem: FileProblem| Err(problem.at(file).into());
    // Write through a symlink instead of replacing it.
    let real = match fs::canonicalize(file) {
        Ok(real) => real,
        Err(_) if fs::symlink_metadata(file).is_ok() => return refused(FileProblem::DanglingSymlink),
        Err(_) => file.to_owned(),
    };
    if fs::metadata(&real).is_ok_and(|found| !found.is_file()) {
        return refused(FileProblem::NotAFile);
    }
    let (Some(dir), Some(name)) = (real.parent(), real.file_name()) else {
        return refused(FileProblem::NotAFile);
    };
    let pinned = PinnedDir::create_all(dir).map_err(ClusterError::file("create", dir))?;
    let _lock = KubectlLock::take(file)?;
    let at = pinned.path.join(name);
    let (before, owner) = match fs::symlink_metadata(&at) {
        Ok(found) if !found.is_file() => return refused(FileProblem::NotAFile),
        Ok(found) => {
            let text = stead_files::input::read_text(&at, text::MAX_TEXT_BYTES as u64)
                .map_err(|e| FileProblem::Unreadable(io::Error::other(e)).at(file))?;
            (text, found)
        }
        Err(e) if e.kind() == io::ErrorKind::NotFound => {
            (String::new(), pinned.file.metadata().map_err(ClusterError::file("read", dir))?)
        }
        Err(e) => return Err(ClusterError::file("read", file)(e)),
    };
    let own: Value = text::from_yaml(&file.display().to_string(), &before).map_err(RequestError::Syntax)?;
    let all = merged(own.clone(), new).map_err(|reason| reason.at(file))?;
    let after = edit::rewrite(&before, &own, &all).ok_or_else(|| {
        let reason = "its comments would be lost; merge into another file, and add that to KUBECONFIG";
        ClusterError::file("merge into", file)(io::Error::other(reason))
    })?;
    let replace = || {
        // Use an unpredictable temporary name.
        let mut temp = tempfile::Builder::new().prefix(".stead-").tempfile_in(&pinned.path)?;
        temp.write_all(after.as_bytes())?;
        fchown(temp.as_file(), Some(owner.uid()), Some(owner.gid()))?;
        temp.as_file().sync_all()?;
        temp.persist(&at).map_err(|e| e.error)
    };
    replace().map(drop).map_err(ClusterError::file("write", file))
}

/// A directory held open by file descriptor. This process may run as root and write into a user's directory, and that
/// user could redirect the path at any time. The descriptor always refers to the same directory.
struct PinnedDir {
    file: fs::File,
    /// The `/proc/self/fd` path, valid while `file` is open.
    path: PathBuf,
}

impl PinnedDir {
    /// Opens a directory. The path must not contain symlinks.
    fn open(dir: &Path) -> io::Result<Self> {
        let file = fs::File::open(dir)?;
        let path = PathBuf::from(format!("/proc/self/fd/{}", file.as_raw_fd()));
        match fs::read_link(&path)? == dir {
            true => Ok(Self { file, path }),
            false => Err(io::Error::other("the path changed while it was being opened")),
        }
    }

    /// Opens a directory, creating missing components with the same owner as their parent.
    fn create_all(dir: &Path) -> io::Result<Self> {
        match fs::canonicalize(dir) {
            Ok(real) => Self::open(&real),
            Err(e) if e.kind() != io::ErrorKind::NotFound => Err(e),
            Err(e) => {
                let (Some(parent), Some(name)) = (dir.parent(), dir.file_name()) else { return Err(e) };
                let parent = Self::create_all(parent)?;
                let new = parent.path.join(name);
                fs::create_dir(&new)?;
                let owner = parent.file.metadata()?;
                lchown(&new, Some(owner.uid()), Some(owner.gid()))?;
                Self::open(&fs::read_link(&parent.path)?.join(name))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::{PermissionsExt, symlink};

    #[test]
    fn merge_keeps_symlinks_and_rejects_special_files() {
        let dir = tempfile::tempdir().unwrap();
        let [link, nowhere, real] = ["link", "nowhere", "real"].map(|name| dir.path().join(name));
        fs::write(&real, "").unwrap();
        symlink(&real, &link).unwrap();
        symlink("gone", &nowhere).unwrap();
        merge(&demo(), &link).unwrap();
        assert!(fs::symlink_metadata(&link).unwrap().is_symlink());
        assert!(fs::read_to_string(&real).unwrap().contains("stead-demo"));
        for other in [nowhere.as_path(), dir.path(), Path::new("/dev/null")] {
            let error = merge(&demo(), other).unwrap_err().to_string();
            assert!(error.contains("is not a file") || error.contains("dangling symlink"), "{error}");
        }
        assert!(!fs::metadata("/dev/null").unwrap().is_file());
    }

    fn demo() -> Value {
        let engine = json!({
            "clusters": [{"name": "x", "cluster": {"server": "https://127.0.0.1:1", "certificate-authority-data": "Q0E="}}],
            "users": [{"name": "x", "user": {"client-certificate": "client.crt", "client-key": "client.key"}}],
        });
        embedded("stead-demo", &engine, |file| Ok(file.as_bytes().to_vec())).unwrap()
    }

    #[test]
    fn certificates_are_embedded() {
        let config = demo();
        assert_eq!(config["current-context"], "stead-demo");
        assert_eq!(config["clusters"][0]["cluster"]["certificate-authority-data"], "Q0E=");
        assert_eq!(config["users"][0]["user"]["client-key-data"], STANDARD.encode("client.key"));
        let reason = embedded("stead-demo", &json!({"clusters": []}), |_| Ok(vec![])).unwrap_err();
        assert_eq!(reason.to_string(), "has no server");
    }

    #[test]
    fn merge_keeps_comments_and_formatting() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("config");
        let by_hand = "# Büro\nkind: Config # one\nclusters:\n  # two\n  - name: work # three\n    cluster:\n      \
            server: 'https://work/#x' # four\n\n# five\nusers:\n- name: stead-demo # six\n  user:\n    # seven\n    \
            token: old\n- {name: work, user: {token: '0123'}} # eight\ncontexts: # nine\ncurrent-context: work # ten\n# end";
        for before in [
            by_hand,
            &by_hand.replace('\n', "\r\n"),
            "# only a comment\n",
            "---\n# one\nclusters: [] # two\nusers: null\ncontexts: [{name: work}] # three\ncurrent-context: ''\n...\n",
            "# one\nusers: [{name: stead-demo}, # two\n  {name: work}]\nclusters:\n- name: work\n  note: |\n    text\n",
            "# one\nclusters:\n- name: work\n  cluster:\nusers:\n- name: stead-demo\n  user:\npreferences:\n",
            "{\"kind\": \"Config\", \"users\": [{\"name\": \"work\"}]}",
        ] {
            fs::write(&file, before).unwrap();
            merge(&demo(), &file).unwrap_or_else(|e| panic!("{before}: {e}"));
            let after = fs::read_to_string(&file).unwrap();
            let [old, new] = [before, &after].map(|it| text::from_yaml::<Value>("config", it).unwrap());
            assert_eq!(new, merged(old, &demo()).unwrap());
            for comment in before.lines().filter_map(|line| Some(&line[line.find("# ")?..])) {
                assert!(after.contains(comment), "{comment}: {after}");
            }
            assert!(
                !before.contains("four") || after.contains("      server: 'https://work/#x' # four"),
                "{after}"
            );
            merge(&demo(), &file).unwrap();
            assert_eq!(fs::read_to_string(&file).unwrap(), after);
        }
        let in_flow_style = "{kind: Config, # one\n users: []}\n";
        fs::write(&file, in_flow_style).unwrap();
        assert!(merge(&demo(), &file).is_err());
        assert_eq!(fs::read_to_string(&file).unwrap(), in_flow_style);
    }

    #[test]
    fn merge_keeps_existing_entries() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join(".kube/config");
        merge(&demo(), &file).unwrap();
        merge(&demo(), &file).unwrap();
        let read = || -> Value { text::from_yaml("config", &fs::read_to_string(&file).unwrap()).unwrap() };
        assert_eq!(read(), demo());
        assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
        // Other clusters and unknown keys are preserved.
        let work = "apiVersion: v1\nkind: Config\nextensions: [{name: e, extension: {a: 1.50}}]\npreferences: {}\n\
            clusters:\n- name: work\n  cluster: {server: 'https://work', insecure-skip-tls-verify: true}\n\
            users:\n- name: stead-demo\n  user: {token: old}\n- name: work\n  user: {token: '0123'}\n\
            contexts:\n- name: work\n  context: {cluster: work, user: work, namespace: 'on'}\ncurrent-context: work\n";
        fs::write(&file, work).unwrap();
        let before: Value = text::from_yaml("config", work).unwrap();
        merge(&demo(), &file).unwrap();
        let after = read();
        for kept in ["/extensions", "/preferences", "/clusters/0", "/contexts/0"] {
            assert_eq!(after.pointer(kept), before.pointer(kept), "{kept}");
        }
        assert_eq!((&after["users"][1], &after["users"][0]), (&before["users"][1], &demo()["users"][0]));
        assert_eq!(after["current-context"], "stead-demo");
        // A file that is not a kubeconfig is left unchanged.
        for other in ["- a\n", "clusters: 5\n", "a: b: c\n", "name: demo\nnodes: 3\n", "kind: Pod\n"] {
            fs::write(&file, other).unwrap();
            assert!(merge(&demo(), &file).is_err());
            assert_eq!(fs::read_to_string(&file).unwrap(), other);
        }
        let left: Vec<_> = fs::read_dir(file.parent().unwrap()).unwrap().collect();
        assert_eq!(left.len(), 1, "{left:?}");
    }
}
