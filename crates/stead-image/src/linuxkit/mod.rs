//! Converts a LinuxKit configuration into a recipe.
//!
//! A LinuxKit system consists of containers, while a Stead node consists of packages. LinuxKit's standard containers
//! are mapped to built-in node features or to Debian packages. Third-party containers are reported to the user instead
//! of being converted.

mod disk;

use serde::{Deserialize, Serialize, de::IgnoredAny};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use stead_core::{
    names::{ImageName, NameError},
    text::{self, SpecError},
};
use stead_spec::recipe::{DiskRule, File, Onboot, Service};

/// The result of a conversion.
#[derive(Debug)]
pub struct Imported {
    /// The recipe as YAML. File paths are copied unchanged.
    pub recipe: String,
    /// One message for each item that was not converted or is configured elsewhere in Stead.
    pub skipped: Vec<String>,
}

/// A LinuxKit configuration. Unknown keys are rejected, so that an unrelated YAML file is not accepted by mistake.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct LinuxKit {
    #[serde(default)]
    kernel: Kernel,
    #[serde(default)]
    init: Vec<String>,
    #[serde(default)]
    onboot: Vec<Container>,
    #[serde(default)]
    onshutdown: Vec<Container>,
    #[serde(default)]
    services: Vec<Container>,
    #[serde(default)]
    files: Vec<SystemFile>,
    #[serde(default)]
    volumes: Vec<Value>,
    // Ignored, because Stead verifies downloads by digest.
    #[serde(default, rename = "trust")]
    _trust: Value,
}

#[derive(Deserialize, Default)]
struct Kernel {
    #[serde(default)]
    image: String,
    #[serde(default)]
    cmdline: String,
    #[serde(default)]
    ucode: Option<String>,
    #[serde(flatten)]
    other: BTreeMap<String, Value>,
}

#[derive(Deserialize)]
struct Container {
    name: String,
    image: String,
    #[serde(default)]
    command: Vec<String>,
    /// The keys that configure the container itself, such as `binds` and `env`.
    #[serde(flatten)]
    settings: BTreeMap<String, Value>,
}

#[derive(Deserialize)]
struct SystemFile {
    path: String,
    contents: Option<String>,
    source: Option<String>,
    symlink: Option<String>,
    #[serde(default)]
    directory: bool,
    mode: Option<String>,
    #[serde(default)]
    uid: Value,
    #[serde(default)]
    gid: Value,
    #[serde(default)]
    optional: bool,
    metadata: Option<String>,
    #[serde(flatten)]
    other: BTreeMap<String, Value>,
}

/// The subset of a recipe that the conversion produces, in the usual key order.
#[derive(Serialize)]
struct RecipeOutput {
    name: ImageName,
    description: &'static str,
    base: Value,
    kernel: Value,
    files: Vec<File>,
    sysctl: BTreeMap<String, String>,
    onboot: Vec<Onboot>,
    services: Vec<Service>,
    disks: Vec<DiskRule>,
}

/// LinuxKit containers whose function is built into a node, such as entropy and the power button.
const BUILT_IN: [&str; 4] = ["acpid", "init", "rngd", "runc"];
/// The directory that LinuxKit's `sysctl` container reads.
const SYSCTL_DIR: &str = "/etc/sysctl.d/";
/// Packages that all built-in recipes install.
const PACKAGES: [&str; 3] = ["iproute2", "kmod", "mount"];

