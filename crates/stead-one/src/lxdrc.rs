//! Parses the driver's configuration, `etc/vmm/<driver>/lxdrc`. It is YAML with keys written as Ruby symbols, such as
//! `:vnc:`.
//!
//! Unknown keys are reported but otherwise ignored, because other releases of the driver had other keys. An invalid
//! value for a known key is an error.

use crate::{disks::Mappers, policy::Allowed};
use serde_json::{Map, Value};
use std::path::{Path, PathBuf};
use stead_core::{Failure, FailureKind};

const MAX_BYTES: usize = 1 << 20;
/// The default console command, matching OpenNebula's own lxdrc.
const VNC_COMMAND: &str = "/bin/login";
/// The default shutdown timeout, matching OpenNebula's own driver.
const SHUTDOWN_TIMEOUT_S: u32 = 120;
const FILESYSTEMS: [&str; 3] = ["ext4", "xfs", "btrfs"];

/// The driver's configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Lxdrc {
    pub vnc: Vnc,
    /// The directory that contains the datastores.
    pub datastore_location: PathBuf,
    /// The default filesystem type for volatile disks.
    pub filesystem: String,
    /// The `dir` storage pool for new instances. Defaults to the profile's pool or, failing that, the first `dir` pool.
    pub storage_pool: Option<String>,
    /// The engine's socket. By default, the standard locations are searched.
    pub socket: Option<PathBuf>,
    /// How long an instance may take to shut down, in seconds.
    pub shutdown_timeout_s: u32,
    pub mappers: Mappers,
    pub allow: Allowed,
}

/// The console settings under `:vnc:`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Vnc {
    /// The command that the console runs in the instance.
    pub command: String,
    /// Screen width in pixels.
    pub width: u16,
    /// Screen height in pixels.
    pub height: u16,
    /// The command is stopped after this many seconds without keyboard input. 0 disables the timeout.
    pub timeout_s: u32,
    /// Allows consoles without a password on non-loopback addresses.
    pub allow_no_password: bool,
}

impl Default for Lxdrc {
    fn default() -> Self {
        Self {
            vnc: Vnc {
                command: VNC_COMMAND.to_owned(),
                width: 800,
                height: 600,
                timeout_s: 300,
                allow_no_password: false,
            },
            datastore_location: PathBuf::from("/var/lib/one/datastores"),
            filesystem: FILESYSTEMS[0].to_owned(),
            storage_pool: None,
            socket: None,
            shutdown_timeout_s: SHUTDOWN_TIMEOUT_S,
            mappers: Mappers::new(),
            allow: Allowed::default(),
        }
    }
}

/// All lxdrc errors count as bad input, because the administrator can fix the file.
impl Failure for LxdrcError {
    fn failure_kind(&self) -> FailureKind {
        FailureKind::BadInput
    }
}

#[derive(Debug, thiserror::Error)]
pub enum LxdrcError {
    #[error("cannot read {}", .path.display())]
    Read {
        path: PathBuf,
        #[source]
        source: std::io::Error,
    },
    #[error("{file} is not valid YAML: {message}")]
    Yaml {
        file: String,
        /// The parser's message, which includes the line and column.
        message: String,
    },
    #[error("cannot load {0}: the file is larger than 1 MiB or is not UTF-8 text")]
    NoText(String),
    #[error("{file}: invalid value {found} for :{key}: (expected {expected})")]
    Value {
        file: String,
        /// The dotted key path, such as `vnc.width`.
        key: String,
        /// The invalid value, truncated to 80 characters.
        found: String,
        /// A description of the valid values.
        expected: &'static str,
    },
}

/// Loads the configuration and also returns its unknown keys. A missing file yields the defaults.
pub fn load(path: &Path) -> Result<(Lxdrc, Vec<String>), LxdrcError> {
    let mut bytes = Vec::new();
    // Read one byte past the limit so that `parse` can reject an oversized file.
    let read =
        |file| std::io::Read::read_to_end(&mut std::io::Read::take(file, MAX_BYTES as u64 + 1), &mut bytes);
    match std::fs::File::open(path).and_then(read) {
        Ok(_) => {}
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => return Ok((Lxdrc::default(), Vec::new())),
        Err(source) => return Err(LxdrcError::Read { path: path.to_owned(), source }),
    }
    let name = path.display().to_string();
    let text = String::from_utf8(bytes).map_err(|_| LxdrcError::NoText(name.clone()))?;
    parse(&name, &text)
}

