//! The recipe, a YAML file that describes the contents of an image.

mod node_variables;
pub(crate) mod select;

pub use crate::oci::OciBase;
use stead_core::sysctl::is_sysctl;
pub use stead_core::text::Scalar;
use stead_core::{Architecture, KeyError, ParseError};

use crate::{
    kernel_source::KernelSource,
    oci::{self, ImageSource, Reference},
    programs::Programs,
};
use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::json;
use serde_untagged::UntaggedEnumVisitor;
use std::collections::{BTreeMap, BTreeSet};
use stead_core::{
    engine::EngineKind,
    names::{ImageName, is_debian_name},
    text::{MAX_ENTRIES, check_count},
};

/// The type of image that a recipe builds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Default)]
#[serde(rename_all = "lowercase")]
pub enum RecipeKind {
    /// A bootable node image with a kernel, an initrd and root filesystem layers.
    #[default]
    Node,
    /// A system container image for Incus and LXD.
    Instance,
    /// An OCI container image.
    Container,
}

/// A recipe, which describes the contents of an image. Relative paths are resolved against the recipe's directory.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(deny_unknown_fields, transform = require_base_unless_inherited)]
pub struct Recipe {
    /// The name of the image.
    pub name: ImageName,
    /// The recipe to start from: the name of a built-in recipe, or a path that contains `/` or `.`. This recipe's keys
    /// are merged into it.
    // Always `None` once the recipe has been resolved.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub extends: Option<String>,
    /// The lists that are not inherited from the recipe that `extends` names.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub replace: Vec<InheritedList>,
    /// The type of image: `node`, `instance` or `container`. Defaults to `node`.
    #[serde(default)]
    pub kind: RecipeKind,
    /// A one-line description. Incus and LXD show it for an instance image, and `stead image recipes` shows
    /// it for a built-in recipe.
    #[serde(default)]
    pub description: Option<String>,
    /// The root filesystem to start from. Required unless `extends` is set.
    pub base: Base,
    /// The kernel for a node image. An image without a kernel can run only on the namespace backend. `null` removes
    /// an inherited kernel.
    #[serde(default)]
    pub kernel: Option<Kernel>,
    /// Programs to install in addition to the base packages. They are built from Go modules, downloaded or copied from
    /// a path.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub programs: Vec<Programs>,
    /// Overlays to build into the image, in order. Each is a directory, a tar archive, or a directory with an
    /// executable `tar` script.
    #[serde(default)]
    pub overlays: Vec<OverlaySource>,
    /// Individual files, directories and symlinks to add.
    #[serde(default)]
    pub files: Vec<File>,
    /// Container images to preload into the node's container runtime at boot. Node images only.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub images: Vec<ImageSource>,
    /// Images from the local store to embed in a container image, for use by the `stead` binary inside it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub carries: Vec<ImageName>,
    /// The runtime configuration of a container image.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub container: Option<ContainerConfig>,
    /// The node's system settings. In a recipe, these keys are written at the top level.
    #[serde(flatten, skip_deserializing)]
    #[schemars(!skip_deserializing)]
    pub system: SystemSpec,
}

/// Makes `base` and its `suite` optional in the schema of a recipe that has `extends`.
fn require_base_unless_inherited(schema: &mut schemars::Schema) {
    let base = json!({"properties": {"debian": {"required": ["suite"]}}});
    schema.insert("required".into(), json!(["name"]));
    schema.insert("if".into(), json!({"required": ["extends"]}));
    schema.insert("else".into(), json!({"required": ["base"], "properties": {"base": base}}));
}

fn require_nothing(schema: &mut schemars::Schema) {
    schema.remove("required");
}

/// A node's system settings. They are built into the image as `/usr/lib/stead/system.json`, and the node spec can
/// extend them.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema, Default)]
pub struct SystemSpec {
    /// The hostname to use if the node spec does not set one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hostname: Option<String>,
    /// Kernel parameters (sysctls) in dotted form, such as `vm.max_map_count: "262144"`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub sysctl: BTreeMap<String, Scalar>,
    /// Commands to run once at each boot, in order, before any service starts.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub onboot: Vec<Onboot>,
    /// Long-running services to supervise.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub services: Vec<Service>,
    /// Rules for formatting and mounting disks. Only blank disks are formatted.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub disks: Vec<DiskRule>,
    /// The engine that the image contains.
    #[serde(default, skip_serializing_if = "EngineKind::is_none")]
    pub engine: EngineKind,
}

/// The runtime configuration of a container image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Default)]
#[serde(deny_unknown_fields)]
pub struct ContainerConfig {
    /// The image's references, such as `registry.example/pause:3.10`. Defaults to `localhost/<name>:latest`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub names: Vec<String>,
    /// The program to run and its fixed arguments.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub entrypoint: Vec<String>,
    /// Default arguments, which the image's user can override.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub command: Vec<String>,
    /// Environment variables. `PATH` gets a default value if it is not set.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub environment: BTreeMap<String, String>,
    /// The user and optional group to run as, such as `65534` or `65534:65534`. Defaults to root.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// The working directory. Defaults to `/`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub working_directory: Option<String>,
    /// The signal that stops the container, such as `SIGQUIT`. Defaults to `SIGTERM`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stop_signal: Option<String>,
}

