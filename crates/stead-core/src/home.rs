//! Expands `~` in the host paths of input files. Paths inside an image or a node are not expanded.

use std::path::{Path, PathBuf};

/// The home directory that a leading `~` expands to.
#[derive(Debug, Clone, Copy)]
pub struct Home<'a>(pub &'a Path);

impl Home<'_> {
    /// Replaces a leading `~` component. `~user` and `./~` are not expanded.
    pub fn expand(self, path: &mut PathBuf) {
        if let Ok(rest) = path.strip_prefix("~") {
            *path = self.0.join(rest);
        }
    }

    /// Like [`Self::expand`], for paths that are stored as text.
    pub fn expand_all<'p>(self, paths: impl IntoIterator<Item = &'p mut String>) {
        for path in paths {
            if let Ok(rest) = Path::new(path).strip_prefix("~") {
                *path = self.0.join(rest).to_string_lossy().into_owned();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_tildes_are_not_expanded() {
        for name in ["~user/p", "./~/p", "a/~", "p~"] {
            let mut path = PathBuf::from(name);
            Home(Path::new("/home/u")).expand(&mut path);
            assert_eq!(path, Path::new(name));
        }
    }
}
