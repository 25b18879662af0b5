//! Pulls a container image that nodes preload.
//!
//! Stead's own client verifies no signatures and reads no legacy formats. skopeo does both, so those pulls are left to skopeo on a host that has it.

use crate::{
    error::{ImageError, Result},
    store::steps::Steps,
    tools::SKOPEO,
    transfer::{Cause, Event, pull_layout, restricting_policy},
};
use std::path::Path;
use stead_core::{Architecture, Failure};
use stead_os::command::find;
use stead_spec::oci::Reference;

/// Replaces the hints that name options of `stead image pull`.
const TLS_HINT: &str = "put the registry's ca.crt, or client.cert and client.key, in ~/.config/containers/certs.d/HOST[:PORT]/; \
                        for plain HTTP, mark the registry as `insecure` in registries.conf";

/// Pulls into the new OCI layout `layout`. Warnings are reported under the name `step`.
pub(super) fn pull(
    steps: &Steps<'_>,
    step: &str,
    reference: &Reference,
    architecture: Architecture,
    layout: &Path,
) -> Result<()> {
    let has_skopeo = find(SKOPEO.name).is_some();
    let with_skopeo = || skopeo(steps, reference, architecture, layout);
    if has_skopeo && restricting_policy(reference).is_some() {
        return with_skopeo();
    }
    let mut warnings = Vec::new();
    let mut progress = |event| {
        if let Event::Warning(text) = event {
            steps.note(step, &text);
            warnings.push(text);
        }
    };
    let Err(error) =
        pull_layout(steps.store, reference, architecture, layout, steps.canceller, &mut progress)
    else {
        return Ok(());
    };
    if has_skopeo && !matches!(error.cause(), Cause::Unreachable | Cause::Denied) && with_skopeo().is_ok() {
        return Ok(());
    }
    warnings.insert(0, stead_os::chain(&error));
    Err(ImageError::Pull {
        reference: reference.to_string(),
        detail: warnings.join("\n  "),
        hint: error.hint().map(|hint| if hint.contains("`--") { TLS_HINT.to_owned() } else { hint }),
        is_bad_input: error.is_bad_input(),
        is_corrupt: error.cause() == Cause::Corrupt,
        is_temporary: error.is_temporary(),
    })
}

fn skopeo(steps: &Steps<'_>, reference: &Reference, architecture: Architecture, layout: &Path) -> Result<()> {
    // skopeo rejects a reference with both a tag and a digest, so use the digest.
    let name = reference.names().pop().unwrap_or_default();
    let copy = SKOPEO
        .program()
        .args(["--override-os", "linux", "--override-arch", architecture.name(), "copy", "--quiet"])
        .args([format!("docker://{name}"), format!("oci:{}", layout.display())])
        .env("TMPDIR", layout.parent().unwrap_or(layout));
    let (status, stderr) = steps.canceller.run(&copy, |_| Ok(()), |_| ())?;
    if status.success() {
        return Ok(());
    }
    let stderr = String::from_utf8_lossy(&stderr);
    let message = stderr.rsplit("msg=").next().unwrap_or_default().trim();
    Err(ImageError::Pull {
        reference: reference.to_string(),
        detail: format!("skopeo: {message}"),
        hint: None,
        is_corrupt: message.contains("Digest did not match"),
        is_temporary: ["toomanyrequests", "HTTP status: 5"].iter().any(|it| message.contains(it)),
        is_bad_input: ["manifest unknown", "name unknown", "StatusCode: 404"]
            .iter()
            .any(|it| message.contains(it)),
    })
}