/// Converts a LinuxKit configuration into a recipe called `name`. `file` is used in error messages.
pub fn import(file: &str, yaml: &str, name: ImageName) -> Result<Imported, SpecError> {
    let from: LinuxKit = text::from_yaml(file, yaml)?;
    if text::from_yaml::<BTreeMap<String, IgnoredAny>>(file, yaml).is_ok_and(|keys| keys.is_empty()) {
        return Err(SpecError::for_key(
            file,
            yaml,
            "kernel",
            "is missing, like every other LinuxKit section",
        ));
    }
    let mut parts = Parts::default();
    if !from.kernel.image.is_empty() {
        parts.skipped.push(format!("kernel {}: replaced by the Debian kernel", from.kernel.image));
    }
    if !from.kernel.cmdline.is_empty() {
        parts.skipped.push(format!(
            "kernel arguments: pass them with `stead image disk --cmdline \"{}\"`",
            from.kernel.cmdline
        ));
    }
    parts.skipped.extend(
        from.kernel
            .ucode
            .map(|_| "CPU microcode: add the package intel-microcode or amd64-microcode".to_owned()),
    );
    parts.skip_keys("kernel", &from.kernel.other);
    for image in &from.init {
        parts.init(image);
    }
    for container in &from.onboot {
        parts.onboot(container);
    }
    for container in &from.services {
        parts.service(container);
    }
    parts
        .skipped
        .extend(from.onshutdown.iter().map(|c| format!("shutdown container {} ({})", c.name, c.image)));
    parts.skipped.extend((!from.volumes.is_empty()).then(|| "volumes".to_owned()));
    let files: Vec<File> = from.files.into_iter().map(|file| parts.file(file)).collect();
    let sysctl = parts.sysctl(&files);
    if parts.disk.is_only_mounted() {
        parts
            .skipped
            .push("a mount without `format`: `disks` formats a blank disk if none has the label".to_owned());
    }
    let (disks, tools): (Vec<_>, Vec<_>) = parts.disk.rule().into_iter().unzip();
    let packages: BTreeSet<&str> = PACKAGES.into_iter().chain(parts.packages).chain(tools).collect();
    let out = RecipeOutput {
        name,
        description: "Imported from LinuxKit",
        base: serde_json::json!({ "debian": { "suite": "trixie", "packages": packages } }),
        kernel: serde_json::json!({ "package": "linux-image-amd64" }),
        files,
        sysctl,
        onboot: parts.onboot,
        services: parts.services,
        disks,
    };
    let failed = |e: &dyn std::fmt::Display| {
        SpecError::for_key(file, yaml, "", format!("cannot serialize the recipe: {e}"))
    };
    let value = serde_json::to_value(&out).map_err(|e| failed(&e))?;
    let recipe = serde_saphyr::to_string(&without_defaults(value)).map_err(|e| failed(&e))?;
    Ok(Imported { recipe, skipped: parts.skipped })
}

/// Derives a recipe name from a file name. Fails if the result is not a valid image name.
pub fn recipe_name(file: &str) -> Result<ImageName, NameError> {
    let file = file.rsplit('/').next().unwrap_or_default();
    let stem = file.split('.').next().unwrap_or_default().to_ascii_lowercase().replace('_', "-");
    ImageName::new(stem)
}

/// Removes keys with empty or default values, to keep the recipe readable.
fn without_defaults(value: Value) -> Value {
    let is_default = |value: &Value| match value {
        Value::Null | Value::Bool(false) => true,
        Value::Number(n) => n.as_u64() == Some(0),
        Value::Array(items) => items.is_empty(),
        Value::Object(keys) => keys.is_empty(),
        _ => false,
    };
    match value {
        Value::Array(items) => items.into_iter().map(without_defaults).collect(),
        Value::Object(keys) => {
            let keys = keys.into_iter().map(|(key, value)| (key, without_defaults(value)));
            Value::Object(keys.filter(|(_, value)| !is_default(value)).collect())
        }
        other => other,
    }
}

/// The recipe parts collected during a conversion.
#[derive(Default)]
struct Parts {
    packages: Vec<&'static str>,
    onboot: Vec<Onboot>,
    services: Vec<Service>,
    skipped: Vec<String>,
    disk: disk::Disk,
    /// Whether the configuration applies the files in [`SYSCTL_DIR`].
    applies_sysctls: bool,
}

/// Returns the short name of a standard LinuxKit container, such as `sshd` for `linuxkit/sshd:v1.0`.
fn standard_name(image: &str) -> Option<&str> {
    let name = image.strip_prefix("docker.io/").unwrap_or(image).strip_prefix("linuxkit/")?;
    name.split([':', '@']).next()
}

impl Parts {
    fn skip(&mut self, container: &Container) {
        let Container { name, image, .. } = container;
        self.skipped.push(format!(
            "{name}: {image} has no Stead equivalent; add a package or program that replaces it"
        ));
    }