impl ContainerConfig {
    /// Validates the configuration.
    fn check(&self) -> Result<(), KeyError> {
        let err = |key: &str, reason: String| Err(KeyError::new(format!("container.{key}"), reason));
        for name in &self.names {
            let full =
                name.parse::<Reference>().map_err(|reason| KeyError::new("container.names", reason))?;
            if full.digest.is_some() || full.to_string() != *name {
                let example = Reference { digest: None, ..full };
                return err(
                    "names",
                    format!(
                        "{name:?} is not a fully qualified image reference; expected registry/name:tag, such as {example}"
                    ),
                );
            }
        }
        let word = |w: &String| !w.contains('\0');
        if !self.entrypoint.iter().chain(&self.command).all(word)
            || self.entrypoint.first().is_some_and(String::is_empty)
        {
            return err(
                "entrypoint",
                "the program name must not be empty, and arguments must not contain NUL bytes".into(),
            );
        }
        for (name, value) in &self.environment {
            if name.is_empty() || name.contains(['=', '\0']) || !word(value) {
                return err(
                    "environment",
                    format!("{name:?} is not a valid variable name, or its value contains a NUL byte"),
                );
            }
        }
        if let Some(dir) = &self.working_directory
            && !(dir.starts_with('/') && word(dir))
        {
            return err("working_directory", format!("{dir:?} is not an absolute path"));
        }
        Ok(())
    }
}

/// The source of the root filesystem. Set exactly one key.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase", deny_unknown_fields)]
pub enum Base {
    /// Install Debian packages with mmdebstrap.
    Debian(Debian),
    /// Unpack a tar archive (plain, gz, xz or zst).
    Tar(String),
    /// Unpack an OCI image layout (a directory or tar archive), or an archive from `docker save`.
    Oci(OciBase),
    /// Start from an empty filesystem. Container images only.
    Scratch,
}

impl Base {
    /// Returns the Debian settings, if this is a Debian base.
    pub fn debian(&self) -> Option<&Debian> {
        if let Self::Debian(debian) = self { Some(debian) } else { None }
    }
}

/// A root filesystem built from Debian packages.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(transform = require_nothing)]
pub struct Debian {
    /// The Debian suite, such as `bookworm` or `trixie`. Required unless it is inherited.
    pub suite: String,
    /// The packages to install in addition to the minimal system. `$ARCH` stands for the image's architecture, and
    /// `NAME [arm64]` installs a package only for that architecture.
    #[serde(default)]
    pub packages: Vec<String>,
    /// The URL of a Debian mirror. Defaults to the official Debian archive.
    #[serde(default)]
    pub mirror: Option<String>,
    /// A date or timestamp to pin package versions to, such as `20261101T000000Z`. Requires `mirror` to be
    /// the URL of a Debian snapshot archive.
    #[serde(default)]
    pub snapshot: Option<String>,
    /// The archive components to use. Defaults to `main`.
    #[serde(default)]
    pub components: Vec<String>,
    /// Whether to install Debian's essential packages. If false, the listed packages are only unpacked, which suits
    /// minimal container images. Defaults to true.
    #[serde(default = "yes", skip_serializing_if = "Clone::clone")]
    pub essential: bool,
}

impl Debian {
    /// Describes a Debian archive with no packages selected, for callers that only download from it.
    ///
    /// # Errors
    /// Fails if the suite name or the mirror URL is malformed.
    pub fn archive(suite: &str, mirror: Option<&str>) -> Result<Self, ParseError> {
        if !is_debian_name(suite) {
            return Err(ParseError(format!("{suite:?} is not a valid Debian suite name")));
        }
        if let Some(bad) =
            mirror.filter(|m| !m.contains("://") || m.starts_with('-') || m.contains(char::is_whitespace))
        {
            return Err(ParseError(format!("{bad:?} is not a valid mirror URL")));
        }
        Ok(Self {
            suite: suite.to_owned(),
            packages: Vec::new(),
            mirror: mirror.map(str::to_owned),
            snapshot: None,
            components: Vec::new(),
            essential: true,
        })
    }
}

fn yes() -> bool {
    true
}

/// The error message for a [`Kernel`] that does not set exactly one source.
pub const KERNEL_SOURCE_ERROR: &str = "set exactly one of `package`, `path`, `image` and `build`";

