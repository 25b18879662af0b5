//! Parses, compares and merges kernel configurations, and extracts them from kernel images.
//!
//! Does no I/O. It handles the `.config` format (`Documentation/kbuild/kconfig.rst`), but not the meaning of options.

use crate::{archive::compression::decompressed, kernel::bzimage};
use std::{collections::BTreeMap, fmt, fmt::Display, io, io::Read};
use stead_core::{Failure, FailureKind};
use stead_files::input;

const PREFIX: &str = "CONFIG_";
/// With `CONFIG_IKCONFIG`, the kernel embeds its gzipped configuration between these markers (`kernel/configs.c`).
const EMBEDDED: (&[u8], &[u8]) = (b"IKCFG_ST", b"IKCFG_ED");
/// Size limit for a configuration. Distribution configurations are about 300 KiB.
const MAX_BYTES: u64 = 16 << 20;

/// The value of a kernel option.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Setting {
    /// Not set.
    No,
    /// Built as a module.
    Module,
    /// Built in.
    Yes,
    /// A number or a quoted string, exactly as written.
    Text(String),
}

/// Formats as `not set`, `m`, `y` or the literal value.
impl Display for Setting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::No => "not set",
            Self::Module => "m",
            Self::Yes => "y",
            Self::Text(text) => text,
        })
    }
}

impl serde::Serialize for Setting {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

/// An error reading a kernel configuration.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConfigError {
    #[error(
        "line {line}: {text:?} is not a kernel option; expected CONFIG_NAME=value or # CONFIG_NAME is not set"
    )]
    Line {
        /// The 1-based line number.
        line: usize,
        /// The first 60 characters of the line.
        text: String,
    },
    #[error("the kernel has no embedded configuration: it was built without CONFIG_IKCONFIG")]
    NotEmbedded,
    #[error("cannot read the kernel")]
    Kernel(#[source] bzimage::BzImageError),
    /// The data is corrupt or too large.
    #[error("cannot read the configuration")]
    Read(#[source] io::Error),
}

impl Failure for ConfigError {
    fn failure_kind(&self) -> FailureKind {
        FailureKind::BadInput
    }
    fn hint(&self) -> Option<String> {
        let hint = "pass the configuration file instead; distributions install it as /boot/config-RELEASE";
        matches!(self, Self::NotEmbedded).then(|| hint.to_owned())
    }
}

/// A kernel configuration or config fragment.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Config(BTreeMap<String, Setting>);

impl Config {
    /// Reads a configuration from plain or compressed text, or from a kernel that embeds one (`vmlinux`, `bzImage`,
    /// `configs.ko`).
    pub fn read(bytes: &[u8]) -> Result<Self, ConfigError> {
        let text = match bytes {
            _ if is_kernel(bytes) => embedded(&bzimage::elf(bytes).map_err(ConfigError::Kernel)?)?,
            _ if is_kernel(&header(bytes)?) => embedded(&unpacked(bytes, bzimage::MAX_VMLINUX_BYTES)?)?,
            _ => unpacked(bytes, MAX_BYTES)?,
        };
        // Comments may be in any encoding.
        let lossy = || String::from_utf8_lossy(&text).into_owned();
        Self::parse(&input::decode(text.clone()).unwrap_or_else(|_| lossy()))
    }

    /// Parses configuration text. As in Kconfig, the last assignment to an option wins.
    pub fn parse(text: &str) -> Result<Self, ConfigError> {
        let mut settings = BTreeMap::new();
        // Normalise line endings, because a comment that ends in a bare CR would swallow the next line. Normalise
        // non-breaking spaces too, because they would turn `# CONFIG_X is not set` into a plain comment.
        let text = text.replace("\r\n", "\n").replace('\r', "\n");
        for (at, line) in text.lines().enumerate() {
            let line = if line.trim_start().starts_with('#') {
                line.replace('\u{a0}', " ")
            } else {
                line.to_owned()
            };
            let line = line.trim();
            if let Some((name, setting)) = setting(line) {
                settings.insert(name.to_owned(), setting);
            } else if !line.is_empty() && !line.starts_with('#') {
                let text = line.chars().take(60).collect();
                return Err(ConfigError::Line { line: at + 1, text });
            }
        }
        Ok(Self(settings))
    }

    /// Returns the value of an option. `name` has no `CONFIG_` prefix.
    pub fn get(&self, name: &str) -> &Setting {
        self.0.get(name).unwrap_or(&Setting::No)
    }

    /// Iterates over the options in name order.
    pub fn settings(&self) -> impl Iterator<Item = (&str, &Setting)> {
        self.0.iter().map(|(name, setting)| (name.as_str(), setting))
    }

    /// Returns whether the option appears at all, even as "is not set".
    pub fn mentions(&self, name: &str) -> bool {
        self.0.contains_key(name)
    }

    pub fn set(&mut self, name: &str, setting: Setting) {
        self.0.insert(name.to_owned(), setting);
    }

    /// Keeps only the options for which `keep` returns true.
    #[must_use]
    pub fn filtered(mut self, mut keep: impl FnMut(&str, &Setting) -> bool) -> Self {
        self.0.retain(|name, setting| keep(name, setting));
        self
    }

    /// Returns `(name, value in self, value in other)` for each option that differs. An absent option counts as not
    /// set.
    pub fn differences<'a>(&'a self, other: &'a Self) -> Vec<(&'a str, &'a Setting, &'a Setting)> {
        let mut names: Vec<&str> = self.settings().chain(other.settings()).map(|(name, _)| name).collect();
        names.sort_unstable();
        names.dedup();
        let both = names.into_iter().map(|name| (name, self.get(name), other.get(name)));
        both.filter(|(_, here, there)| here != there).collect()
    }

    /// Applies all options from `other`, and returns the options whose previous value was overridden.
    pub fn merge(&mut self, other: Self) -> Vec<Override> {
        let mut overridden = Vec::new();
        for (name, now) in other.0 {
            if let Some(before) = self.0.insert(name.clone(), now.clone()).filter(|before| *before != now) {
                overridden.push(Override { name, before, now });
            }
        }
        overridden
    }
}