    /// Reports the container settings of a converted container, which runs as a plain process.
    fn skip_settings(&mut self, Container { name, settings, .. }: &Container) {
        if !settings.is_empty() {
            let keys: Vec<&str> = settings.keys().map(String::as_str).collect();
            self.skipped.push(format!("{name}: the container's settings ({})", keys.join(", ")));
        }
    }

    /// Returns the kernel parameters in the sysctl.d(5) files. Later file names take precedence.
    fn sysctl(&mut self, files: &[File]) -> BTreeMap<String, String> {
        let mut files: Vec<&File> = files
            .iter()
            .filter(|file| self.applies_sysctls && !file.directory && file.path.starts_with(SYSCTL_DIR))
            .collect();
        files.sort_by_key(|file| &file.path);
        let mut values = BTreeMap::new();
        for File { path, contents, .. } in files {
            let Some(contents) = contents else {
                self.skipped
                    .push(format!("{path}: nodes do not read this file; copy its parameters to `sysctl`"));
                continue;
            };
            for line in contents
                .lines()
                .map(str::trim)
                .filter(|line| !line.is_empty() && !line.starts_with(['#', ';']))
            {
                let is_key = |key: &str| {
                    key.contains('.') && key.bytes().all(|b| b.is_ascii_alphanumeric() || b"._-".contains(&b))
                };
                match line
                    .split_once('=')
                    .map(|(key, value)| (key.trim().trim_start_matches('-'), value.trim()))
                {
                    Some((key, value)) if is_key(key) && !value.is_empty() => {
                        values.insert(key.to_owned(), value.to_owned());
                    }
                    _ => self.skipped.push(format!("{path}: the line {line:?}")),
                }
            }
        }
        values
    }

    fn init(&mut self, image: &str) {
        match standard_name(image) {
            Some("containerd") => self
                .skipped
                .push("containerd: not needed, because Stead runs services as processes".to_owned()),
            Some("ca-certificates") => self.packages.push("ca-certificates"),
            Some("firmware" | "firmware-all") => {
                self.skipped.push("firmware: add the Debian firmware packages for your devices".to_owned());
            }
            Some(name) if BUILT_IN.contains(&name) => {}
            _ => self.skipped.push(format!("init image {image}")),
        }
    }

    fn onboot(&mut self, container: &Container) {
        let Container { name, command, .. } = container;
        let args: Vec<&str> = command.iter().map(String::as_str).collect();
        match standard_name(&container.image) {
            Some("dhcpcd") => self.note_dhcp(),
            Some("ip") => {
                self.skipped.push(format!("{name}: configure addresses and routes in the node spec"))
            }
            Some("sysctl") => {
                self.applies_sysctls = true;
                self.skipped.push(format!(
                    "{name}: LinuxKit's default sysctl values; only those in `files` are converted"
                ));
            }
            Some(kind @ ("format" | "mount")) => {
                let unused = if kind == "format" { self.disk.format(&args) } else { self.disk.mount(&args) };
                self.skip_disk_arguments(container, unused);
            }
            Some("modprobe") if !args.is_empty() => self.onboot.push(Onboot {
                name: name.clone(),
                command: command.clone(),
                environment: BTreeMap::new(),
                timeout_s: None,
            }),
            Some(name) if BUILT_IN.contains(&name) => self.skip_command(container),
            _ => return self.skip(container),
        }
        self.skip_settings(container);
    }

    fn skip_disk_arguments(
        &mut self,
        Container { name, command, .. }: &Container,
        unused: Option<Vec<String>>,
    ) {
        let (words, reason) = match &unused {
            Some(unused) if unused.is_empty() => return,
            Some(unused) => (unused, "`disks` selects by a label of up to 12 bytes, or takes a blank disk"),
            None => (command, "only one disk is converted, and only if it is not a loop or encrypted device"),
        };
        self.skipped.push(format!("{name}: `{}`; {reason}", words.join(" ")));
    }

    fn skip_command(&mut self, Container { name, command, .. }: &Container) {
        if !command.is_empty() {
            self.skipped.push(format!("{name}: the command `{}`", command.join(" ")));
        }
    }

    fn skip_keys(&mut self, of: &str, keys: &BTreeMap<String, Value>) {
        self.skipped.extend(keys.keys().map(|key| format!("{of}: the key `{key}`")));
    }