/// The kernel of a node image. Set exactly one of `package`, `path`, `image` and `build`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Kernel {
    /// The name of a Debian kernel package or metapackage, such as `linux-image-cloud-$ARCH`. `$ARCH` stands for the
    /// image's architecture.
    #[serde(default)]
    pub package: Option<String>,
    /// The path of a bzImage or an ELF vmlinux, or of an `Image` for arm64.
    #[serde(default)]
    pub path: Option<String>,
    /// The directory that contains `lib/modules/<release>`. Use it with `path` if the kernel has modules.
    #[serde(default)]
    pub modules_path: Option<String>,
    /// The name of another image in the local store whose kernel to reuse.
    #[serde(default)]
    pub image: Option<ImageName>,
    /// Build the kernel from source with this configuration: `minimal`, `full` or configuration fragment
    /// files, as for `stead image kernel build`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub build: Option<KernelConfig>,
    /// The source for `build`: the path of a source tree or tarball, or the `url` and `sha256` of a tarball. The default
    /// is the `linux-source` package of the base's Debian suite.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source: Option<KernelSource>,
    /// Patch files, or directories of patches, to apply to the source for `build`, in order.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub patches: Vec<String>,
    /// Debian packages with DKMS sources, such as `zfs-dkms`, to compile for the kernel of `package`. Only the modules
    /// are added to the image. They are not signed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub dkms: Vec<String>,
    /// Additional kernel modules to include in the initrd. Their dependencies are added automatically.
    #[serde(default)]
    pub initrd_modules: Vec<String>,
}

/// Kernel configuration fragments. Later fragments override earlier ones.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(transparent)]
pub struct KernelConfig(pub Vec<String>);

impl<'de> Deserialize<'de> for KernelConfig {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        UntaggedEnumVisitor::new()
            .expecting("a kernel configuration fragment or a list of fragments")
            .string(|part| Ok(Self(vec![part.to_owned()])))
            .seq(|parts| parts.deserialize().map(Self))
            .deserialize(deserializer)
    }
}

impl JsonSchema for KernelConfig {
    fn schema_name() -> std::borrow::Cow<'static, str> {
        "KernelConfig".into()
    }
    fn json_schema(_: &mut schemars::SchemaGenerator) -> schemars::Schema {
        schemars::json_schema!({
            "description": "A kernel configuration fragment, or a list of fragments in which later ones override earlier ones.",
            "anyOf": [{ "type": "string" }, { "type": "array", "items": { "type": "string" } }]
        })
    }
}

/// An overlay: a path, or a mapping with options for an xcluster-style `tar` script.
#[derive(Debug, Clone, PartialEq, Serialize, JsonSchema)]
#[serde(untagged)]
pub enum OverlaySource {
    /// The path of the overlay.
    Path(String),
    /// An overlay with options.
    Full(OverlayOptions),
}

impl<'de> Deserialize<'de> for OverlaySource {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        UntaggedEnumVisitor::new()
            .expecting("the path of an overlay, or a mapping with `path` and options")
            .string(|path| Ok(Self::Path(path.to_owned())))
            .map(|options| options.deserialize().map(Self::Full))
            .deserialize(deserializer)
    }
}

/// An overlay and its options.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct OverlayOptions {
    /// A directory, a tar archive, or a directory with an executable `tar` script.
    pub path: String,
    /// Environment variables for the script, such as `SETUP: ipv6`. Nothing is inherited from your
    /// environment: the script gets a standard PATH, an empty HOME directory and `LANG=C`.
    #[serde(default)]
    pub environment: BTreeMap<String, String>,
    /// Paths outside the overlay that the script reads. The layer is rebuilt when their contents change.
    #[serde(default)]
    pub inputs: Vec<String>,
    /// Directories to search when the script calls `$XCLUSTER ovld NAME`. Overlays found there also count as inputs.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub search: Vec<String>,
    /// Programs to provide to the script, in the same format as a recipe's `programs`. They are placed on the script's
    /// PATH and in `$GOPATH/bin`, `$XCLUSTER_WORKSPACE/bin` and `$KUBERNETESD`. With `to: /NAME.tgz/DIR`, they are
    /// placed in the archive `NAME.tgz` in `$ARCHIVE`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub programs: Vec<Programs>,
    /// Whether files keep their numeric owners if the overlay is a plain directory. By default, they are owned by root.
    #[serde(default)]
    pub keep_owners: bool,
    /// Whether to give the directories and executables of a plain directory mode 0755, and its other files 0644. Use it
    /// for an overlay in Git, whose modes otherwise depend on the umask of the checkout.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub portable_modes: bool,
}

impl OverlaySource {
    /// Returns the overlay's options, using defaults if only a path was given.
    pub fn options(&self) -> OverlayOptions {
        match self {
            Self::Path(path) => OverlayOptions {
                path: path.clone(),
                environment: BTreeMap::new(),
                inputs: Vec::new(),
                search: Vec::new(),
                programs: Vec::new(),
                keep_owners: false,
                portable_modes: false,
            },
            Self::Full(o) => o.clone(),
        }
    }
}

