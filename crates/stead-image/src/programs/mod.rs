//! Collects a recipe's programs from Go modules, URLs and local paths into one layer.
//!
//! [`observe`] hashes the inputs of a source, [`Observed::build`] produces its programs, and [`tree`] lays out the
//! programs of all sources. Names, links and directories are applied only in the last step, so renaming a program does
//! not rebuild it.

pub mod elf;
pub(crate) mod go;
pub mod gomod;
mod sysroot;
pub(crate) mod toolchain;

use crate::{
    archive::{
        compression::decompressed,
        merge::Source,
        tarball,
        tarball::{Entry, Kind, TarError, TarPolicy},
    },
    digest::Key,
    download::{self, Download},
    error::{ImageError, IoContext, Result},
    store::{Scratch, Store, inputs::Inputs},
    tools,
    tools::{Canceller, UNSQUASHFS},
};
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    fs::File,
    io,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
};
use stead_core::{Architecture, Digest};
use stead_spec::{
    Artifact,
    programs::{Programs, image_path},
    recipe::Debian,
};

/// The file mode of every program.
const MODE: u32 = 0o755;
/// Size limit for a program. The combined Kubernetes binary is 178 MB.
pub(crate) const MAX_PROGRAM_BYTES: u64 = 2 << 30;
/// Maximum number of archive members to list in an error.
const SHOWN_FILES: usize = 10;

/// A program in the store.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Program {
    /// The file name to use if the recipe does not set one.
    pub name: String,
    pub artifact: Artifact,
    /// The dynamic loader or script interpreter, or `None` for a static executable.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub interpreter: Option<String>,
}

/// The programs from one source, in recipe order.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProgramParts {
    pub programs: Vec<Program>,
}

impl ProgramParts {
    pub fn blobs(&self) -> Vec<Digest> {
        self.programs.iter().map(|p| p.artifact.digest.clone()).collect()
    }
}

/// A program source whose inputs have been resolved and hashed.
#[derive(Debug, Clone)]
pub(crate) struct Observed {
    /// Name of the step in the build plan.
    pub step: String,
    /// A human-readable description of the step.
    pub description: String,
    /// The command that the step runs, or empty if it runs none.
    pub argv: Vec<String>,
    /// The cache key.
    pub inputs: Digest,
    /// The Go modules that go into the programs, with their versions.
    pub modules: BTreeMap<String, String>,
    architecture: Architecture,
    origin: Origin,
}

#[derive(Debug, Clone)]
enum Origin {
    Go(Box<go::Module>),
    Download { url: String, run: Box<stead_os::Program>, sha256: Digest, members: Vec<String> },
    Files(Vec<PathBuf>),
}

/// Resolves a program source and computes its cache key. `base` is the recipe's Debian base, if it has one.
pub(crate) fn observe(
    programs: &Programs,
    base: Option<&Debian>,
    architecture: Architecture,
    base_dir: &Path,
    inputs: &mut Inputs,
) -> Result<Observed> {
    let step = format!("programs:{}", programs.label());
    if let Some(source) = &programs.go {
        let module = go::Module::observe(source, base, architecture, base_dir, inputs)?;
        let from = match (&source.dir, &source.module, &source.version) {
            (Some(dir), ..) => dir.clone(),
            (_, Some(module), Some(version)) => format!("{module}@{version}"),
            _ => String::new(),
        };
        let what = format!("build {} from Go module {from}", plural(source.packages.len(), "program"));
        return Ok(Observed {
            step,
            description: what,
            argv: module.argv(),
            inputs: module.inputs.clone(),
            modules: module.modules.clone(),
            architecture,
            origin: Origin::Go(Box::new(module)),
        });
    }
    let members: Vec<String> =
        programs.members.iter().map(|m| image_path("", &m.path)[1..].to_owned()).collect();
    let mut key = Key::new("program-files-1");
    key.text(architecture.name());
    if let (Some(url), Some(sum)) = (&programs.url, &programs.sha256) {
        let sha256: Digest = format!("sha256:{sum}")
            .parse()
            .map_err(|_| ImageError::input("programs: sha256", "expected 64 hexadecimal digits"))?;
        // The URL is not part of the key, because the digest identifies the contents.
        key.text("download").text(sha256.as_str()).text(&members.join("\n"));
        if members.is_empty() {
            key.text(programs.label());
        }
        let what = format!("download {url}");
        let run = download::invocation(url);
        let argv = run.argv();
        let origin = Origin::Download { url: url.clone(), run: Box::new(run), sha256, members };
        return Ok(Observed {
            step,
            description: what,
            argv,
            inputs: key.digest(),
            modules: BTreeMap::new(),
            architecture,
            origin,
        });
    }
    let path = base_dir.join(programs.path.as_deref().unwrap_or_default());
    let files = list_files(&path, &members)?;
    key.text("files");
    for file in &files {
        key.text(&name_of(file)).text(inputs.file(file)?.as_str());
    }
    let what = format!("copy {} from {}", plural(files.len(), "program"), path.display());
    Ok(Observed {
        step,
        description: what,
        argv: Vec::new(),
        inputs: key.digest(),
        modules: BTreeMap::new(),
        architecture,
        origin: Origin::Files(files),
    })
}

