//! Reads a compose file, together with the variables and files that it refers to.

use crate::{Context, context, error::Result};
use std::{
    cell::RefCell,
    io,
    path::{Path, PathBuf},
};
use stead_cluster::state::origin::Origin;
use stead_compose::{PathKind, Project, Surroundings, is_compose_file};
use stead_core::{parameters::Parameters, text::MAX_TEXT_BYTES};

/// A compose file whose images have not been looked at.
pub struct ComposeFile<'a> {
    /// The file's path, as the user gave it.
    pub name: &'a str,
    pub directory: PathBuf,
    pub project: Project,
}

impl<'a> ComposeFile<'a> {
    pub fn read(context: &Context, name: &'a str, text: &str, parameters: &mut Parameters) -> Result<Self> {
        let path = context.absolute(Path::new(name));
        let directory = path.parent().unwrap_or(Path::new("/")).to_owned();
        let project = Project::read(
            name,
            text,
            &Host {
                directory: &directory,
                working_directory: &context.directory,
                parameters: RefCell::new(parameters),
            },
        )?;
        Ok(Self { name, directory, project })
    }

    pub fn origin(&self) -> Origin {
        Origin { project: self.project.full_name.clone(), directory: self.directory.clone() }
    }
}

/// Returns `None` unless the file is a valid compose file.
pub fn project_in(context: &Context, file: &Path) -> Option<Project> {
    project_with_origin(context, file).map(|(project, _)| project)
}

pub fn project_with_origin(context: &Context, file: &Path) -> Option<(Project, Origin)> {
    let (name, text) = (file.display().to_string(), compose_text(context, file)?);
    let file = ComposeFile::read(context, &name, &text, &mut Parameters::default()).ok()?;
    let origin = file.origin();
    Some((file.project, origin))
}

/// Returns the error of a compose file that may declare external volumes, and cannot be loaded.
pub fn hides_external_volumes(context: &Context, file: &Path) -> Option<String> {
    let text = compose_text(context, file).filter(|text| text.contains("external"))?;
    let error =
        ComposeFile::read(context, &file.display().to_string(), &text, &mut Parameters::default()).err()?;
    Some(error.message())
}

fn compose_text(context: &Context, file: &Path) -> Option<String> {
    let text = stead_files::input::read_text(&context.absolute(file), MAX_TEXT_BYTES as u64).ok();
    text.filter(|text| is_compose_file(text))
}

/// The file's directory, and the variables of the command line and the environment.
struct Host<'a> {
    directory: &'a Path,
    working_directory: &'a Path,
    parameters: RefCell<&'a mut Parameters>,
}

impl Surroundings for Host<'_> {
    fn variable(&self, name: &str) -> Option<String> {
        self.parameters.borrow_mut().take(name).or_else(|| match name {
            // sudo does not pass this one on.
            "PWD" => Some(self.working_directory.display().to_string()),
            _ => context::variable(name),
        })
    }

    fn read(&self, path: &Path) -> io::Result<String> {
        let path = self.directory.join(path);
        match path.is_dir() {
            true => Err(io::ErrorKind::IsADirectory.into()),
            false => stead_files::input::read_text(&path, MAX_TEXT_BYTES as u64),
        }
    }

    fn kind(&self, path: &Path) -> PathKind {
        match self.directory.join(path).metadata() {
            Ok(metadata) if metadata.is_file() || metadata.is_dir() => PathKind::FileOrDirectory,
            Ok(_) => PathKind::Special,
            Err(_) => PathKind::Missing,
        }
    }

    fn directory_name(&self) -> String {
        let directory = self.directory.canonicalize().unwrap_or_else(|_| self.directory.to_owned());
        directory.file_name().unwrap_or_default().to_string_lossy().into_owned()
    }
}