/// A file, symlink or directory in the image. Set exactly one of `contents`, `source`, `symlink` and `directory`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct File {
    /// The absolute path in the image.
    pub path: String,
    /// The text to write to the file.
    #[serde(default)]
    pub contents: Option<String>,
    /// A file to copy. The path is relative to the recipe.
    #[serde(default)]
    pub source: Option<String>,
    /// Create a symlink to this target.
    #[serde(default)]
    pub symlink: Option<String>,
    /// Create a directory.
    #[serde(default)]
    pub directory: bool,
    /// The permissions as an octal string. Defaults to `"0644"` for files and `"0755"` for directories.
    #[serde(default)]
    pub mode: Option<String>,
    /// The owner's user ID. Defaults to 0.
    #[serde(default)]
    pub uid: u32,
    /// The owner's group ID. Defaults to 0.
    #[serde(default)]
    pub gid: u32,
    /// Whether to skip this entry if `source` does not exist.
    #[serde(default)]
    pub optional: bool,
}

/// A command that runs once at each boot.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Onboot {
    /// The name to show in the log.
    pub name: String,
    /// The program and its arguments. No shell is involved.
    pub command: Vec<String>,
    /// Environment variables to add to a minimal default environment.
    #[serde(default)]
    pub environment: BTreeMap<String, String>,
    /// The timeout in seconds, after which the command is killed. A failure is reported but does not stop the boot.
    /// Defaults to 60.
    #[serde(default)]
    pub timeout_s: Option<u32>,
}

/// A list that a recipe appends to its parent's, unless `replace` names it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum InheritedList {
    /// The parent's `programs`.
    Programs,
    /// The parent's `overlays`.
    Overlays,
    /// The parent's container `images`.
    Images,
}

/// When to restart a service that has exited.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Default)]
#[serde(rename_all = "kebab-case")]
pub enum Restart {
    /// Always restart the service, with backoff.
    #[default]
    Always,
    /// Restart the service unless it exited with code 0.
    OnFailure,
    /// Never restart the service.
    Never,
}

/// A long-running service that the node supervises.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Service {
    /// The service's name, which must be unique on the node. It also names the log.
    pub name: String,
    /// The program and its arguments. No shell is involved, and the program must stay in the foreground. Here and in
    /// `environment`, `$(STEAD_NODE)`, `$(STEAD_NODE_INDEX)` and `$(STEAD_NODE_ADDRESS)` stand for the node's name, the
    /// number at the end of that name, and its first address. They are also environment variables.
    pub command: Vec<String>,
    /// Environment variables to add to a minimal default environment.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub environment: BTreeMap<String, String>,
    /// Services that must be ready before this one starts.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub after: Vec<String>,
    /// When to restart the service after it exits. Defaults to `always`.
    #[serde(default)]
    pub restart: Restart,
    /// The cgroup path relative to the node's cgroup, such as `systemreserved/ntp`. Defaults to `services/<name>`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cgroup: Option<String>,
    /// The readiness check. By default, the service is ready as soon as it starts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ready: Option<Readiness>,
    /// The signal that stops the service. Defaults to `TERM`. For Incus, `PWR` also stops its instances.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stop_signal: Option<String>,
    /// The seconds to wait after the stop signal before sending `KILL`. Defaults to 20.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stop_timeout_s: Option<u32>,
    /// The maximum number of open files. Defaults to the node's own limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nofile: Option<u64>,
    /// Whether to send the stop signal only to the main process instead of the entire cgroup. Engines need this,
    /// because an engine's cgroup also contains its instances.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stop_main_only: bool,
}

impl Service {
    /// Creates a service with default settings.
    pub fn new<'a>(name: &str, command: impl IntoIterator<Item = &'a str>) -> Self {
        Self {
            name: name.to_owned(),
            command: command.into_iter().map(str::to_owned).collect(),
            environment: BTreeMap::new(),
            after: Vec::new(),
            restart: Restart::default(),
            cgroup: None,
            ready: None,
            stop_signal: None,
            stop_timeout_s: None,
            nofile: None,
            stop_main_only: false,
        }
    }
}

/// A readiness check. Set exactly one key.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Readiness {
    /// Ready when this Unix socket accepts a connection.
    UnixSocket(String),
    /// Ready when this TCP port on the loopback address accepts a connection.
    TcpPort(u16),
    /// Ready when this path exists.
    Path(String),
    /// Ready when this command exits with code 0.
    Command(Vec<String>),
    /// Ready when the service itself has exited with code 0. Write `ready: exit` for a job that others wait for.
    Exit,
}

/// A filesystem type.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Filesystem {
    /// The ext4 filesystem.
    Ext4,
    /// The XFS filesystem.
    Xfs,
    /// The btrfs filesystem.
    Btrfs,
}