    fn service(&mut self, container: &Container) {
        let mut add = |package, args: &[&str]| {
            self.packages.push(package);
            self.services.push(Service::new(&container.name, args.iter().copied()));
            self.skip_command(container);
        };
        match standard_name(&container.image) {
            Some("sshd") => {
                add("openssh-server", &["/usr/sbin/sshd", "-D", "-e"]);
                self.onboot.push(Onboot {
                    name: "ssh-host-keys".to_owned(),
                    command: ["/bin/sh", "-c", "mkdir -p /run/sshd && ssh-keygen -A"]
                        .map(str::to_owned)
                        .to_vec(),
                    environment: BTreeMap::new(),
                    timeout_s: None,
                });
            }
            Some("openntpd" | "ntpd" | "chronyd") => add("chrony", &["/usr/sbin/chronyd", "-d"]),
            Some("dhcpcd") => self.note_dhcp(),
            Some("getty") => self
                .skipped
                .push("getty: use `stead shell` instead, or add a service for console logins".to_owned()),
            Some(name) if BUILT_IN.contains(&name) => self.skip_command(container),
            _ => return self.skip(container),
        }
        self.skip_settings(container);
    }

    fn note_dhcp(&mut self) {
        let message = "dhcpcd: set `dhcp` on the interface in the node spec instead".to_owned();
        if !self.skipped.contains(&message) {
            self.skipped.push(message);
        }
    }