/// An option whose value was replaced by a later fragment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Override {
    /// The option name, without `CONFIG_`.
    pub name: String,
    pub before: Setting,
    pub now: Setting,
}

/// Formats in `.config` syntax.
impl Display for Config {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|(name, setting)| match setting {
            Setting::No => writeln!(f, "# {PREFIX}{name} is not set"),
            set => writeln!(f, "{PREFIX}{name}={set}"),
        })
    }
}

fn setting(line: &str) -> Option<(&str, Setting)> {
    let is_name =
        |name: &&str| !name.is_empty() && name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_');
    if let Some(unset) = line.strip_prefix("# ").and_then(|l| l.strip_prefix(PREFIX)) {
        let name = unset.strip_suffix(" is not set").filter(is_name)?;
        return Some((name, Setting::No));
    }
    let (name, value) = line.strip_prefix(PREFIX)?.split_once('=')?;
    let setting = match value {
        "y" => Setting::Yes,
        "m" => Setting::Module,
        // Fragments may use `=n`. The kernel's tools write "is not set" instead.
        "n" => Setting::No,
        text => Setting::Text(text.to_owned()),
    };
    is_name(&name).then_some((name, setting))
}

/// Returns whether `bytes` is an ELF file or a bzImage (`Documentation/arch/x86/boot.rst`: "HdrS" at 0x202).
fn is_kernel(bytes: &[u8]) -> bool {
    bytes.starts_with(b"\x7fELF") || bytes.get(0x202..0x206) == Some(b"HdrS")
}

fn embedded(kernel: &[u8]) -> Result<Vec<u8>, ConfigError> {
    let find = |bytes: &[u8], what: &[u8]| bytes.windows(what.len()).position(|window| window == what);
    let start = find(kernel, EMBEDDED.0).ok_or(ConfigError::NotEmbedded)? + EMBEDDED.0.len();
    let rest = &kernel[start..];
    let end = find(rest, EMBEDDED.1).ok_or(ConfigError::NotEmbedded)?;
    unpacked(&rest[..end], MAX_BYTES)
}

/// Decompresses just enough of `bytes` for [`is_kernel`].
fn header(bytes: &[u8]) -> Result<Vec<u8>, ConfigError> {
    let mut header = Vec::new();
    let reader = decompressed(io::Cursor::new(bytes.to_vec())).map_err(ConfigError::Read)?;
    reader.take(0x206).read_to_end(&mut header).map_err(ConfigError::Read)?;
    Ok(header)
}