/// A rule that selects a disk, formats it and mounts it. A disk is formatted only if it has no signature of any kind.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct DiskRule {
    /// The rule's name, shown in the node's status.
    pub name: String,
    /// How to select the device.
    #[serde(rename = "match")]
    pub matches: DiskMatch,
    /// The filesystem to create on a blank device.
    pub filesystem: Filesystem,
    /// The filesystem label, at most 12 characters long (the limit of XFS).
    pub label: String,
    /// The mount point. If omitted, the disk is only formatted, as for an engine's storage pool.
    #[serde(default)]
    pub mount: Option<String>,
    /// Bind mounts to create before services start, as `path on the disk: path in the root`. They are created
    /// only if `mount` is set.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub binds: BTreeMap<String, String>,
}

/// How a disk rule selects its device. Set exactly one key.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum DiskMatch {
    /// Match the serial number of a virtio or SCSI drive. The serial number of a disk that is declared in a cluster
    /// file is the disk's name.
    Serial(String),
    /// Match the device with this filesystem label, or else the first blank device.
    LabelOrFirstBlank(String),
    /// Match a device path, such as `/dev/vdc`.
    Device(String),
}

impl Recipe {
    /// Validates the combination of keys, except for `programs`.
    pub fn check(&self) -> Result<(), KeyError> {
        let err = |key: String, reason: &str| Err(KeyError::new(key, reason));
        for (key, count) in [
            ("programs", self.programs.len()),
            ("overlays", self.overlays.len()),
            ("images", self.images.len()),
            ("carries", self.carries.len()),
        ] {
            check_count(key, "entries", count, MAX_ENTRIES)?;
        }
        if let Some(k) = &self.kernel {
            for (key, is_set) in [("source", k.source.is_some()), ("patches", !k.patches.is_empty())] {
                if is_set && k.build.is_none() {
                    return err(format!("kernel.{key}"), "requires `build`, such as `build: minimal`");
                }
            }
            if !k.dkms.is_empty() && k.package.is_none() {
                return err("kernel.dkms".into(), "requires `package`, which provides the kernel's headers");
            }
            k.source.iter().try_for_each(KernelSource::check)?;
            let given = [k.package.is_some(), k.path.is_some(), k.image.is_some(), k.build.is_some()];
            if given.into_iter().filter(|given| *given).count() != 1 {
                return err("kernel".into(), KERNEL_SOURCE_ERROR);
            }
            if self.kind != RecipeKind::Node {
                return err(
                    "kernel".into(),
                    "only a node image has a kernel; other images use their host's kernel",
                );
            }
        }
        match (&self.container, self.kind) {
            (Some(container), RecipeKind::Container) => container.check()?,
            (Some(_), _) => {
                return err("container".into(), "the `container` section requires `kind: container`");
            }
            _ => {}
        }
        if self.kind == RecipeKind::Container && self.system != SystemSpec::default() {
            return err(
                "kind".into(),
                "a container image cannot have `hostname`, `sysctl`, `onboot`, `services`, `disks` or `engine`",
            );
        }
        if self.kind != RecipeKind::Container && self.base == Base::Scratch {
            return err("base".into(), "`scratch` requires `kind: container`");
        }
        if let Base::Oci(o) = &self.base
            && o.reference.as_ref().is_some_and(String::is_empty)
        {
            return err("base.oci.ref".into(), "the value is empty; expected a tag or a digest");
        }
        if let Base::Debian(d) = &self.base {
            let word = |s: &String| is_debian_name(s);
            let is_package = |entry: &String| {
                Architecture::ALL
                    .into_iter()
                    .filter_map(|it| select::package(entry, it))
                    .all(|name| word(&name))
            };
            for (key, bad) in [
                ("packages", d.packages.iter().find(|v| !is_package(v))),
                ("components", d.components.iter().find(|v| !word(v))),
            ] {
                if let Some(bad) = bad {
                    return Err(KeyError::new(
                        format!("base.debian.{key}"),
                        format!("{bad:?} is not a valid Debian name"),
                    ));
                }
            }
            // mmdebstrap also accepts the path of a sources.list file, or sources.list lines.
            let is_lines = |mirror: &str| mirror.starts_with("deb ");
            if let Some(bad) = d
                .mirror
                .as_ref()
                .filter(|m| m.starts_with('-') || !is_lines(m) && m.trim_end().contains(char::is_control))
            {
                return Err(KeyError::new(
                    "base.debian.mirror",
                    format!("{bad:?} is not a valid mirror URL"),
                ));
            }
            if let Some(bad) =
                d.snapshot.as_ref().filter(|s| s.contains(|c: char| c.is_whitespace() || c.is_control()))
            {
                return Err(KeyError::new(
                    "base.debian.snapshot",
                    format!("{bad:?} is not a timestamp such as 20261101T000000Z"),
                ));
            }
            if !d.essential && self.kind != RecipeKind::Container {
                let reason = "only a container image can omit Debian's essential packages";
                return err("base.debian.essential".into(), reason);
            }
            Debian::archive(&d.suite, None).map_err(|reason| KeyError::new("base.debian.suite", reason))?;
        }
        if !self.images.is_empty() && self.kind != RecipeKind::Node {
            return err("images".into(), "only a node image can preload container images");
        }
        if !self.carries.is_empty() && self.kind != RecipeKind::Container {
            return err("carries".into(), "only a container image can embed other images");
        }
        if let Some(twice) =
            self.carries.iter().enumerate().find(|(n, image)| self.carries[..*n].contains(image))
        {
            return Err(KeyError::new("carries", format!("{} is listed twice", twice.1)));
        }
        oci::check_all(&self.images)?;
        for f in &self.files {
            let sources = usize::from(f.contents.is_some())
                + usize::from(f.source.is_some())
                + usize::from(f.symlink.is_some())
                + usize::from(f.directory);
            if sources != 1 {
                return Err(KeyError::new(
                    "files",
                    format!(
                        "{} must set exactly one of `contents`, `source`, `symlink` and `directory`",
                        f.path
                    ),
                ));
            }
            if !f.path.starts_with('/') || f.path.split('/').any(|p| p == "..") || f.path.contains('\0') {
                return Err(KeyError::new(
                    "files",
                    format!("path {:?} must be absolute and must not contain \"..\"", f.path),
                ));
            }
            if let Some(m) = &f.mode
                && u32::from_str_radix(m, 8).map_or(true, |m| m > 0o7777)
            {
                return Err(KeyError::new(
                    "files",
                    format!("{} has the invalid mode {m:?}; expected an octal number up to 7777", f.path),
                ));
            }
        }
        self.system.check()
    }
}