impl Observed {
    /// Marks a download's URL as coming from the host's configuration instead of a recipe.
    pub fn use_mirror(&mut self) {
        if let Origin::Download { url, run, .. } = &mut self.origin {
            **run = download::from_mirror(url);
            self.argv = run.argv();
        }
    }

    /// Builds, downloads or copies the programs into the store, and checks that they are for the image's architecture.
    pub fn build(
        &self,
        store: &Store,
        scratch: &Scratch,
        canceller: &Canceller,
        note: &(dyn Fn(&str) + Sync),
    ) -> Result<ProgramParts> {
        let files = match &self.origin {
            Origin::Go(module) => module.build(store, scratch, canceller, note)?,
            Origin::Files(files) => files.clone(),
            Origin::Download { url, run, sha256, members } => {
                let to = scratch.path("download");
                Download { canceller, curl: run, url, limit: download::MAX_BYTES, note }
                    .verified(store, sha256, &to)?;
                if members.is_empty() {
                    vec![to]
                } else {
                    // A mistake in `members` must not cost another download.
                    let keep =
                        |_: &ImageError| drop(store.partial_path(sha256).map(|kept| fs::rename(&to, kept)));
                    unpack(&to, url, members, scratch).inspect_err(keep)?
                }
            }
        };
        let names: Vec<String> = match &self.origin {
            Origin::Files(files) => files.iter().map(|f| name_of(f)).collect(),
            // The recipe provides the names.
            _ => vec![String::new(); files.len()],
        };
        let shown = |file: &Path| match &self.origin {
            Origin::Files(_) => file.display().to_string(),
            Origin::Download { url, .. } => url.clone(),
            Origin::Go(_) => self.step.clone(),
        };
        let mut programs = Vec::new();
        for (file, name) in files.iter().zip(names) {
            let interpreter = check_executable(file, self.architecture, &shown(file))?;
            let artifact = store.copy_in(file, scratch)?;
            programs.push(Program { name, artifact, interpreter });
        }
        Ok(ProgramParts { programs })
    }
}

/// Checks that a file is an executable for `target`, and returns its interpreter.
pub(crate) fn check_executable(file: &Path, target: Architecture, shown: &str) -> Result<Option<String>> {
    let size = fs::metadata(file).at("stat", file)?.len();
    if size > MAX_PROGRAM_BYTES {
        return Err(ImageError::input(
            shown,
            format!("the file exceeds the limit of {MAX_PROGRAM_BYTES} bytes"),
        ));
    }
    let program = elf::identify(&fs::read(file).at("read", file)?);
    match &program {
        elf::Executable::Other => {
            Err(ImageError::input(shown, "not a 64-bit ELF executable or a script with a #! line"))
        }
        elf::Executable::Elf { architecture, .. } if *architecture != Some(target) => {
            let found = architecture.map_or("another architecture", Architecture::name);
            Err(ImageError::input(shown, format!("built for {found}, but the image is for {target}")))
        }
        _ => Ok(program.interpreter().map(str::to_owned)),
    }
}