/// Parses a configuration. Also returns its unknown keys as dotted paths, such as `vnc.colour`.
pub fn parse(file: &str, text: &str) -> Result<(Lxdrc, Vec<String>), LxdrcError> {
    if text.len() > MAX_BYTES {
        return Err(LxdrcError::NoText(file.to_owned()));
    }
    let yaml: Option<Value> = serde_saphyr::from_str(text)
        .map_err(|e| LxdrcError::Yaml { file: file.to_owned(), message: first_line(&e.to_string()) })?;
    let mut reader = Reader { file, unknown: Vec::new() };
    let mut rc = Lxdrc::default();
    let top = reader.map("", yaml.unwrap_or(Value::Null))?;
    for (key, value) in top {
        match key.as_str() {
            "vnc" => reader.vnc(&mut rc.vnc, value)?,
            "datastore_location" => rc.datastore_location = reader.path(&key, value)?,
            "filesystem" => {
                let name = reader.text(&key, value)?;
                if !FILESYSTEMS.contains(&name.as_str()) {
                    return Err(reader.error(&key, &Value::String(name), "ext4, xfs or btrfs"));
                }
                rc.filesystem = name;
            }
            "storage_pool" => rc.storage_pool = Some(reader.text(&key, value)?),
            "shutdown_timeout" => {
                rc.shutdown_timeout_s = reader.number(&key, value, 1, 3600, "1 to 3600 seconds")?;
            }
            "mappers" => rc.mappers = reader.mappers(value)?,
            "allow" => reader.allow(&mut rc.allow, value)?,
            "socket" => rc.socket = Some(reader.path(&key, value)?),
            _ => reader.unknown.push(key),
        }
    }
    Ok((rc, reader.unknown))
}

fn first_line(text: &str) -> String {
    text.lines().next().unwrap_or_default().to_owned()
}

struct Reader<'a> {
    file: &'a str,
    unknown: Vec<String>,
}