impl SystemSpec {
    /// Validates the settings after they have been merged with the image's settings. Every service dependency must
    /// exist.
    pub fn check(&self) -> Result<(), KeyError> {
        self.check_partial()?;
        let names: BTreeSet<&str> = self.services.iter().map(|s| s.name.as_str()).collect();
        for (i, s) in self.services.iter().enumerate() {
            if let Some(missing) = s.after.iter().find(|a| !names.contains(a.as_str())) {
                return Err(KeyError::new(
                    format!("services[{i}].after"),
                    format!("service {} depends on the unknown service {missing:?}", s.name),
                ));
            }
        }
        Ok(())
    }

    /// Validates settings that have not been merged with the image's settings yet. A service may depend on a service
    /// that only the image defines.
    pub fn check_partial(&self) -> Result<(), KeyError> {
        // The hostname is written to /etc/hostname and /etc/hosts.
        let is_separator = |c: char| c.is_whitespace() || c.is_control();
        if let Some(bad) = self.hostname.as_ref().filter(|name| name.trim_end().contains(is_separator)) {
            return Err(KeyError::new(
                "hostname",
                format!("{bad:?} must not contain whitespace or control characters"),
            ));
        }
        for (key, value) in &self.sysctl {
            let at = || format!("sysctl.{key}");
            if !is_sysctl(key) {
                let reason = "is not a kernel parameter name such as vm.max_map_count";
                return Err(KeyError::new(at(), format!("{key:?} {reason}")));
            }
            if value.0.trim().is_empty() || value.0.trim_end().contains(['\n', '\0']) {
                return Err(KeyError::new(
                    at(),
                    format!("the value {:?} must be a single, non-empty line", value.0),
                ));
            }
        }
        for o in &self.onboot {
            if o.command.is_empty() {
                return Err(KeyError::new("onboot", format!("the command of {} is empty", o.name)));
            }
        }
        let mut names = BTreeSet::new();
        for (i, s) in self.services.iter().enumerate() {
            let at = |key: &str| format!("services[{i}].{key}");
            if s.name.is_empty()
                || !s.name.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_.@".contains(&b))
                || s.name.starts_with('.')
            {
                return Err(KeyError::new(
                    at("name"),
                    format!(
                        "{:?} is not a valid service name; use letters, digits, '-', '_', '.' and '@'",
                        s.name
                    ),
                ));
            }
            if !names.insert(s.name.as_str()) {
                return Err(KeyError::new(at("name"), format!("service {} is defined twice", s.name)));
            }
            if s.command.first().is_none_or(String::is_empty) {
                return Err(KeyError::new(
                    at("command"),
                    format!("the command of service {} is empty", s.name),
                ));
            }
            if let Some(signal) = s.stop_signal.as_deref().filter(|s| !is_signal(s)) {
                let known = STOP_SIGNALS.join(", ");
                return Err(KeyError::new(
                    at("stop_signal"),
                    format!("{signal:?} is not a supported stop signal, expected one of {known}"),
                ));
            }
            if let Some(Readiness::Command(command)) = &s.ready
                && command.is_empty()
            {
                return Err(KeyError::new(
                    at("ready"),
                    format!("the readiness command of service {} is empty", s.name),
                ));
            }
            if let Some(c) = &s.cgroup
                && (c.starts_with('/') || c.split('/').any(|p| p.is_empty() || p == ".." || p == "."))
            {
                return Err(KeyError::new(
                    at("cgroup"),
                    format!("service {} has the invalid cgroup {c:?}; expected a relative path", s.name),
                ));
            }
        }
        start_order(&self.services).map_err(|cycle| {
            KeyError::new("services", format!("dependency cycle: {}", cycle.join(" -> ")))
        })?;
        for d in &self.disks {
            if d.label.is_empty() || d.label.len() > 12 {
                return Err(KeyError::new(
                    "disks",
                    format!("disk rule {}: label {:?} must have 1 to 12 characters", d.name, d.label),
                ));
            }
        }
        Ok(())
    }