/// Returns the programs at `path`. If `path` is a file, that file is the only program. If it is a directory, the
/// programs are the listed `members`, or all executables in name order if no members are listed.
fn list_files(path: &Path, members: &[String]) -> Result<Vec<PathBuf>> {
    let shown = path.display().to_string();
    let meta = match fs::metadata(path) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => {
            return Err(ImageError::input(shown, "the \"path\" in \"programs\" does not exist"));
        }
        meta => meta.at("stat", path)?,
    };
    if meta.is_file() {
        return match members.is_empty() {
            true => Ok(vec![path.to_owned()]),
            false => Err(ImageError::input(shown, "\"members\" requires a directory, but this is a file")),
        };
    }
    if !meta.is_dir() {
        return Err(ImageError::input(shown, "not a regular file or a directory"));
    }
    let mut files = Vec::new();
    for member in members {
        let file = path.join(if path.join(member).exists() { member } else { without_usr(member) });
        if !file.is_file() {
            return Err(ImageError::input(
                file.display().to_string(),
                "listed in \"members\" but is not a regular file",
            ));
        }
        files.push(file);
    }
    if members.is_empty() {
        for entry in fs::read_dir(path).at("list", path)? {
            let file = entry.at("list", path)?.path();
            let is_executable = |m: fs::Metadata| m.is_file() && m.permissions().mode() & 0o111 != 0;
            if fs::metadata(&file).is_ok_and(is_executable) {
                files.push(file);
            }
        }
        files.sort();
        if files.is_empty() {
            return Err(ImageError::input(shown, "the directory contains no executable files"));
        }
    }
    Ok(files)
}

/// A member such as `bin/tool` is normalised to `usr/bin/tool`, but a source that is not a root filesystem has no `usr`.
fn without_usr(member: &str) -> &str {
    member.strip_prefix("usr/").unwrap_or(member)
}

/// Extracts `members` from a tar archive. The entire archive is read and validated.
fn unpack(archive: &Path, url: &str, members: &[String], scratch: &Scratch) -> Result<Vec<PathBuf>> {
    let refused = |source| ImageError::Archive { archive: url.to_owned(), source };
    let reader =
        decompressed(File::open(archive).at("open", archive)?).map_err(|e| refused(TarError::Read(e)))?;
    let policy = TarPolicy { merge_usr: false, ..TarPolicy::OVERLAY };
    let mut found: Vec<Option<PathBuf>> = vec![None; members.len()];
    let (mut listed, mut failed) = (BTreeSet::new(), None);
    let walked = tarball::walk(reader, &policy, |entry, data| {
        let name = entry.name();
        if matches!(entry.kind, Kind::File(_)) && entry.mode & 0o111 != 0 && listed.len() < SHOWN_FILES {
            listed.insert(name.clone());
        }
        let is_file = matches!(entry.kind, Kind::File(_));
        for (n, member) in members.iter().enumerate() {
            if *member != name && !(is_file && found[n].is_none() && without_usr(member) == name) {
                continue;
            }
            if !is_file {
                failed = Some(ImageError::input(
                    url,
                    format!("member {name} is not a regular file; if it is a link, list its target instead"),
                ));
                return Err(TarError::Write(io::Error::other("stopped")));
            }
            let to = scratch.path(&format!("member-{n}"));
            let mut copy = || io::copy(data, &mut File::create(&to)?);
            copy().map_err(TarError::of_copy)?;
            found[n] = Some(to);
        }
        Ok(())
    });
    if let Some(e) = failed {
        return Err(e);
    }
    walked.map_err(refused)?;
    let take = |(file, member): (Option<PathBuf>, &String)| {
        file.ok_or_else(|| {
            let has = if listed.is_empty() {
                "none".to_owned()
            } else {
                listed.iter().cloned().collect::<Vec<_>>().join(", ")
            };
            ImageError::input(
                url,
                format!("member {member} not found; executable files in the archive: {has}"),
            )
        })
    };
    found.into_iter().zip(members).map(take).collect()
}

/// Returns the cache key of the programs layer, which covers the sources' keys and the programs' names and links.
pub(crate) fn tree_key(all: &[Programs], observed: &[Observed]) -> Digest {
    let mut key = Key::new("programs-1");
    for (programs, observed) in all.iter().zip(observed) {
        key.text(observed.inputs.as_str()).text(programs.install_dir());
        for placed in programs.program_names() {
            key.text(placed.name).number(placed.links.len() as u64);
            placed.links.iter().for_each(|link| {
                key.text(link);
            });
        }
    }
    key.digest()
}

/// Returns the absolute path of each program and of its links.
pub(crate) fn layout<'a>(
    all: &'a [Programs],
    parts: &'a [ProgramParts],
) -> Vec<(String, &'a Program, Vec<String>)> {
    let mut out = Vec::new();
    for (programs, parts) in all.iter().zip(parts) {
        let placed = programs.program_names();
        for (n, program) in parts.programs.iter().enumerate() {
            let (name, links) = placed.get(n).map_or((&program.name[..], &[][..]), |p| (p.name, p.links));
            let at = |name: &str| image_path(programs.install_dir(), name);
            out.push((at(name), program, links.iter().map(|l| at(l)).collect()));
        }
    }
    out
}