impl Reader<'_> {
    fn error(&self, key: &str, found: &Value, expected: &'static str) -> LxdrcError {
        let found: String = found.to_string().chars().take(80).collect();
        LxdrcError::Value { file: self.file.to_owned(), key: key.to_owned(), found, expected }
    }

    /// Reads a mapping and strips the leading colon from its keys, since YAML parses `:vnc:` as the key `:vnc`. Keys
    /// without a colon are also accepted.
    fn map(&self, key: &str, value: Value) -> Result<Map<String, Value>, LxdrcError> {
        match value {
            Value::Null => Ok(Map::new()),
            Value::Object(map) => {
                Ok(map.into_iter().map(|(k, v)| (k.strip_prefix(':').unwrap_or(&k).to_owned(), v)).collect())
            }
            other => Err(self.error(key, &other, "a mapping")),
        }
    }
    fn text(&self, key: &str, value: Value) -> Result<String, LxdrcError> {
        match value {
            Value::String(text) if !text.is_empty() => Ok(text),
            other => Err(self.error(key, &other, "a non-empty string")),
        }
    }
    fn flag(&self, key: &str, value: Value) -> Result<bool, LxdrcError> {
        value.as_bool().ok_or_else(|| self.error(key, &value, "true or false"))
    }
    fn names(&self, key: &str, value: Value) -> Result<Vec<String>, LxdrcError> {
        let is_valid =
            |name: &String| !name.is_empty() && !name.strip_suffix('*').unwrap_or(name).contains('*');
        let names =
            serde_json::from_value::<Option<Vec<String>>>(value.clone()).ok().map(Option::unwrap_or_default);
        names
            .filter(|names| names.iter().all(is_valid))
            .ok_or_else(|| self.error(key, &value, "a list of names, each of which may end with *"))
    }
    fn path(&self, key: &str, value: Value) -> Result<PathBuf, LxdrcError> {
        let text = self.text(key, value)?;
        crate::ids::path("", &text)
            .map_err(|_| self.error(key, &Value::String(text), "an absolute path without \"..\" components"))
    }
    fn number<T: TryFrom<u64>>(
        &self,
        key: &str,
        value: Value,
        min: u64,
        max: u64,
        expected: &'static str,
    ) -> Result<T, LxdrcError> {
        let number = match &value {
            Value::Number(n) => n.as_u64(),
            Value::String(text) => text.parse().ok(),
            _ => None,
        };
        let number = number.filter(|n| (min..=max).contains(n)).and_then(|n| T::try_from(n).ok());
        number.ok_or_else(|| self.error(key, &value, expected))
    }

    fn mappers(&self, value: Value) -> Result<Mappers, LxdrcError> {
        let mapper = |(format, value): (String, Value)| {
            let name = format.to_ascii_lowercase();
            if matches!(name.as_str(), "" | "raw" | "qcow2")
                || !name.bytes().all(|b| b.is_ascii_alphanumeric())
            {
                let expected = "a format of letters and digits, other than raw and qcow2";
                return Err(self.error("mappers", &Value::String(format), expected));
            }
            Ok((name, self.path(&format!("mappers.{format}"), value)?))
        };
        self.map("mappers", value)?.into_iter().map(mapper).collect()
    }

    fn allow(&mut self, allowed: &mut Allowed, value: Value) -> Result<(), LxdrcError> {
        for (key, value) in self.map("allow", value)? {
            let path = format!("allow.{key}");
            match key.as_str() {
                "privileged" => allowed.privileged = self.flag(&path, value)?,
                "nesting" => allowed.nesting = self.flag(&path, value)?,
                "unlocked_disks" => allowed.unlocked_disks = self.flag(&path, value)?,
                "profiles" => allowed.profiles = self.names(&path, value)?,
                "raw" => allowed.raw = self.names(&path, value)?,
                "pci" => allowed.pci = self.names(&path, value)?,
                "nic_targets" => allowed.nic_targets = self.names(&path, value)?,
                "ceph_confs" => allowed.ceph_confs = self.names(&path, value)?,
                "ceph_pools" => allowed.ceph_pools = self.names(&path, value)?,
                "imports" => allowed.imports = self.names(&path, value)?,
                _ => self.unknown.push(path),
            }
        }
        Ok(())
    }

    fn vnc(&mut self, vnc: &mut Vnc, value: Value) -> Result<(), LxdrcError> {
        for (key, value) in self.map("vnc", value)? {
            let path = format!("vnc.{key}");
            match key.as_str() {
                "command" => vnc.command = self.text(&path, value)?,
                // The upper bound keeps a frame within 64 MiB at 4 bytes per pixel.
                "width" => vnc.width = self.number(&path, value, 80, 4096, "80 to 4096 pixels")?,
                "height" => vnc.height = self.number(&path, value, 80, 4096, "80 to 4096 pixels")?,
                "timeout" => {
                    vnc.timeout_s =
                        self.number(&path, value, 0, u64::from(u32::MAX), "a number of seconds")?;
                }
                "allow_no_password" => vnc.allow_no_password = self.flag(&path, value)?,
                _ => self.unknown.push(path),
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_opennebula_syntax() {
        let text = "# VNC\n:vnc:\n  :command: /bin/bash -l\n  :width: 1024\n  :height: 768\n  :timeout: 0\n  :colour: green\n\n:datastore_location: /srv/one//datastores\n:filesystem: xfs\n:countermeasures: off\n";
        let (rc, unknown) = parse("lxdrc", text).unwrap();
        assert_eq!(unknown, ["vnc.colour", "countermeasures"]);
        assert_eq!(rc.vnc.command, "/bin/bash -l");
        assert_eq!((rc.vnc.width, rc.vnc.height, rc.vnc.timeout_s), (1024, 768, 0));
        assert_eq!(rc.datastore_location, Path::new("/srv/one/datastores"));
        assert_eq!(rc.filesystem, "xfs");
    }

    #[test]
    fn an_empty_file_means_the_defaults() {
        assert_eq!(parse("lxdrc", "").unwrap(), (Lxdrc::default(), vec![]));
        assert_eq!(parse("lxdrc", "---\n:vnc:\n").unwrap(), (Lxdrc::default(), vec![]));
        assert_eq!(load(Path::new("/nonexistent/lxdrc")).unwrap().0, Lxdrc::default());
    }

    #[test]
    fn invalid_values_are_reported() {
        let error = |text: &str| parse("lxdrc", text).unwrap_err().to_string();
        insta::assert_snapshot!(error(":vnc:\n  :width: wide\n"), @r#"lxdrc: invalid value "wide" for :vnc.width: (expected 80 to 4096 pixels)"#);
        insta::assert_snapshot!(error(":datastore_location: ../x\n"), @r#"lxdrc: invalid value "../x" for :datastore_location: (expected an absolute path without ".." components)"#);
        insta::assert_snapshot!(error(":filesystem: ntfs\n"), @r#"lxdrc: invalid value "ntfs" for :filesystem: (expected ext4, xfs or btrfs)"#);
        insta::assert_snapshot!(error("- a\n"), @r#"lxdrc: invalid value ["a"] for :: (expected a mapping)"#);
        insta::assert_snapshot!(error(":mappers:\n  :raw: /bin/x\n"), @r#"lxdrc: invalid value "raw" for :mappers: (expected a format of letters and digits, other than raw and qcow2)"#);
        assert!(error(":mappers:\n  :vmdk: x\n").contains(":mappers.vmdk: (expected an absolute path"));
        for list in ["big", "['a*b']", "[[a]]"] {
            assert!(
                error(&format!(":allow:\n  :profiles: {list}\n"))
                    .contains(":allow.profiles: (expected a list")
            );
        }
        assert!(error(":allow:\n  :privileged: [7]\n").contains("(expected true or false)"));
        assert!(error(":vnc: [\n").starts_with("lxdrc is not valid YAML"));
    }
}