    /// Merges `over` into these settings. Maps are merged by key and lists by name, with `over` taking precedence.
    #[must_use]
    pub fn merged(mut self, over: &Self) -> Self {
        if over.hostname.is_some() {
            self.hostname.clone_from(&over.hostname);
        }
        self.sysctl.extend(over.sysctl.clone());
        merge_by(&mut self.onboot, &over.onboot, |o| o.name.clone());
        merge_by(&mut self.services, &over.services, |s| s.name.clone());
        merge_by(&mut self.disks, &over.disks, |d| d.name.clone());
        if over.engine != EngineKind::None {
            self.engine = over.engine;
        }
        self
    }
}

/// The signals that can stop a service, without the `SIG` prefix.
pub const STOP_SIGNALS: [&str; 10] =
    ["TERM", "INT", "QUIT", "HUP", "KILL", "USR1", "USR2", "PWR", "WINCH", "CONT"];

pub fn is_signal(name: &str) -> bool {
    STOP_SIGNALS.contains(&name.strip_prefix("SIG").unwrap_or(name))
}

/// Appends `over` to `into`. An item replaces the earlier item with the same name, in place.
pub(crate) fn merge_by<T: Clone>(into: &mut Vec<T>, over: &[T], name: fn(&T) -> String) {
    let mut places: BTreeMap<String, usize> = BTreeMap::new();
    for (at, item) in into.iter().enumerate() {
        places.entry(name(item)).or_insert(at);
    }
    for item in over {
        let at = *places.entry(name(item)).or_insert(into.len());
        match into.get_mut(at) {
            Some(old) => *old = item.clone(),
            None => into.push(item.clone()),
        }
    }
}