/// Returns all programs as one source to merge. Fails if two programs have the same path.
pub(crate) fn tree(store: &Store, all: &[Programs], parts: &[ProgramParts]) -> Result<Source> {
    let mut entries = Vec::new();
    let mut seen = BTreeSet::new();
    let mut put = |path: &str, entry: Entry, blob: Option<PathBuf>| {
        if !seen.insert(path.to_owned()) {
            return Err(ImageError::input(
                "programs",
                format!("more than one program is installed as {path}"),
            ));
        }
        entries.push((entry, blob));
        Ok(())
    };
    for (path, program, links) in layout(all, parts) {
        let kind = Kind::File(program.artifact.size.0);
        let entry = Entry { kind, ..Entry::directory(&path.as_bytes()[1..], MODE) };
        put(&path, entry, Some(store.blob(&program.artifact.digest)))?;
        let name = path.rsplit('/').next().unwrap_or_default();
        for link in links {
            let kind = Kind::Symlink(name.as_bytes().to_vec());
            put(&link, Entry { kind, ..Entry::directory(&link.as_bytes()[1..], 0o777) }, None)?;
        }
    }
    Ok(Source::Blobs(entries))
}

/// Returns a warning for each program whose interpreter is missing from the image. `has` checks whether a path exists.
pub(crate) fn missing_interpreters(
    all: &[Programs],
    parts: &[ProgramParts],
    mut has: impl FnMut(&str) -> Result<bool>,
) -> Result<Vec<String>> {
    let mut out = Vec::new();
    for (path, program, _) in layout(all, parts) {
        if let Some(interpreter) = &program.interpreter
            && !has(interpreter)?
        {
            out.push(format!("{path} will not run: it requires {interpreter}, which is not in the image"));
        }
    }
    Ok(out)
}

/// Returns whether any squashfs layer contains `path`, either as given or with `/bin`, `/sbin` and `/lib` mapped into
/// `/usr`.
pub(crate) fn in_layers(layers: &[PathBuf], path: &str) -> Result<bool> {
    let names = [path.trim_start_matches('/').to_owned(), image_path("", path)[1..].to_owned()];
    for layer in layers {
        let list = UNSQUASHFS.program().args(["-no-progress", "-lc"]).arg(layer).args(&names);
        let listed = tools::output(&list)?.text();
        let ends =
            |line: &str| names.iter().any(|n| line.strip_suffix(&n[..]).is_some_and(|r| r.ends_with('/')));
        if listed.lines().any(ends) {
            return Ok(true);
        }
    }
    Ok(false)
}

fn name_of(path: &Path) -> String {
    path.file_name().map_or_else(String::new, |n| n.to_string_lossy().into_owned())
}

