//! Recipes, their sources, and what a build records about an image.

pub mod drivers;
pub mod go;
pub mod kernel_source;
pub mod manifest;
pub mod oci;
pub mod privileges;
pub mod program;
pub mod programs;
pub mod recipe;