    fn file(&mut self, file: SystemFile) -> File {
        let SystemFile {
            path,
            contents,
            source,
            symlink,
            directory,
            mode,
            uid,
            gid,
            optional,
            metadata,
            other,
        } = file;
        let path = format!("/{}", path.trim_start_matches('/'));
        self.skip_keys(&path, &other);
        // LinuxKit's files are private by default, while those of a recipe are not.
        let mode = mode.or_else(|| (symlink.is_none() && !directory).then(|| "0600".to_owned()));
        if let Some(metadata) = metadata {
            self.skipped
                .push(format!("{path}: build metadata ({metadata}) is not generated, so the file is empty"));
        }
        // Report sources in the home directory, because recipes do not expand `~`. If such a file is optional, it would
        // otherwise be skipped silently, and it is usually an SSH key.
        let in_home = source.as_ref().filter(|source| source.starts_with('~'));
        self.skipped.extend(in_home.map(|source| {
            format!("{path}: copy {source} next to the recipe and update `source`, or remove the entry")
        }));
        let optional = optional && in_home.is_none();
        let mut id = |id: &Value| match id {
            Value::Null => 0,
            id => id
                .as_u64()
                .or_else(|| id.as_str()?.parse().ok())
                .and_then(|id| id.try_into().ok())
                .unwrap_or_else(|| {
                    self.skipped.push(format!("{path}: owner {id} is not numeric, so root is used"));
                    0
                }),
        };
        let (uid, gid) = (id(&uid), id(&gid));
        // An entry with no contents, source or type is an empty file.
        let has_nothing = source.is_none() && symlink.is_none() && !directory;
        let contents = contents.or_else(|| has_nothing.then(String::new));
        File { path, contents, source, symlink, directory, mode, uid, gid, optional }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use stead_spec::{Recipe, recipe::Filesystem};

    const NODE: &str = r#"
kernel: {image: "linuxkit/kernel:6.6.13", cmdline: "console=tty0"}
init: ["linuxkit/init:v1", "linuxkit/runc:v1", "linuxkit/containerd:v1", "linuxkit/ca-certificates:v1"]
onboot:
  - {name: sysctl, image: "linuxkit/sysctl:v1"}
  - {name: modules, image: "linuxkit/modprobe:v1", command: [modprobe, -a, br_netfilter]}
  - {name: format, image: "linuxkit/format:v1", command: [/usr/bin/format, -label, NODE, -type, xfs]}
  - {name: mount, image: "linuxkit/mount:v1", command: [/usr/bin/mountie, -label, NODE, /var/node]}
services:
  - {name: sshd, image: "linuxkit/sshd@sha256:00", binds: ["/a:/b"]}
  - {name: redis, image: "redis:7-alpine", capabilities: [all]}
files:
  - {path: root/.ssh/authorized_keys, source: ~/.ssh/id_rsa.pub, mode: "0600", optional: true}
  - {path: etc/issue, contents: hello, uid: "100", owner: me}
  - {path: etc/linuxkit.yml, metadata: yaml}
trust: {org: [linuxkit]}
"#;

    #[test]
    fn linuxkit_node_becomes_a_recipe() {
        let Imported { recipe, skipped: left_out } =
            import("k8s.yml", NODE, recipe_name("a/K8s_Node.yml").unwrap()).unwrap();
        let read = Recipe::from_yaml("recipe.yaml", &recipe).unwrap_or_else(|e| panic!("{e}\n{recipe}"));
        assert_eq!(read.name.as_str(), "k8s-node");
        assert_eq!(read.files[0].path, "/root/.ssh/authorized_keys");
        assert!(
            !read.files[0].optional && left_out.iter().any(|message| message.contains("~/.ssh/id_rsa.pub"))
        );
        assert_eq!(read.files[1].contents.as_deref(), Some("hello"));
        assert_eq!((read.files[1].mode.as_deref(), read.files[1].uid), (Some("0600"), 100));
        let disk = &read.system.disks[0];
        assert_eq!((disk.label.as_str(), disk.mount.as_deref()), ("NODE", Some("/var/node")));
        assert_eq!(disk.filesystem, Filesystem::Xfs);
        assert_eq!(read.system.onboot[0].command, ["modprobe", "-a", "br_netfilter"]);
        assert_eq!(read.system.services[0].name, "sshd");
        assert!(!recipe.contains("null") && !recipe.contains("false"), "{recipe}");
        let reported = |what: &str| left_out.iter().any(|message| message.contains(what));
        for what in [
            "linuxkit/kernel:6.6.13",
            "console=tty0",
            "redis:7-alpine",
            "containerd",
            "/etc/issue: the key `owner`",
            "build metadata (yaml)",
        ] {
            assert!(reported(what), "{what} was not reported: {left_out:#?}");
        }
        assert!(reported("sshd: the container's settings (binds)"), "{left_out:#?}");
    }

    #[test]
    fn sysctl_files_apply_and_further_disks_are_reported() {
        let yaml = r##"
onboot:
  - {name: tune, image: "linuxkit/sysctl:v1"}
  - {name: first, image: "linuxkit/mount:v1", command: [/usr/bin/mountie, /dev/sda1, /var/first]}
  - {name: looped, image: "linuxkit/losetup:v1", command: [/usr/bin/loopy, --create, /srv/image]}
  - {name: second, image: "linuxkit/mount:v1", command: [/usr/bin/mountie, /dev/loop0, /var/second]}
  - {name: formats, image: "linuxkit/binfmt:v1"}
files:
  - {path: etc/sysctl.d/60-late.conf, contents: "vm.swappiness=0\nmalformed\n"}
  - {path: etc/sysctl.d/50-own.conf, contents: "# x\nnet.ipv4.ip_forward = 1\nvm.swappiness = 9\n"}
  - {path: etc/sysctl.d/70-file.conf, source: own.conf, mode: 0640}
"##;
        let Imported { recipe, skipped } = import("a.yml", yaml, recipe_name("a").unwrap()).unwrap();
        let Recipe { system, files, .. } = Recipe::from_yaml("recipe.yaml", &recipe).unwrap();
        assert_eq!(files[2].mode.as_deref(), Some("0640"));
        let values = Vec::from_iter(system.sysctl.iter().map(|(key, value)| format!("{key}={}", value.0)));
        assert_eq!(values, ["net.ipv4.ip_forward=1", "vm.swappiness=0"]);
        assert_eq!(system.disks[0].mount.as_deref(), Some("/var/first"));
        for what in ["/dev/sda1", "losetup", "/var/second", "binfmt", "malformed", "70-file.conf"] {
            assert!(skipped.iter().any(|message| message.contains(what)), "{what}: {skipped:#?}");
        }
    }

    #[test]
    fn invalid_input_is_rejected() {
        let name = || recipe_name("x.yml").unwrap();
        for yaml in ["services: {a: 1}", "", "# nothing\n", "{}"] {
            assert!(import("x.yml", yaml, name()).is_err(), "{yaml:?}");
        }
        assert!(recipe_name("_.yml").is_err());
    }
}