fn plural(n: usize, what: &str) -> String {
    if n == 1 { format!("1 {what}") } else { format!("{n} {what}s") }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{digest, testing::Server};
    use stead_core::Failure;
    use stead_testkit::stead_test;

    fn archive(entries: &[(&str, u32, &str)]) -> Vec<u8> {
        let mut builder =
            tar::Builder::new(flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast()));
        for (path, mode, text) in entries {
            let mut header = tar::Header::new_gnu();
            header.set_mode(*mode);
            header.set_uid(0);
            header.set_gid(0);
            header.set_size(text.len() as u64);
            builder.append_data(&mut header, path, text.as_bytes()).unwrap();
        }
        let mut header = tar::Header::new_gnu();
        header.set_entry_type(tar::EntryType::Symlink);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mode(0o777);
        header.set_size(0);
        builder.append_link(&mut header, "v1/link", "tool").unwrap();
        builder.into_inner().unwrap().finish().unwrap()
    }

    fn source(yaml: &str) -> Programs {
        let text = format!("name: x\nbase: {{tar: b}}\nprograms: [{yaml}]\n");
        stead_spec::Recipe::from_yaml("x.yaml", &text).unwrap().programs.remove(0)
    }

    #[stead_test(files, programs("curl"))]
    fn downloads_are_verified() {
        let script = "#!/bin/sh\necho hello\n";
        let tar = archive(&[
            ("v1/tool", 0o755, script),
            ("./bin/other", 0o755, "#!/bin/sh\n"),
            ("v1/LICENSE", 0o644, "L"),
        ]);
        let found = |to: &str| (format!("302 Found\r\nLocation: {to}"), Vec::new(), false);
        let ok = |body: &[u8]| ("200 OK".to_owned(), body.to_vec(), false);
        let responses = [
            ("/tool", ok(script.as_bytes())),
            ("/release.tar.gz", ok(&tar)),
            ("/cut.tar.gz", ok(&tar[..tar.len() - 20])),
            ("/moved", found("HERE/tool")),
            ("/plain", found("http://localhost:1/tool")),
            ("/loop", found("HERE/loop")),
            ("/endless", ("200 OK".to_owned(), vec![b'x'; 64 << 10], true)),
        ];
        let server = Server::start(responses.map(|(path, answer)| (path.to_owned(), answer)).into());
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(dir.path()).unwrap();
        let trusted = server.certificate.path();
        let get = |path: &str, sha256: &str, keys: &str, trusted: Option<&Path>| {
            let yaml = format!("{{url: \"{}{path}\", sha256: {sha256}{keys}}}", server.address);
            let mut observed =
                observe(&source(&yaml), None, Architecture::HOST, dir.path(), &mut Inputs::open(&store, "t"))
                    .unwrap();
            let Origin::Download { run, .. } = &mut observed.origin else { panic!("{observed:?}") };
            **run = (**run).clone().env("no_proxy", "*");
            if let Some(trusted) = trusted {
                **run = (**run).clone().env("CURL_CA_BUNDLE", trusted);
            }
            observed.build(&store, &store.scratch().unwrap(), &Canceller::default(), &|_| ())
        };
        let (script_digest, tar_digest) = (digest::of_bytes(script.as_bytes()), digest::of_bytes(&tar));
        for path in ["/tool", "/moved"] {
            let built = get(path, script_digest.hex(), "", Some(trusted)).unwrap();
            assert_eq!(built.programs[0].artifact.digest, script_digest);
            assert_eq!(built.programs[0].interpreter.as_deref(), Some("/bin/sh"));
        }
        let members = ", members: [bin/other, ./v1/tool]";
        let built = get("/release.tar.gz", tar_digest.hex(), members, Some(trusted)).unwrap();
        assert_eq!(built.programs[1].artifact.digest, script_digest);

        let fails = |path: &str, sha256: &str, keys: &str, trusted, bad_input: bool, expected: &str| {
            let e = get(path, sha256, keys, trusted).unwrap_err();
            let chain = stead_os::chain(&e).to_string();
            assert!(e.is_bad_input() == bad_input && chain.contains(expected), "{path}: {chain}");
        };
        let (script, tar) = (script_digest.hex(), tar_digest.hex());
        fails(
            "/release.tar.gz",
            script,
            "",
            Some(trusted),
            true,
            &format!("has SHA-256 {tar}, but {script} was expected"),
        );
        fails("/nothing", script, "", Some(trusted), true, "error: 404");
        fails("/plain", script, "", Some(trusted), false, "redirected to a URL that is not https");
        fails("/loop", script, "", Some(trusted), false, "Maximum (5) redirects followed");
        fails("/tool", script, "", None, false, "certificate");
        fails(
            "/release.tar.gz",
            tar,
            ", members: [v1/none]",
            Some(trusted),
            true,
            "member v1/none not found; executable files in the archive: bin/other, v1/tool",
        );
        fails(
            "/release.tar.gz",
            tar,
            ", members: [v1/link]",
            Some(trusted),
            true,
            "v1/link is not a regular file",
        );
        fails(
            "/release.tar.gz",
            tar,
            ", members: [v1/LICENSE]",
            Some(trusted),
            true,
            "not a 64-bit ELF executable",
        );
        let cut = get("/cut.tar.gz", script, members, Some(trusted)).unwrap_err();
        assert!(cut.to_string().contains("SHA-256"), "{cut}");

        // An endless download stops at the size limit.
        let url = format!("{}/endless", server.address);
        let run = download::invocation(&url).env("CURL_CA_BUNDLE", trusted).env("no_proxy", "*");
        let endless = Download {
            canceller: &Canceller::default(),
            curl: &run,
            url: &url,
            limit: 1 << 20,
            note: &|_| (),
        };
        let e = endless.verified(&store, &script_digest, &dir.path().join("d"));
        assert!(e.unwrap_err().to_string().ends_with("exceeds the limit of 1048576 bytes"));
    }
}