/// Returns the indices of `services` in dependency order. Independent services keep their original order.
///
/// # Errors
/// Returns the names of the services that are blocked by a dependency cycle.
pub fn start_order(services: &[Service]) -> Result<Vec<usize>, Vec<String>> {
    // This is Kahn's algorithm. Dependencies on services that are not in the list are ignored.
    let places: BTreeMap<&str, usize> = services.iter().map(|s| s.name.as_str()).zip(0..).collect();
    let mut dependents = vec![Vec::new(); services.len()];
    let mut pending = vec![0_usize; services.len()];
    for (at, service) in services.iter().enumerate() {
        for dependency in service.after.iter().filter_map(|name| places.get(name.as_str())) {
            dependents[*dependency].push(at);
            pending[at] += 1;
        }
    }
    let mut ready: BTreeSet<usize> = (0..services.len()).filter(|at| pending[*at] == 0).collect();
    let mut order = Vec::with_capacity(services.len());
    while let Some(next) = ready.pop_first() {
        order.push(next);
        for &dependent in &dependents[next] {
            pending[dependent] -= 1;
            if pending[dependent] == 0 {
                ready.insert(dependent);
            }
        }
    }
    if order.len() == services.len() {
        return Ok(order);
    }
    Err(services
        .iter()
        .zip(pending)
        .filter(|(_, pending)| *pending > 0)
        .map(|(s, _)| s.name.clone())
        .collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const GOOD: &str = "name: base\nbase:\n  debian: {suite: trixie, packages: [iproute2]}\nkernel: {package: linux-image-cloud-amd64}\n\
        sysctl: {vm.max_map_count: 262144}\nservices:\n- name: a\n  command: [/bin/a]\n  after: [b]\n- name: b\n  command: [/bin/b]\n";

    #[test]
    fn parses_a_recipe() {
        let r = Recipe::from_yaml("r.yaml", GOOD).unwrap();
        assert_eq!(r.system.sysctl["vm.max_map_count"], Scalar("262144".into()));
        assert_eq!(start_order(&r.system.services).unwrap(), [1, 0]);
    }

    #[test]
    fn scalars_are_preserved_as_written() {
        for text in ["1.50", "0755", "1e3", "yes", "0x1F", "1_000", "12345678901234567890123", ".inf"] {
            let yaml = GOOD
                .replace("262144", text)
                .replace("command: [/bin/a]", &format!("command: [/bin/a]\n  environment: {{A: {text}}}"));
            let system = Recipe::from_yaml("r.yaml", &yaml).unwrap().system;
            assert_eq!(system.sysctl["vm.max_map_count"].0, text);
            assert_eq!(system.services[0].environment["A"], text);
        }
    }

    #[test]
    fn validation_errors_report_line_and_key() {
        let err = |t: String| Recipe::from_yaml("r.yaml", &t).unwrap_err().to_string();
        assert!(err(GOOD.replace("sysctl", "sysctls")).starts_with("r.yaml:5:1: unknown key \"sysctls\""));
        assert!(
            err(GOOD.replace("after: [b]", "after: [c]")).contains("depends on the unknown service \"c\"")
        );
        assert!(
            err(GOOD.replace("command: [/bin/b]", "command: [/bin/b]\n  after: [a]"))
                .contains("dependency cycle: a -> b")
        );
        assert!(err(GOOD.replace("iproute2", "'--hook=x'")).contains("is not a valid Debian name"));
        assert!(err(GOOD.replace("suite", "suit")).contains("did you mean \"suite\""));
    }

    #[test]
    fn container_image_keys_are_validated() {
        let good = "name: x\nkind: container\nbase: scratch\ncontainer:\n  names: [localhost:5000/a/b:v1.0]\n  entrypoint: [/a]\n";
        let read = Recipe::from_yaml("r.yaml", good).unwrap();
        assert_eq!((&read.base, read.container.unwrap().entrypoint.len()), (&Base::Scratch, 1));
        for (was, is, expected) in [
            ("kind: container", "kind: node", "the `container` section requires"),
            ("kind: container", "kind: container\nhostname: h", "a container image cannot have `hostname`"),
            ("kind: container", "kind: container\nkernel: {path: k}", "only a node image has a kernel"),
            ("b:v1.0", "b", "has no tag"),
            ("b:v1.0", "B:v1.0", "is not a valid image reference"),
            ("localhost:5000/a/b:v1.0", "b:v1", "is not a fully qualified image reference"),
            ("[/a]", "[/a]\n  working_directory: srv", "is not an absolute path"),
            ("[/a]", "[\"\"]", "the program name must not be empty"),
            ("[/a]", "[/a]\nimages: [{recipe: a}]", "only a node image can preload container images"),
        ] {
            let error = Recipe::from_yaml("r.yaml", &good.replace(was, is)).unwrap_err().to_string();
            assert!(error.contains(expected), "{is}: {error}");
        }
        let error = Recipe::from_yaml("r.yaml", "name: x\nbase: scratch\n").unwrap_err().to_string();
        assert!(error.contains("`scratch` requires `kind: container`"), "{error}");
        let yaml = "name: x\nkind: container\nbase: {debian: {suite: trixie, essential: false}}\n";
        assert!(Recipe::from_yaml("r.yaml", yaml).is_ok());
        let error =
            Recipe::from_yaml("r.yaml", &yaml.replace("container", "instance")).unwrap_err().to_string();
        assert!(error.contains("only a container image can omit"), "{error}");
    }

    #[test]
    fn oci_base_accepts_an_optional_reference() {
        let base = |text: &str| Recipe::from_yaml("r.yaml", &format!("name: x\nbase: {{oci: {text}}}\n"));
        let of = |path: &str, reference: Option<&str>| {
            Base::Oci(OciBase { path: path.into(), reference: reference.map(str::to_owned) })
        };
        assert_eq!(base("layout").unwrap().base, of("layout", None));
        assert_eq!(base("{path: layout, ref: v1}").unwrap().base, of("layout", Some("v1")));
        assert_eq!(base("{path: layout, ref: \"1.50\"}").unwrap().base, of("layout", Some("1.50")));
        assert!(base("{path: layout, tag: v1}").unwrap_err().to_string().contains("tag"));
        assert!(base("{path: layout, ref: \"\"}").unwrap_err().to_string().contains("a tag or a digest"));
    }

    proptest! {
        /// For any dependency graph, the result is either a valid order or a cycle.
        #[test]
        fn order_respects_after(edges in proptest::collection::vec((0usize..8, 0usize..8), 0..20)) {
            let services: Vec<Service> = (0..8).map(|i| Service {
                name: format!("s{i}"), command: vec!["x".into()], environment: BTreeMap::new(),
                after: edges.iter().filter(|(a, _)| *a == i).map(|(_, b)| format!("s{b}")).collect(),
                restart: Restart::Always, cgroup: None, ready: None, stop_signal: None, stop_timeout_s: None,
                nofile: None, stop_main_only: false,
            }).collect();
            match start_order(&services) {
                Ok(order) => {
                    prop_assert_eq!(order.len(), 8);
                    for (pos, i) in order.iter().enumerate() {
                        for a in &services[*i].after {
                            let dep = services.iter().position(|s| &s.name == a).unwrap();
                            prop_assert!(order[..pos].contains(&dep));
                        }
                    }
                }
                Err(cycle) => {
                    // Every reported service depends on another reported service.
                    for name in &cycle {
                        let s = services.iter().find(|s| &s.name == name).unwrap();
                        prop_assert!(s.after.iter().any(|a| cycle.contains(a)));
                    }
                }
            }
        }
    }
}
