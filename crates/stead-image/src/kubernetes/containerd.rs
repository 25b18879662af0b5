//! The containerd releases that are recommended for each Kubernetes version ("Kubernetes Support" in containerd's
//! RELEASES.md, as of 2.3).

type Version = [u32; 3];

/// For each minor version of Kubernetes, the oldest release of each containerd series, in ascending order. Later series
/// are fine too. The last row also applies to newer versions of Kubernetes.
const RECOMMENDED: [(u32, &[Version]); 4] = [
    (33, &[[1, 6, 36], [1, 7, 24], [2, 0, 4], [2, 1, 0]]),
    (34, &[[1, 6, 39], [1, 7, 28], [2, 0, 6], [2, 1, 3]]),
    (35, &[[1, 7, 28], [2, 1, 5], [2, 2, 0]]),
    (36, &[[2, 2, 0]]),
];

/// Returns a warning if the Debian package of containerd with this version is too old for Kubernetes 1.`minor`.
pub fn check(package_version: &str, minor: u32) -> Option<String> {
    let mut numbers = package_version.split(|c: char| !c.is_ascii_digit()).map(|part| part.parse().ok());
    let found: Version = [numbers.next()??, numbers.next()??, numbers.next()??];
    let (_, releases) = RECOMMENDED.iter().rfind(|(since, _)| *since <= minor)?;
    let oldest = releases.iter().find(|release| release[..2] >= found[..2])?;
    let text = |version: Version| version.map(|number| number.to_string()).join(".");
    (found < *oldest).then(|| {
        format!(
            "containerd {} is older than the {} that its project recommends for Kubernetes 1.{minor}; the current \
             recipes of kubernetes-base and kubernetes-node have a newer one",
            text(found),
            text(*oldest)
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_package_is_compared_within_its_series() {
        let warns = |version| [33, 34, 35, 36, 37].map(|minor| check(version, minor).is_some());
        assert_eq!(warns("1.7.24~ds1-6+deb13u1"), [false, true, true, true, true]);
        assert_eq!(warns("2.1.9+ds1-5"), [false, false, false, true, true]);
        assert_eq!(warns("2.3.4-1"), [false; 5]);
    }
}
