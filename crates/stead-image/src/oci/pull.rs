//! Pulls images with skopeo, which honors the host's registry credentials, mirrors and certificates.

use crate::{
    error::{ImageError, Result},
    tools::{Canceller, SKOPEO},
};
use std::path::Path;
use stead_model::{Architecture, oci::Reference};
use stead_os::Program;

/// Returns the skopeo command that copies an image into a new OCI layout directory.
pub(crate) fn command(reference: &Reference, architecture: Architecture, layout: &Path) -> Program {
    // skopeo rejects a reference with both a tag and a digest, so use the digest.
    let name = reference.names().pop().unwrap_or_default();
    let platform = ["--override-os", "linux", "--override-arch", architecture.name()];
    let copy = ["copy".to_owned(), "--quiet".to_owned(), format!("docker://{name}")];
    let args = platform.into_iter().map(str::to_owned).chain(copy);
    SKOPEO.program().args(args).arg(format!("oci:{}", layout.display()))
}

/// Runs a [`command`] to completion.
pub(crate) fn run(reference: &Reference, skopeo: &Program, canceller: &Canceller) -> Result<()> {
    let (status, stderr) = canceller.run(skopeo, |_| Ok(()), |_| ())?;
    if status.success() { Ok(()) } else { Err(classify_error(reference, &String::from_utf8_lossy(&stderr))) }
}

/// Converts skopeo's stderr into an error.
fn classify_error(reference: &Reference, stderr: &str) -> ImageError {
    // `time="…" level=fatal msg="…"`
    let line =
        stderr.lines().rfind(|l| l.contains("level=fatal")).or(stderr.lines().last()).unwrap_or_default();
    let message = line.split_once("msg=").map_or(line, |(_, words)| words.trim_matches('"'));
    let missing = ["manifest unknown", "name unknown", "StatusCode: 404"].iter().any(|w| message.contains(w));
    ImageError::Download { url: reference.to_string(), detail: message.replace("\\\"", "\""), missing }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{architecture, digest, oci, oci::writer, store::Store, testing::Server};
    use std::collections::BTreeMap;
    use stead_model::{Digest, Failure};
    use stead_testkit::stead_test;

    #[stead_test(files, programs("skopeo"))]
    fn images_are_pulled_from_registries() {
        let mut tar = tar::Builder::new(Vec::new());
        let mut header = tar::Header::new_gnu();
        header.set_size(2);
        header.set_mode(0o644);
        tar.append_data(&mut header, "hello", &b"x\n"[..]).unwrap();
        let layer = tar.into_inner().unwrap();
        let (layer_digest, ids) = (digest::of_bytes(&layer), [digest::of_bytes(&layer)]);
        let rootfs = serde_json::json!({ "type": "layers", "diff_ids": ids });
        let config = serde_json::json!({ "os": "linux", "architecture": architecture(), "rootfs": rootfs });
        let config = config.to_string().into_bytes();
        let config_digest = digest::of_bytes(&config);
        let manifest_type = "application/vnd.oci.image.manifest.v1+json";
        let manifest = serde_json::json!({
            "schemaVersion": 2,
            "mediaType": manifest_type,
            "config": {
                "mediaType": "application/vnd.oci.image.config.v1+json", "digest": config_digest, "size": config.len(),
            },
            "layers": [{
                "mediaType": "application/vnd.oci.image.layer.v1.tar", "digest": layer_digest, "size": layer.len(),
            }],
        });
        let manifest = manifest.to_string().into_bytes();
        let manifest_digest = digest::of_bytes(&manifest);
        let head = |kind: &str, body: &[u8]| {
            (
                format!("200 OK\r\nContent-Type: {kind}\r\nContent-Length: {}", body.len()),
                body.to_vec(),
                false,
            )
        };
        let blob = |digest: &Digest| format!("/v2/app/blobs/{digest}");
        let server = Server::start(BTreeMap::from([
            ("/v2/".to_owned(), head("text/plain", b"")),
            ("/v2/app/manifests/1".to_owned(), head(manifest_type, &manifest)),
            (format!("/v2/app/manifests/{manifest_digest}"), head(manifest_type, &manifest)),
            (blob(&config_digest), head("application/octet-stream", &config)),
            (blob(&layer_digest), head("application/octet-stream", &layer)),
        ]));
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(dir.path()).unwrap();
        let host = server.address.strip_prefix("https://").unwrap();
        let get = |name: &str| {
            let reference: Reference = format!("{host}/{name}").parse().unwrap();
            let scratch = store.scratch().unwrap();
            let layout = scratch.path("pulled");
            let skopeo = command(&reference, Architecture::HOST, &layout)
                .env("TMPDIR", scratch.dir())
                .env("SSL_CERT_FILE", server.certificate.path())
                .env("no_proxy", "*");
            run(&reference, &skopeo, &Canceller::default())?;
            let selector = oci::Selector { architecture: architecture().to_owned(), reference: None };
            writer::repack(
                &store,
                &scratch,
                Architecture::HOST,
                oci::image(&layout, &selector)?,
                reference.names(),
            )
        };
        let by_tag = get("app:1").unwrap();
        assert_eq!(by_tag.names, [format!("{host}/app:1")]);
        let by_both = get(&format!("app:1@{manifest_digest}")).unwrap();
        assert_eq!(by_both.names[1], format!("{host}/app@{manifest_digest}"));
        assert_eq!(by_tag.manifest, by_both.manifest);
        let e = get("app:2").unwrap_err();
        assert!(e.is_bad_input(), "{e}");
    }
}
