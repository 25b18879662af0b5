//! Reads a compose file, together with the variables and files that it refers to.

use crate::{Context, context, error::Result};
use std::{
    cell::RefCell,
    io,
    path::{Path, PathBuf},
};
use stead_model::{
    compose::{PathKind, Project, Surroundings, is_compose_file},
    parameters::Parameters,
    text::MAX_TEXT_BYTES,
};

/// A compose file whose images have not been looked at.
pub struct ComposeFile<'a> {
    /// The file's path, as the user gave it.
    pub name: &'a str,
    pub text: &'a str,
    pub directory: PathBuf,
    pub project: Project,
}

impl<'a> ComposeFile<'a> {
    pub fn read(
        context: &Context,
        name: &'a str,
        text: &'a str,
        parameters: &mut Parameters,
    ) -> Result<Self> {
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
        Ok(Self { name, text, directory, project })
    }
}

/// Returns `None` unless the file is a valid compose file.
pub fn project_in(context: &Context, file: &Path) -> Option<Project> {
    let text = stead_files::input::read_text(&context.absolute(file), MAX_TEXT_BYTES as u64).ok();
    let text = text.filter(|text| is_compose_file(text))?;
    let name = file.display().to_string();
    ComposeFile::read(context, &name, &text, &mut Parameters::default()).ok().map(|file| file.project)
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
