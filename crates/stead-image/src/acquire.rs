//! Chooses where a missing built-in image comes from, and decides after which failures the next source is tried.
//!
//! The caller reads the settings, and runs each pull and build with its own progress display.

use crate::{
    BuildOutcome, BuildRequest, DownloadProblem, ImageError, Store, builtin_recipe,
    kubernetes::prebuilt::Prebuilt,
    transfer::{Cause, Received, TransferError},
};
use std::fmt;
use stead_core::{Failure as _, ImageName};
use stead_os::chain;
use stead_spec::{Recipe, oci::Reference, programs::kubernetes::Mirror};

/// The sources that are tried, in this order, before an image is built from its unchanged recipe.
#[derive(Debug, Clone)]
pub struct Sources {
    pub registry: Option<Reference>,
    /// The recipe, and the mirror of the releases that replace its compiled programs.
    pub releases: Option<(Recipe, Mirror)>,
}

impl Sources {
    /// Calls `mirror` only for an image that has programs to download.
    pub fn new(
        name: &ImageName,
        registry: Option<Reference>,
        mirror: impl FnOnce() -> Option<Mirror>,
    ) -> Self {
        let recipe = builtin_recipe(name.as_str()).filter(|it| it.system.engine.has_control_planes());
        Self { registry, releases: recipe.and_then(|recipe| Some((recipe, mirror()?))) }
    }
}

/// Completes the sentence "the image would be".
impl fmt::Display for Sources {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(reference) = &self.registry {
            write!(f, "pulled from {reference}, or else ")?;
        }
        match &self.releases {
            Some((_, mirror)) => write!(f, "built with the release from {mirror}, or else compiled"),
            None => write!(f, "built"),
        }
    }
}

/// The result of trying one source.
#[derive(Debug, PartialEq, Eq)]
pub enum Attempt<T> {
    Done(T),
    /// The source cannot supply the image for this reason, so the next one is tried.
    Unavailable(String),
    /// The source has failed for now. No other is tried, because a later attempt costs far less than compiling.
    Interrupted(String),
    /// The source has supplied wrong data. No other is tried, because that would hide the problem.
    Corrupt(String),
}

/// Checks the result of a pull, and removes an image that is not the built-in one.
pub fn check_pull(
    store: &Store,
    reference: &Reference,
    name: &ImageName,
    pulled: Result<Received, TransferError>,
) -> Result<Attempt<()>, ImageError> {
    match pulled {
        Ok(_) => {}
        Err(error) if error.cause() == Cause::Corrupt => return Ok(Attempt::Corrupt(chain(&error))),
        Err(error) => return Ok(Attempt::Unavailable(chain(&error))),
    }
    let (_, found) = store.manifest(name)?;
    if builtin_recipe(name.as_str())
        .is_some_and(|it| (it.kind, it.system.engine) != (found.kind, found.engine))
    {
        store.remove(name)?;
        let reason = format!("{reference} is the image {}, which has another kind or engine", found.name);
        return Ok(Attempt::Corrupt(reason));
    }
    Ok(Attempt::Done(()))
}

/// Runs `build` with upstream's releases in place of the programs that the recipe compiles.
pub fn build_from_releases(
    store: &Store,
    (recipe, mirror): &(Recipe, Mirror),
    request: &BuildRequest,
    warn: &dyn Fn(&str),
    build: impl Fn(&BuildRequest) -> Result<BuildOutcome, ImageError>,
) -> Result<Attempt<BuildOutcome>, ImageError> {
    let prebuilt = match Prebuilt::find(store, recipe, mirror, warn) {
        Ok(prebuilt) => prebuilt,
        Err(error @ ImageError::Download { problem: DownloadProblem::Temporary, .. }) => {
            return Ok(Attempt::Interrupted(chain(&error)));
        }
        Err(error) => return Ok(Attempt::Unavailable(chain(&error))),
    };
    let request = BuildRequest { prebuilt: Some(prebuilt), ..request.clone() };
    build(&request).map(Attempt::Done).or_else(classify)
}

/// Returns an error unchanged if the mirror has not caused it.
fn classify<T>(error: ImageError) -> Result<Attempt<T>, ImageError> {
    match &error {
        ImageError::Pull { is_corrupt: true, .. } => Ok(Attempt::Corrupt(chain(&error))),
        // The same server has just supplied the checksums, so a failed connection is an outage and not a firewall.
        ImageError::Download {
            problem: DownloadProblem::Temporary | DownloadProblem::Unreachable, ..
        }
        | ImageError::Pull { is_temporary: true, .. } => Ok(Attempt::Interrupted(chain(&error))),
        ImageError::Download { .. } | ImageError::Pull { .. } => Ok(Attempt::Unavailable(chain(&error))),
        ImageError::Input { subject, .. } | ImageError::Archive { archive: subject, .. }
            if subject.contains("://") && error.is_bad_input() =>
        {
            Ok(Attempt::Corrupt(chain(&error)))
        }
        _ => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::archive::tarball::TarError;
    use std::io;

    #[test]
    fn only_kubernetes_images_use_the_mirror() {
        let plan = |name: &str, mirror: fn() -> Option<Mirror>| {
            Sources::new(&name.parse().unwrap(), None, mirror).to_string()
        };
        assert_eq!(plan("incus-node", || panic!("the setting was read")), "built");
        assert_eq!(plan("kubernetes-node", || None), "built");
        assert_eq!(
            plan("kubernetes-node", || "file:///m".parse().ok()),
            "built with the release from file:///m, or else compiled"
        );
    }

    #[test]
    fn wrong_data_is_blamed_on_the_mirror_and_local_problems_are_not() {
        let pull = |is_corrupt, is_temporary| ImageError::Pull {
            reference: "a".into(),
            detail: "b".into(),
            hint: None,
            is_bad_input: false,
            is_corrupt,
            is_temporary,
        };
        let unpack = |e: io::Error| ImageError::Archive {
            archive: "file:///m/a.tgz".into(),
            source: TarError::of_copy(e),
        };
        assert!(matches!(classify::<()>(pull(false, false)), Ok(Attempt::Unavailable(_))));
        assert!(matches!(classify::<()>(pull(false, true)), Ok(Attempt::Interrupted(_))));
        for error in [pull(true, false), unpack(io::ErrorKind::UnexpectedEof.into())] {
            assert!(matches!(classify::<()>(error), Ok(Attempt::Corrupt(_))));
        }
        for error in
            [unpack(rustix::io::Errno::NOSPC.into()), ImageError::input("/usr/bin/stead-node", "not found")]
        {
            assert!(classify::<()>(error).is_err());
        }
    }
}