fn unpacked(bytes: &[u8], limit: u64) -> Result<Vec<u8>, ConfigError> {
    let reader = decompressed(io::Cursor::new(bytes.to_vec())).map_err(ConfigError::Read)?;
    input::read_from(reader, limit).map_err(ConfigError::Read)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_encodings_and_line_endings_parse_the_same() {
        let text = "CONFIG_A=y\n# CONFIG_B is not set\nCONFIG_C=m\n";
        let utf16 = format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect();
        let [crlf, cr, nbsp] =
            [("\n", "\r\n"), ("\n", "\r"), (" ", "\u{a0}")].map(|(a, b)| text.replace(a, b).into_bytes());
        for bytes in [utf16, crlf, cr, nbsp, format!("\u{feff}{text}").into_bytes()] {
            assert_eq!(Config::read(&bytes).unwrap().to_string(), text);
        }
    }
    use flate2::{Compression, write::GzEncoder};
    use proptest::prelude::*;
    use std::io::Write as _;

    const TEXT: &str = "#\n# Linux/x86 6.12.1 Kernel Configuration\n#\nCONFIG_SQUASHFS=y\nCONFIG_VETH=m\n\
                        # CONFIG_IP_VS is not set\nCONFIG_HZ=250\nCONFIG_LOCALVERSION=\"-ours\"\n";

    fn gzip(bytes: &[u8]) -> Vec<u8> {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
        encoder.write_all(bytes).unwrap();
        encoder.finish().unwrap()
    }

    #[test]
    fn reads_text_gzip_and_kernels() {
        let config = Config::parse(TEXT).unwrap();
        assert_eq!(config.get("SQUASHFS"), &Setting::Yes);
        assert_eq!(config.get("VETH"), &Setting::Module);
        assert_eq!((config.get("IP_VS"), config.get("NEVER")), (&Setting::No, &Setting::No));
        assert_eq!(config.get("LOCALVERSION").to_string(), "\"-ours\"");
        let zipped = gzip(TEXT.as_bytes());
        let kernel = [b"\x7fELF....IKCFG_ST", &zipped[..], b"IKCFG_ED...."].concat();
        for bytes in [TEXT.as_bytes(), &zipped, &kernel, &gzip(&kernel)] {
            assert_eq!(Config::read(bytes).unwrap(), config);
        }
        let without = Config::read(b"\x7fELF without a config").unwrap_err();
        assert!(without.to_string().contains("CONFIG_IKCONFIG") && without.hint().is_some());
    }

    #[test]
    fn invalid_line_is_reported_with_its_number() {
        let error = |text: &str| Config::parse(text).unwrap_err().to_string();
        assert!(
            error("CONFIG_A=y\nroot:x:0:0\n").starts_with("line 2: \"root:x:0:0\" is not a kernel option")
        );
        assert!(error("CONFIG_A B=y").starts_with("line 1"));
        assert!(Config::parse("# CONFIG_A was a comment").unwrap().settings().next().is_none());
    }

    #[test]
    fn fragments_are_compared_and_merged() {
        let mut base = Config::parse("CONFIG_A=y\nCONFIG_B=m\n# CONFIG_C is not set\n").unwrap();
        let more = Config::parse("CONFIG_B=y\nCONFIG_C=n\nCONFIG_D=7\n").unwrap();
        let differing: Vec<String> =
            base.differences(&more).iter().map(|(name, a, b)| format!("{name}: {a} -> {b}")).collect();
        assert_eq!(differing, ["A: y -> not set", "B: m -> y", "D: not set -> 7"]);
        let overridden = base.merge(more);
        assert_eq!(overridden, [Override { name: "B".into(), before: Setting::Module, now: Setting::Yes }]);
        assert_eq!(base.to_string(), "CONFIG_A=y\nCONFIG_B=y\n# CONFIG_C is not set\nCONFIG_D=7\n");
    }

    proptest! {
        #[test]
        fn round_trips(settings in prop::collection::btree_map("[A-Z0-9_]{1,12}", "y|m|n|[0-9]{1,5}|\"[a-z= ]{0,9}\"", 0..20)) {
            let text: String = settings.iter().map(|(name, value)| format!("CONFIG_{name}={value}\n")).collect();
            let config = Config::parse(&text).unwrap();
            prop_assert_eq!(config.0.len(), settings.len());
            prop_assert_eq!(Config::parse(&config.to_string()).unwrap(), config);
        }
    }
}
